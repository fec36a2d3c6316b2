"""Start patched daemons in milliseconds, so that each test can have its own.

Nearly all of the daemon's start-up time goes into imports. A helper process, this file, imports the
module once and then forks for each daemon. The helper does not use the module itself, so every
daemon begins in the state of a fresh import. The fork server of `multiprocessing` is not used,
because its children import the main module, which here is pytest.

The helper reads one request per line and prints one response per line, both as JSON.
"""

import json
import os
import signal
import subprocess
import sys
import threading

import network_namespace
import patched_daemon
from simulated_host import wait_until


class ForkServer:
    def __init__(self):
        self.lock = threading.Lock()
        self.helper = subprocess.Popen(
            [sys.executable, "-BES", __file__],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
            start_new_session=True,  # after Ctrl-C, the tests still need it to clean up
        )

    def request(self, action, argument):
        with self.lock:
            print(json.dumps([action, argument]), file=self.helper.stdin, flush=True)
            return json.loads(self.helper.stdout.readline())

    def spawn(self, patches, options, environment, directory, network=None):
        """Start a daemon that appends its output to `stdout` and `stderr` in a directory."""
        namespace_pid = network.helper.pid if network else None
        arguments = [patches, list(map(str, options)), environment, str(directory), namespace_pid]
        return ForkedProcess(self, self.request("spawn", arguments))

    def close(self):
        self.helper.communicate()


class ForkedProcess:
    """A child of the helper, with those methods of subprocess.Popen that the tests use."""

    def __init__(self, server, pid):
        self.server = server
        self.pid = pid
        self.returncode = None

    def poll(self):
        if self.returncode is None:
            self.returncode = self.server.request("poll", self.pid)
        return self.returncode

    def wait(self, timeout):
        wait_until(lambda: self.poll() is not None, timeout)
        return self.returncode

    def send_signal(self, number):
        if self.returncode is None:  # afterwards, another process may have the id
            os.kill(self.pid, number)

    def terminate(self):
        self.send_signal(signal.SIGTERM)


def become_daemon(patches, options, environment, directory, namespace_pid):
    with open(os.devnull) as stdin:
        os.dup2(stdin.fileno(), 0)
    for descriptor, name in ((1, "stdout"), (2, "stderr")):
        with open(f"{directory}/{name}", "a") as file:
            os.dup2(file.fileno(), descriptor)
    if namespace_pid:
        network_namespace.enter(namespace_pid)
    os.environ.clear()
    os.environ.update(environment)
    sys.exit(patched_daemon.run(patches, options))


def serve():
    children = set()
    for line in sys.stdin:
        action, argument = json.loads(line)
        if action == "spawn":
            response = os.fork()
            if response == 0:
                become_daemon(*argument)
            children.add(response)
        else:
            pid, status = os.waitpid(argument, os.WNOHANG)
            children.discard(pid)
            response = os.waitstatus_to_exitcode(status) if pid else None
        print(json.dumps(response), flush=True)
    for pid in children:  # these are left only if pytest was killed
        os.kill(pid, signal.SIGKILL)


if __name__ == "__main__":
    serve()
