"""Simulate `systemctl restart` and `systemctl disable --now` for the tests of install.sh.

Both stop the daemon. `restart` then starts the one that the unit below $DESTDIR names, and waits
until it is ready. The state is kept in the directory that contains $DESTDIR.
"""

import contextlib
import glob
import os
import re
import shlex
import shutil
import signal
import socket
import subprocess
import sys
import time

SERVICE = "lxc_autoscale_api.service"


def read(path):
    with open(path) as file:
        return file.read()


def stop(directory):
    if not os.path.exists(f"{directory}/pid"):
        return
    pid = int(read(f"{directory}/pid"))
    os.unlink(f"{directory}/pid")
    try:
        os.kill(pid, signal.SIGTERM)
        while read(f"/proc/{pid}/cmdline"):  # a zombie's is empty
            time.sleep(0.01)
    except (ProcessLookupError, FileNotFoundError):
        pass


def start(root, directory):
    """Start the service, and return an error message if it exits before it is ready."""
    unit_path = f"{root}/etc/systemd/system/{SERVICE}"
    unit = "".join(map(read, [unit_path, *glob.glob(f"{unit_path}.d/*")]))
    credentials = f"{root}/run/credentials/{SERVICE}"
    for name, path in re.findall("(?m)^LoadCredential=(.*?):(.*)", unit):
        os.makedirs(credentials, exist_ok=True)
        shutil.copy(root + path, f"{credentials}/{name}")
    line = re.search("(?m)^ExecStart=(.*)", unit)[1].replace("/usr/local", f"{root}/usr/local")
    config_path = f"{root}/etc/lxc_autoscale_ml/lxc_autoscale_api.yaml"

    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as notifications:
        name = f"simulated-systemd-{os.urandom(8).hex()}"
        notifications.bind(f"\0{name}")
        notifications.settimeout(0.05)
        environment = {
            "PATH": directory,
            "NOTIFY_SOCKET": f"@{name}",
            "CREDENTIALS_DIRECTORY": credentials,
            "STATE_DIRECTORY": f"{directory}/records",
        }
        with open(f"{directory}/journal", "a") as journal:
            daemon = subprocess.Popen(
                [*shlex.split(line), "--config", config_path],
                env=environment,
                stdin=subprocess.DEVNULL,
                stdout=journal,
                stderr=journal,
            )
        with open(f"{directory}/pid", "w") as file:
            file.write(str(daemon.pid))
        while daemon.poll() is None:
            with contextlib.suppress(socket.timeout):
                if b"READY=1" in notifications.recv(4096):
                    return None
    os.unlink(f"{directory}/pid")
    return f"Job for {SERVICE} failed because the control process exited."


def main():
    root = os.environ["DESTDIR"]
    directory = os.path.dirname(root)
    stop(directory)
    return start(root, directory) if sys.argv[1] == "restart" else None


if __name__ == "__main__":
    sys.exit(main())
