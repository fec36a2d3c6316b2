"""Run the daemon on a simulated Proxmox VE host. It needs neither root nor Proxmox."""

import argparse
import contextlib
import math
import os
import secrets
import shutil
import signal
import socket
import subprocess
import sys
import tempfile
import time
from pathlib import Path

from simulated_commands import write_file
from simulated_host import GIB, MIB, Host, wait_until

MODULE = Path(__file__).resolve().parent.parent / "lxc_autoscale_api.py"
LOAD_PERIOD_SECONDS = 180
STEP_SECONDS = 0.5
UPTIME_SECONDS = 60  # at the beginning; a container that has just started has no cpu_usage

INTRODUCTION = """\
Simulated host with containers 104 and 106 (running), 107 (stopped) and 108 (a template),
in {directory}
The load rises and falls every three minutes. A running clone of 104 takes half of its load.
Open {url}/ in a browser for a list of the endpoints.
Press Ctrl-C to stop. Try these requests in another terminal:

KEY={key}
curl -sS {url}/health/check
curl -sS -H "X-API-Key: $KEY" {url}/routes
curl -sS -H "X-API-Key: $KEY" {url}/resource/vm/list
curl -sS -H "X-API-Key: $KEY" "{url}/resource/vm/status?vm_id=104"
curl -sS -H "X-API-Key: $KEY" "{url}/resource/vm/config?vm_id=104"
{post} '{{"vm_id": 104, "cores": 1}}' {url}/scale/cores
{post} '{{"vm_id": 106, "memory": 4096}}' {url}/scale/ram
{post} '{{"vm_id": 106, "disk_size": 5}}' {url}/scale/storage/increase
{post} '{{"vm_id": 104, "snapshot_name": "backup_20241224"}}' {url}/snapshot/create
curl -sS -H "X-API-Key: $KEY" "{url}/snapshot/list?vm_id=104"
{post} '{{"vm_id": 104, "snapshot_name": "backup_20241224"}}' {url}/snapshot/rollback
{post} '{{"vm_id": 104, "snapshot_name": "backup_20241224"}}' -X DELETE {url}/snapshot/delete
{post} '{{"vm_id": 104, "new_vm_id": 105, "new_vm_name": "test_clone"}}' {url}/clone/create
{post} '{{"vm_id": 105}}' {url}/power/start
{post} '{{"vm_id": 105, "name": "test_clone"}}' -X DELETE {url}/clone/delete
{post} '{{"vm_id": 108, "new_vm_name": "worker-01"}}' {url}/clone/create
curl -sS -H "X-API-Key: $KEY" "{url}/resource/node/status?node_name=proxmox"
curl -sS -H "X-API-Key: $KEY" {url}/resource/cluster/status
curl -sS {url}/metrics | grep 104

This key reaches only the resource pool web, which has container 104:

WEB_KEY={web_key}
curl -sS -H "X-API-Key: $WEB_KEY" {url}/resource/vm/list
curl -sS -H "X-API-Key: $WEB_KEY" "{url}/resource/vm/status?vm_id=106"

Proxmox commands run by your requests:
"""
POST = 'curl -sS -H "X-API-Key: $KEY" -H "Content-Type: application/json" -d'


def is_listening(port):
    try:
        socket.create_connection(("127.0.0.1", port), timeout=5).close()
    except OSError:
        return False
    return True


def simulate_load(host, seconds):
    """Advance the counters of all running containers by this many seconds.

    The demand for CPU follows a sine wave. Containers with the same tags share it.
    """
    configs = {}
    for vm_id in os.listdir(host.directory / "cgroup/lxc"):
        with contextlib.suppress(FileNotFoundError):  # the container has just been destroyed
            configs[vm_id] = {"tags": "", "cores": os.cpu_count(), **host.config(vm_id)}

    # Remove only the reports of stopped containers: the daemon may read the others at any moment.
    for key in list(host.reports):
        if key.partition("/")[2] not in (*configs, host.name):
            del host.reports[key]
    busy_cores = 0.02  # the node's own services
    for vm_id, config in configs.items():
        group = [other for other in configs.values() if other["tags"] == config["tags"]]
        phase = time.time() / LOAD_PERIOD_SECONDS * math.tau + len(config["tags"])
        demand = 1 + 0.8 * math.sin(phase)
        load = demand / sum(int(other["cores"]) for other in group)
        memory_demand = int(300 + 800 * demand / len(group)) * MIB
        with contextlib.suppress(FileNotFoundError):  # the container has just been stopped
            update_usage(host, vm_id, config, seconds, load, memory_demand)
        busy_cores += min(1, load) * int(config["cores"])
    host.report_node(host.name, cpus=os.cpu_count(), cpu=min(1, busy_cores / os.cpu_count()))


def update_usage(host, vm_id, config, seconds, load, memory_demand):
    """Write a container's cgroup files and its report. At a `load` of 1, all its cores are busy."""
    cgroup = host.cgroup(vm_id)
    cores = int(config["cores"])
    memory = int(config["memory"]) * MIB
    memory_used = min(int(memory * 0.95), memory_demand)
    cpu_share = min(1, load)
    stall_share = max(0, 1 - 1 / load)
    cpu_usec = int((cgroup / "cpu.stat").read_text().split()[1])
    cpu_usec += int(cpu_share * cores * seconds * 1e6)
    stall_usec = int((cgroup / "cpu.pressure").read_text().split("=")[-1])
    stall_usec += int(stall_share * seconds * 1e6)
    disk_read, disk_write = cpu_usec // 100, cpu_usec // 30

    pressure = f"some avg10={stall_share * 100:.2f} avg60=0.00 avg300=0.00 total={stall_usec}\n"
    write_file(cgroup / "cpu.stat", f"usage_usec {cpu_usec}\n")
    write_file(cgroup / "cpu.pressure", pressure)
    write_file(cgroup / "memory.current", f"{memory_used + 100 * MIB}\n")  # with the page cache
    write_file(cgroup / "io.stat", f"254:0 rbytes={disk_read} wbytes={disk_write} rios=1\n")
    host.report_container(
        vm_id,
        version=8,
        name=config["hostname"],
        uptime=int(time.time() - (cgroup / "ns").stat().st_mtime),
        cpus=cores,
        cpu=cpu_share,
        maxmem=memory,
        mem=memory_used,
        maxdisk=8 * GIB,
        disk=6600 * MIB + cpu_usec * 10 % (300 * MIB),  # full enough for the manual's loop
        netin=cpu_usec // 10,
        netout=cpu_usec * 2,
        diskread=disk_read,
        diskwrite=disk_write,
    )


def run_demo(directory, port, command):
    """Run the daemon until the demo is interrupted, and return the exit status."""
    host = Host(directory)
    host.add(104, running=True, hostname="web-01", tags="web", notes="")
    volume = "local-lvm:vm-106-disk-1,mp=/srv/db,size=20G"
    resources = {"cores": 4, "memory": 8192, "mp0": volume}
    host.add(106, running=True, hostname="db-01", tags="db", notes="", **resources)
    host.add(107, hostname="batch", cores=None, tags="batch", notes="")
    host.add(
        108, template=1, hostname="debian", rootfs="local-lvm:base-108-disk-0,size=8G", notes=""
    )
    host.add_to_pool("web", 104)
    started = time.time() - UPTIME_SECONDS
    for vm_id in (104, 106):
        os.utime(host.cgroup(vm_id) / "ns", (started, started))
    simulate_load(host, UPTIME_SECONDS)
    key, web_key = secrets.token_hex(16), secrets.token_hex(16)
    config_path = host.directory / "api.yaml"
    config_path.write_text(host.daemon_config(port, key, pool_keys={"web": [web_key]}))

    environment = {**os.environ, "PATH": str(host.directory / "bin")}
    environment["STATE_DIRECTORY"] = str(host.records)
    daemon = subprocess.Popen([*command, "--config", config_path], env=environment)
    try:
        wait_until(lambda: daemon.poll() is not None or is_listening(port))
        if daemon.poll() is None:
            url = f"http://127.0.0.1:{port}"
            keys = {"key": key, "web_key": web_key}
            print(INTRODUCTION.format(directory=directory, url=url, post=POST, **keys), flush=True)
        printed = 0
        while daemon.poll() is None:
            simulate_load(host, STEP_SECONDS)
            for line in host.changes()[printed:]:
                print(line, flush=True)
                printed += 1
            time.sleep(STEP_SECONDS)
        return daemon.returncode
    except KeyboardInterrupt:
        print("Stopping")
        return 0
    finally:
        daemon.terminate()
        daemon.wait()


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument(
        "port",
        metavar="PORT",
        type=int,
        nargs="?",
        default=5001,
        help="port on 127.0.0.1; if it is in use, the next free one (default: %(default)s)",
    )
    parser.add_argument(
        "--daemon", metavar="PATH", help="executable to run instead of the checkout's module"
    )
    arguments = parser.parse_args()
    if not 1 <= arguments.port <= 65535:
        parser.error("PORT must be between 1 and 65535")
    command = [sys.executable, MODULE]
    if arguments.daemon:
        executable = shutil.which(arguments.daemon)
        if not executable:
            parser.error(f"not an executable: {arguments.daemon}")
        command = [os.path.abspath(executable)]

    port = arguments.port
    while is_listening(port):
        print(f"Port {port} is in use; trying port {port + 1}.")
        port += 1
    for number in (signal.SIGINT, signal.SIGTERM):
        signal.signal(number, signal.default_int_handler)
    with tempfile.TemporaryDirectory(prefix="lxc_autoscale_api_demo_") as directory:
        return run_demo(directory, port, command)


if __name__ == "__main__":
    sys.exit(main())
