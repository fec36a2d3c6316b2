"""A private network for the tests that need addresses other than loopback. It needs no root.

A helper process, this file, keeps the namespace alive. It creates sockets there and passes them to
the test, so a test stays an ordinary function in the pytest process.
"""

import ctypes
import shutil
import socket
import subprocess
import sys


def is_supported():
    if not all(map(shutil.which, ["ip", "unshare", "nsenter"])):
        return False
    probe = ["unshare", "-rn", "ip", "link", "add", "eth0", "type", "veth"]
    return subprocess.run(probe, capture_output=True, check=False).returncode == 0


class NetworkNamespace:
    def __init__(self):
        self.channel, helper_end = socket.socketpair()
        with helper_end:
            command = ["unshare", "-rn", sys.executable, "-IS", __file__]
            self.helper = subprocess.Popen(command, stdin=helper_end)
        self.socket(socket.AF_INET).close()  # after this, the namespace exists
        # A command line that starts with this prefix runs in the namespace.
        self.prefix = [shutil.which("nsenter"), f"--target={self.helper.pid}", "--user", "--net"]
        self.prefix.append("--preserve-credentials")
        self.ip("link set lo up")

    def socket(self, family, kind=socket.SOCK_STREAM):
        self.channel.sendall(bytes([family, kind]))
        _, (descriptor,), _, _ = socket.recv_fds(self.channel, 1, 1)
        return socket.socket(fileno=descriptor)

    def run(self, *command, stdin=None):
        """Run a command in the namespace, and return its output."""
        command = [*self.prefix, *command]
        return subprocess.check_output(command, input=stdin, text=True, timeout=60)

    def ip(self, *lines):
        """Run `ip` with each of these argument lines."""
        return self.run("ip", "-batch", "-", stdin="".join(f"{line}\n" for line in lines))

    def close(self):
        self.channel.close()
        self.helper.wait()


def enter(pid):
    """Move this process, which must have only one thread, into the namespace of a helper."""
    libc = ctypes.CDLL(None, use_errno=True)  # os.setns is new in Python 3.12
    for kind in ("user", "net"):
        with open(f"/proc/{pid}/ns/{kind}") as namespace:
            if libc.setns(namespace.fileno(), 0):
                raise OSError(ctypes.get_errno(), f"cannot enter the {kind} namespace")


def serve_sockets():
    channel = socket.socket(fileno=sys.stdin.fileno())
    while request := channel.recv(2):
        family, kind = request
        with socket.socket(family, kind) as new_socket:
            socket.send_fds(channel, [b"."], [new_socket.fileno()])


if __name__ == "__main__":
    serve_sockets()
