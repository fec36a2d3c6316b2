"""The daemon as a process on a simulated host, and an HTTP client for the tests."""

import contextlib
import http.client
import json
import os
import secrets
import signal
import socket
import subprocess
from collections import deque, namedtuple
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from simulated_commands import read_file, write_file
from simulated_host import wait_until

KEY = "test-key-0123456789abcdef"
TIMEOUT_SECONDS = 60

# `body` is the decoded value if the response is JSON, and otherwise a string.
Response = namedtuple("Response", ["status", "body", "headers"])

MAX_RESERVATIONS = 20  # more ports than any one test uses
reservations = deque()  # bound sockets, oldest first


def free_port():
    """Return a free port below the range that the kernel uses for outgoing connections.

    The port stays bound, so that a test run in another process does not choose it before the daemon
    listens. The daemon itself can bind it, because it sets SO_REUSEADDR.
    """
    sock = socket.socket()
    while True:
        port = 10000 + secrets.randbelow(20000)
        with contextlib.suppress(OSError):
            sock.bind(("127.0.0.1", port))
            break
    # Only after bind(): with this option, bind() would also accept a port that is reserved.
    sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
    reservations.append(sock)
    if len(reservations) > MAX_RESERVATIONS:
        reservations.popleft().close()
    return port


def spawn_command(command, options, environment, directory):
    """Start a daemon that appends its output to `stdout` and `stderr` in a directory."""
    with open(directory / "stdout", "a") as stdout, open(directory / "stderr", "a") as stderr:
        return subprocess.Popen([*command, *options], env=environment, stdout=stdout, stderr=stderr)


def read_response(sock, method="GET"):
    """Read one response. The connection stays open."""
    with http.client.HTTPResponse(sock, method=method) as response:
        response.begin()
        body = response.read().decode()
    if body and response.headers["Content-Type"].startswith("application/json"):
        body = json.loads(body)
    return Response(response.status, body, response.headers)


def read_until_closed(sock):
    data = bytearray()
    while chunk := sock.recv(65536):
        data += chunk
    return data.decode()


class Client:
    """Sends each request on a new connection."""

    def __init__(self, port, address="127.0.0.1", source=None, tls=None, network=None):
        self.port = port
        self.address = address
        self.source = source  # the client's own address
        self.tls = tls  # an ssl.SSLContext
        self.network = network  # a NetworkNamespace

    def connect(self):
        family = socket.AF_INET6 if ":" in self.address else socket.AF_INET
        sock = self.network.socket(family) if self.network else socket.socket(family)
        try:
            sock.settimeout(TIMEOUT_SECONDS)
            if self.source:
                sock.bind((self.source, 0))
            sock.connect((self.address, self.port))
        except OSError:
            sock.close()
            raise
        return self.tls.wrap_socket(sock, server_hostname="localhost") if self.tls else sock

    def is_listening(self):
        try:
            self.connect().close()
        except ConnectionError:
            return False
        return True

    def send(self, sock, method, path, body=None, *, key=KEY, headers=None):
        """Send a request on a connection. A body that is not bytes is sent as JSON."""
        headers = dict(headers or {})
        if key is not None:
            headers["X-API-Key"] = key
        if body is not None:
            headers.setdefault("Content-Type", "application/json")
            if not isinstance(body, bytes):
                body = json.dumps(body).encode()
        connection = http.client.HTTPConnection(self.address, self.port)
        connection.sock = sock
        connection.request(method, path, body, headers)

    def request(self, method, path, body=None, **options):
        """Send a request with the options of `send`, and return the Response."""
        with self.connect() as sock:
            # The daemon may respond and close before it has read the whole request.
            with contextlib.suppress(ConnectionError):
                self.send(sock, method, path, body, **options)
            return read_response(sock, method)

    def get(self, path, **options):
        return self.request("GET", path, **options)

    def post(self, path, body, **options):
        return self.request("POST", path, body, **options)

    def delete(self, path, body=None, **options):
        return self.request("DELETE", path, body, **options)

    def exchange(self, data):
        """Send raw bytes, and return all that arrives until the daemon closes the connection."""
        with self.connect() as sock:
            sock.sendall(data)
            return read_until_closed(sock)


class Daemon(Client):
    """A running daemon. `sections` are merged into its configuration file.

    `spawn` is `spawn_command` or `ForkServer.spawn`, with its first argument bound.
    """

    def __init__(self, host, spawn, environment=None, network=None, port=None, **sections):
        super().__init__(port or free_port(), network=network)
        self.host = host
        self.config_path = host.directory / "api.yaml"
        self.write_config(**sections)
        self.threads = ThreadPoolExecutor(64)
        environment = {
            "PATH": str(host.directory / "bin"),
            "CREDENTIALS_DIRECTORY": str(host.directory / "no-credentials"),
            "STATE_DIRECTORY": str(host.records),
            **(environment or {}),
        }
        self.process = spawn(["--config", self.config_path], environment, host.directory)
        try:
            wait_until(lambda: self.process.poll() is not None or self.is_serving())
            if self.process.poll() is not None:
                raise RuntimeError(f"the daemon did not start: {self.log('stderr')}")
        except BaseException:
            self.close()
            raise

    def is_serving(self):
        """Return whether the daemon handles an empty connection, which it neither logs nor counts.

        An open port is not enough: the daemon listens before it creates and reads its records.
        """
        try:
            with self.connect() as sock:
                sock.shutdown(socket.SHUT_WR)
                read_until_closed(sock)
        except OSError:
            return False
        return True

    def client(self, address="127.0.0.1", source=None, tls=None):
        """Return a client that connects in another way."""
        return Client(self.port, address, source, tls, self.network)

    def background(self, function, *args, **kwargs):
        """Call a function in a thread, and return its Future."""
        return self.threads.submit(function, *args, **kwargs)

    def write_config(self, **sections):
        write_file(self.config_path, self.host.daemon_config(self.port, KEY, **sections))

    def reload(self):
        self.process.send_signal(signal.SIGHUP)

    def log(self, name="log_file"):
        """Return the text of "log_file", "access_log", "error_log" or "stderr"."""
        return read_file(self.host.directory / name, "")

    def wait_for_log(self, text, name="log_file"):
        wait_until(lambda: text in self.log(name))

    def print_logs(self):
        for name in ("stderr", "log_file", "access_log"):
            print(f"--- {name} of the daemon on port {self.port}")
            print(*self.log(name).splitlines()[-40:], sep="\n")

    def count_connections(self):
        """Return the number of sockets that the daemon has open, apart from the listening one."""
        sockets = 0
        for path in Path(f"/proc/{self.process.pid}/fd").iterdir():
            with contextlib.suppress(FileNotFoundError):
                sockets += os.readlink(path).startswith("socket:")
        return sockets - 1

    def stop(self, signal_number=signal.SIGTERM):
        """Send a signal, and return the exit status."""
        self.process.send_signal(signal_number)
        return self.process.wait(TIMEOUT_SECONDS)

    def close(self):
        """Kill the daemon, and wait for its commands and for the background requests."""
        self.stop(signal.SIGKILL)
        self.host.finish_commands()
        self.threads.shutdown()
