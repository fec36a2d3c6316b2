"""Measure the daemon on a simulated host, beside a bare http.server. Requires wrk.

All servers get the same load in turn, round by round, so that noise affects them alike. Each
figure is the median of the rounds. All traffic goes to 127.0.0.1.
"""

from __future__ import annotations

import argparse
import contextlib
import functools
import http.server
import multiprocessing
import os
import platform
import re
import shutil
import subprocess
import sys
import tempfile
import time
from pathlib import Path
from statistics import median

from daemon_client import KEY, Daemon, spawn_command
from simulated_host import Host

MODULE = Path(__file__).resolve().parent.parent / "lxc_autoscale_api.py"
CONNECTIONS = 8
PATHS = ["/health/check", "/resource/vm/config?vm_id=104", "/resource/vm/status?vm_id=104"]


class BareHandler(http.server.BaseHTTPRequestHandler):
    """Responds with a constant, as fast as http.server can."""

    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True
    wbufsize = -1  # one write per response

    def do_GET(self) -> None:
        body = b'{"status": "healthy"}'
        self.send_response(200)
        self.send_header("Content-Type", "application/json")
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    def log_message(self, *args: object) -> None:
        pass


class BareServer(http.server.ThreadingHTTPServer):
    def handle_error(self, *args: object) -> None:
        """Ignore the connections that wrk resets when it exits."""


def requests_per_second(url: str, seconds: int) -> float:
    command = ["wrk", "-t1", f"-c{CONNECTIONS}", f"-d{seconds}s", "-H", f"X-API-Key: {KEY}", url]
    output = subprocess.run(command, check=True, capture_output=True, text=True).stdout
    rate = re.search(r"Requests/sec:\s+([\d.]+)", output)
    if not rate or "Non-2xx" in output:
        sys.exit(f"requests to {url} failed:\n{output}")
    return float(rate[1])


def scrape_milliseconds(daemon: Daemon, containers: int) -> float:
    started = time.perf_counter()
    response = daemon.get("/metrics")
    seconds = time.perf_counter() - started
    if response.body.count("\nlxc_autoscale_container_pids{") != containers:
        sys.exit(f"the scrape does not have {containers} running containers")
    return seconds * 1000


def resident_megabytes(daemon: Daemon) -> float:
    pages = Path(f"/proc/{daemon.process.pid}/statm").read_text().split()[1]
    return int(pages) * os.sysconf("SC_PAGE_SIZE") / 2**20


def measure(daemon: Daemon, bare_port: int, rounds: int, seconds: int) -> None:
    print(f"Memory after the start: {resident_megabytes(daemon):.1f} MB")
    daemon.host.add_many(range(100, 200), running=True)
    urls = {"bare http.server": f"http://127.0.0.1:{bare_port}/"}
    urls |= {path: f"http://127.0.0.1:{daemon.port}{path}" for path in PATHS}
    rates: dict[str, list[float]] = {name: [] for name in urls}
    for _ in range(rounds):
        for name, url in urls.items():
            rates[name].append(requests_per_second(url, seconds))
    for name, values in rates.items():
        print(f"{name}: {median(values):.0f} requests/s")

    for containers in (100, 1000):
        daemon.host.add_many(range(200, 100 + containers), running=True)
        times = [scrape_milliseconds(daemon, containers) for _ in range(3 * rounds)]
        print(f"Scrape of {containers} running containers: {median(times):.0f} ms")
    print(f"Memory at the end: {resident_megabytes(daemon):.1f} MB")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rounds", type=int, default=5, help="default: %(default)s")
    parser.add_argument("--seconds", type=int, default=3, help="per round; default: %(default)s")
    parser.add_argument("--module", default=MODULE, help="another version of the daemon")
    arguments = parser.parse_args()
    if not shutil.which("wrk"):
        sys.exit("wrk was not found; on Debian, run: apt-get install wrk")
    print(f"Python {platform.python_version()}, {os.cpu_count()} CPUs, {CONNECTIONS} connections")

    with contextlib.ExitStack() as stack:
        bare = stack.enter_context(BareServer(("127.0.0.1", 0), BareHandler))
        multiprocessing.get_context("fork").Process(target=bare.serve_forever, daemon=True).start()
        host = Host(stack.enter_context(tempfile.TemporaryDirectory()))
        # The same options and environment as in the systemd unit.
        spawn = functools.partial(spawn_command, [sys.executable, "-I", arguments.module])
        daemon = Daemon(host, spawn, {"MALLOC_ARENA_MAX": "1"})
        stack.callback(daemon.close)
        measure(daemon, bare.server_port, arguments.rounds, arguments.seconds)


if __name__ == "__main__":
    main()
