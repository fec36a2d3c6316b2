"""A simulated Proxmox VE host or cluster in a directory, for the tests and the demo.

The directory contains:

    bin/        the simulated commands; this is the daemon's whole PATH
    pve/        /etc/pve
    cgroup/     /sys/fs/cgroup; a running container has a directory in cgroup/lxc
    vzdump/     /var/log/vzdump; that of another node is vzdump.NODE, if a test creates it
    graphs/     /var/lib/rrdcached/db, if a test creates it
    meminfo     /proc/meminfo
    swappiness  /proc/sys/vm/swappiness
    unix        /proc/net/unix, with the command socket of each running container
    records/    the daemon's $STATE_DIRECTORY
    calls       a log of the commands that were started
    faults/     failures that a test has injected
    holds/      commands that a test is holding
    state/      thin pools, ZFS datasets, file systems, kernel logs, resource pools and HA services
"""

import contextlib
import fcntl
import functools
import itertools
import json
import os
import py_compile
import shlex
import shutil
import sys
import tempfile
import time
from collections import namedtuple
from pathlib import Path

import simulated_commands as commands
from simulated_commands import write_file

MIB = 1 << 20
GIB = 1 << 30
PYTHON = os.path.realpath(sys.executable)

# The only real programs on the daemon's PATH: those that it runs on another node, and env for ssh.
SYSTEM_COMMANDS = ["sh", "cat", "env", "grep", "mktemp", "rm"]
THIN_POOLS = ["pve/data", "other/more"]
STORAGE_PATHS = {"local": "/var/lib/vz", "btrfs": "/srv/btrfs", "nas": "/mnt/pve/nas"}
STORAGE_CFG = """\
dir: local
\tpath /var/lib/vz

lvmthin: local-lvm
\tthinpool data
\tvgname pve
\tcontent rootdir,images

lvmthin: second
\tthinpool more
\tvgname other
\tcontent rootdir,images

zfspool: local-zfs
\tpool rpool/data
\tcontent rootdir,images

lvm: thick
\tvgname thick
\tcontent rootdir

rbd: ceph
\tpool rbd
\tcontent rootdir

btrfs: btrfs
\tpath /srv/btrfs
\tcontent rootdir

nfs: nas
\texport /pve
\tpath /mnt/pve/nas
\tserver 192.0.2.9
\tcontent rootdir
"""
MEMINFO_MB = {
    "MemTotal": 16000,
    "MemFree": 5,
    "MemAvailable": 12000,
    "SwapTotal": 900,
    "SwapFree": 100,
}

# The fields of a line in /etc/pve/.rrd, in their order.
CONTAINER_REPORT = (
    "uptime", "name", "status", "template", "time", "cpus", "cpu", "maxmem", "mem", "maxdisk",
    "disk", "netin", "netout", "diskread", "diskwrite",
)  # fmt: skip
CONTAINER_REPORT_VE9 = (
    *CONTAINER_REPORT, "memhost", "cpu_some", "cpu_full", "io_some", "io_full", "memory_some",
    "memory_full",
)  # fmt: skip
NODE_REPORT = (
    "uptime", "subscription", "time", "load", "cpus", "cpu", "iowait", "memtotal", "memused",
    "swaptotal", "swapused", "roottotal", "rootused",
)  # fmt: skip
STORAGE_REPORT = ("time", "total", "used")

Call = namedtuple("Call", ["argv", "node", "environment", "umask"])


def wait_until(condition, seconds=60):
    """Return the first true value of a condition, or fail after the timeout."""
    deadline = time.monotonic() + seconds
    while not (value := condition()):
        if time.monotonic() > deadline:
            raise AssertionError(f"the condition was not met within {seconds} s")
        time.sleep(0.002)
    return value


def link_commands(directory, names):
    """Link real programs into a directory that serves as the whole PATH.

    A test must never find a command that changes the machine it runs on, such as a real pct.
    """
    for name in names:
        if path := shutil.which(name):
            os.symlink(path, Path(directory, name))


def write_script(path, text):
    path.unlink(missing_ok=True)  # it may be a link to a real program
    path.write_text(text)
    path.chmod(0o755)


@functools.cache
def commands_bytecode():
    """Compile the simulated commands once, and not in every process."""
    with tempfile.TemporaryDirectory() as directory:
        path = py_compile.compile(commands.__file__, f"{directory}/commands.pyc", doraise=True)
        return Path(path).read_bytes()


class Host:
    """A single host named `proxmox`, or a cluster of `nodes`. The daemon runs on the first node."""

    def __init__(self, directory, nodes=()):
        self.directory = Path(directory)
        self.pve = self.directory / "pve"
        self.records = self.directory / "records"
        self.nodes = list(nodes)
        self.name = nodes[0] if nodes else "proxmox"
        self.addresses = {node: f"192.0.2.{11 + i}" for i, node in enumerate(nodes)}
        self.serial_numbers = itertools.count(1)
        self.kernel_seconds = itertools.count()

        for name in ("addresses", "bin", "lib", "locks", "records", "spare", "tmp"):
            (self.directory / name).mkdir(parents=True)
        (self.directory / "locks/alive").touch()
        (self.directory / "nodename").write_text(self.name + "\n")
        for node, address in self.addresses.items():
            (self.directory / "addresses" / address).write_text(node + "\n")
        self._install_commands()
        self._create_state()

    def _install_commands(self):
        link_commands(self.directory / "bin", SYSTEM_COMMANDS)
        (self.directory / "lib/simulated_commands.pyc").write_bytes(commands_bytecode())
        script = (
            f"#!{PYTHON} -IS\n"
            "import sys\n"
            f"sys.path.insert(0, {str(self.directory / 'lib')!r})\n"
            "from simulated_commands import main\n"
            "main()\n"
        )
        for name in commands.COMMANDS:
            place = "lib" if name in commands.SHELL_SCRIPTS else "bin"
            write_script(self.directory / place / name, script)
        for name, text in commands.SHELL_SCRIPTS.items():
            write_script(self.directory / "bin" / name, text)

    def _create_state(self):
        for name in ("pve/firewall", "pve/ha", "cgroup/lxc", "faults", "holds", "state", "vzdump"):
            (self.directory / name).mkdir(parents=True)
        (self.directory / "calls").write_bytes(b"")
        (self.directory / "unix").write_text("Num RefCount Protocol Flags Type St Inode Path\n")
        (self.directory / "swappiness").write_text("60\n")
        for node in self.nodes or [self.name]:
            self.add_node_directory(node)
            self.log_in_kernel("Linux version 6.14.8-2-pve", node=node)
            for pool in THIN_POOLS:
                self.fill_pool(pool, 12.5, node=node)
            for storage in STORAGE_PATHS:
                self.set_available(storage, 90 * GIB, node)
        (self.pve / "lxc").symlink_to(f"nodes/{self.name}/lxc")
        (self.pve / "storage.cfg").write_text(STORAGE_CFG)
        (self.pve / "datacenter.cfg").write_text("keyboard: de\n")
        if self.nodes:
            (self.pve / "corosync.conf").write_text("totem {\n}\n")
        commands.update_pool(self.directory, None)
        self.set_members()
        self.set_meminfo()
        commands.write_vmlist(self.directory)
        self.reports = {}
        for node in self.nodes or [self.name]:
            self.report_node(node)

    def finish_commands(self):
        """Release all held commands, and wait until no simulated command is running."""
        for hold in (self.directory / "holds").iterdir():
            hold.unlink()
        with open(self.directory / "locks/alive") as alive:
            fcntl.flock(alive, fcntl.LOCK_EX)

    def daemon_config(self, port, key, **sections):
        """Return the text of a configuration file for this host; `sections` are merged into it."""
        logs = ("log_file", "access_log", "error_log")
        config = {
            "server": {"host": "127.0.0.1", "port": port},
            "authentication": {"api_key": key},
            "logging": {name: str(self.directory / name) for name in logs},
            "proxmox": {"pve_dir": str(self.pve), "cgroup_dir": str(self.directory / "cgroup")},
        }
        for section, settings in sections.items():
            config.setdefault(section, {}).update(settings)
        text = ""
        for section, settings in config.items():
            text += f"{section}:\n"
            text += "".join(f"  {name}: {json.dumps(value)}\n" for name, value in settings.items())
        return text

    # Containers

    def add(self, vm_id, **options):
        """Create a container.

        The options are `running`, `node`, `snapshots` (a list of names), `ha` (see `set_ha`),
        `lines` (raw lines for the configuration file), and any setting of the container, such as
        `cores=4`. A setting that is None is left out.

        Unless `notes` are given, the container's Notes allow its deletion. So a test of another
        refusal cannot pass merely because that sentence is missing.
        """
        self.add_many([vm_id], **options)

    def add_many(
        self, vm_ids, running=False, node=None, snapshots=(), ha=None, lines=(), notes=None, **extra
    ):
        """Create several containers at once, with the options of `add`."""
        for vm_id in vm_ids:
            mac = "BC:24:11:" + next(self.serial_numbers).to_bytes(3, "big").hex(":").upper()
            settings = {
                "arch": "amd64",
                "cores": 2,
                "hostname": f"ct{vm_id}",
                "memory": 2048,
                "net0": f"name=eth0,bridge=vmbr0,hwaddr={mac},ip=dhcp,type=veth",
                "rootfs": f"local-lvm:vm-{vm_id}-disk-0,size=8G",
                "swap": 512,
                **extra,
                "lxc.": "".join(f"{line}\n" for line in lines),
            }
            settings = {key: value for key, value in settings.items() if value is not None}
            own_notes = f"lxc_autoscale_api may delete VM {vm_id}." if notes is None else notes
            sections = {"": {**settings, "#": commands.format_description(own_notes)}}
            for name in snapshots:
                sections[name] = {**commands.without(settings, "lock"), "snaptime": 1795461031}
            write_file(self.config_path(vm_id, node or self.name), commands.format_config(sections))
            self.set_running(vm_id, running)
            if ha:
                self.set_ha(vm_id, ha)
        commands.write_vmlist(self.directory)

    def add_virtual_machine(self, vm_id):
        write_file(self.pve / f"nodes/{self.name}/qemu-server/{vm_id}.conf", "name: vm\n")
        commands.write_vmlist(self.directory)

    def config_path(self, vm_id, node=None):
        """Return the path of a configuration file, by default on the node that has it."""
        if not node:
            for path in self.pve.glob(f"nodes/*/lxc/{vm_id}.conf"):
                return path
        return self.pve / f"nodes/{node or self.name}/lxc/{vm_id}.conf"

    def migrate(self, vm_id, node):
        """End a migration: move the configuration to another node, and remove its lock."""
        self.config_path(vm_id).rename(self.config_path(vm_id, node))
        commands.write_vmlist(self.directory)
        sections = self._sections(vm_id)
        if sections[""].pop("lock", None):
            write_file(self.config_path(vm_id), commands.format_config(sections))

    def append_to_config(self, vm_id, *lines):
        path = self.config_path(vm_id)
        write_file(path, path.read_text("utf-8") + "".join(f"{line}\n" for line in lines))

    def _sections(self, vm_id):
        return commands.parse_config(self.config_path(vm_id).read_text("utf-8"))

    def config(self, vm_id):
        """Return a container's current settings, as strings."""
        return self._sections(vm_id)[""]

    def snapshots(self, vm_id):
        return [name for name in self._sections(vm_id) if name]

    def mac(self, vm_id):
        return commands.get_option(self.config(vm_id)["net0"], "hwaddr")

    def exists(self, vm_id):
        return self.config_path(vm_id).exists()

    def cgroup(self, vm_id):
        return self.directory / f"cgroup/lxc/{vm_id}"

    def is_running(self, vm_id):
        return commands.is_running(self.directory, vm_id)

    def set_running(self, vm_id, running):
        """Start or stop a container behind the daemon's back."""
        commands.set_running(self.directory, vm_id, running)

    # The cluster, HA and storage

    def add_node_directory(self, node):
        for name in ("lxc", "qemu-server"):
            (self.pve / "nodes" / node / name).mkdir(parents=True)

    def set_meminfo(self, **megabytes):
        """Write /proc/meminfo, with these figures instead of the defaults."""
        sizes = {**MEMINFO_MB, **megabytes}
        lines = [f"{name}:  {size * 1024} kB\n" for name, size in sizes.items()]
        write_file(self.directory / "meminfo", "".join(lines))

    def set_members(self, quorate=True, offline=(), corosync=True):
        """Write /etc/pve/.members. Without corosync, it lists no nodes."""
        members = {"nodename": self.name, "version": 4}
        if self.nodes and corosync:
            size = len(self.nodes)
            members["cluster"] = {"name": "lab", "nodes": size, "quorate": int(quorate)}
            members["nodelist"] = {}
            for number, node in enumerate(self.nodes, 1):
                # A node that has not been seen since this host started has no address.
                online = {"online": 1, "ip": self.addresses[node]}
                state = {"online": 0} if node in offline else online
                members["nodelist"][node] = {"id": number, **state}
        write_file(self.pve / ".members", json.dumps(members, indent=1))

    def add_to_pool(self, name, *vm_ids):
        """Create a resource pool if necessary, and give it these members."""
        commands.update_pool(self.directory, name, added=vm_ids)

    def remove_from_pool(self, vm_id):
        commands.update_pool(self.directory, None, removed=vm_id)

    def set_ha(self, vm_id, states):
        """Put a container under HA: `states` is (requested, current), or one state for both."""
        requested, state = (states, states) if isinstance(states, str) else states
        running = state == "started" and self.is_running(vm_id)
        commands.update_ha(self.directory, vm_id, requested=requested, state=state, running=running)

    def disarm_ha(self):
        """Do what `ha-manager crm-command disarm-ha ignore` does."""
        (self.directory / "state/ha-disarmed").touch()
        for vm_id in commands.read_record(self.directory / "state/ha"):
            commands.update_ha(self.directory, vm_id)

    def add_volume(self, volume, owner, *nodes):
        """Let pvesm list a volume, such as "local-lvm:vm-104-disk-1", on these nodes."""
        for node in nodes:
            path = self.directory / f"state/volumes.{node}"
            commands.write_record(path, {**commands.read_record(path), volume: owner})

    def fill_pool(
        self, pool, data_percent, metadata_percent=1.5, node=None, health="-", size_gb=100
    ):
        """Set the usage of a thin pool, such as "pve/data".

        `health` is the ninth character of lv_attr, such as M for read-only metadata.
        """
        if health == "F":  # lvs knows no figures of a failed pool
            data_percent = metadata_percent = None
        self._set_thin(node, pool, size_gb, data_percent, metadata_percent, f"twi-aotz{health}-")

    def fill_volume(self, volume, size_gb, used_gb, node=None):
        """Set the usage of a thin volume, such as "pve/vm-104-disk-0". None makes it inactive."""
        if used_gb is None:
            self._set_thin(node, volume, size_gb, None, None, "Vwi---tz--")
        else:
            self._set_thin(node, volume, size_gb, 100 * used_gb / size_gb, None, "Vwi-aotz--")

    def _set_thin(self, node, name, size_gb, data_percent, metadata_percent, attributes):
        columns = {
            "lv_size": str(size_gb * GIB),
            "data_percent": "" if data_percent is None else f"{data_percent:.2f}",
            "metadata_percent": "" if metadata_percent is None else f"{metadata_percent:.2f}",
            "lv_attr": attributes,
        }
        path = self.directory / f"state/pool.{node or self.name}.{name.replace('/', '.')}"
        write_file(path, "".join(f"{column} {value}\n" for column, value in columns.items()))

    def fill_dataset(self, dataset, stored_gb, logical_gb, node=None):
        """Set the usage of a ZFS dataset, as it is stored and before compression."""
        path = self.directory / f"state/dataset.{node or self.name}.{dataset.replace('/', '.')}"
        sizes = {"referenced": stored_gb * GIB, "logicalreferenced": logical_gb * GIB}
        commands.write_record(path, sizes)

    def fill_image(self, path, used_gb, node=None):
        """Set the size that du shows for a path."""
        record = self.directory / f"state/images.{node or self.name}"
        commands.write_record(record, {**commands.read_record(record), path: used_gb * GIB})

    def set_available(self, storage, available, node=None, size=100 * GIB, mount_point=None):
        """Set the bytes that df or zfs calls available on a storage. With None, they fail.

        df also prints the size and the mount point, which is by default the storage's path.
        """
        if storage == "local-zfs":
            kind, name = "dataset", "rpool/data"
        else:
            kind, name = "path", STORAGE_PATHS[storage]
        path = self.directory / f"state/{kind}.{node or self.name}.{name.replace('/', '.')}"
        figures = {"available": available, "size": size, "mount_point": mount_point}
        commands.write_record(path, {} if available is None else figures)

    def log_in_kernel(self, *lines, node=None, overwrite=False):
        """Add lines to a node's kernel log. With `overwrite`, they push all older ones out."""
        path = self.directory / f"state/kernel.{node or self.name}"
        older = "" if overwrite else commands.read_file(path, "")
        stamped = (f"[{next(self.kernel_seconds):12.6f}] {line}\n" for line in lines)
        write_file(path, older + "".join(stamped))

    def report_storage(self, storage, total, used, node=None, version=9, age=0):
        """Broadcast a storage's size and usage in bytes."""
        kind = "pve-storage-9.0" if version >= 9 else "pve2-storage"
        values = {"total": total, "used": used}
        self._report(f"{kind}/{node or self.name}/{storage}", STORAGE_REPORT, age, values)

    def report_container(self, vm_id, version=9, age=0, **values):
        """Broadcast a container's usage as pvestatd of that Proxmox VE version does."""
        defaults = {"status": "running", "template": 0, "uptime": 600, "cpus": 2, "cpu": 0}
        values = {"name": f"ct{vm_id}", **defaults, **values}
        if version >= 9:
            self._report(f"pve-vm-9.0/{vm_id}", CONTAINER_REPORT_VE9, age, values)
        else:
            self._report(f"pve2.3-vm/{vm_id}", CONTAINER_REPORT, age, values)

    def report_node(self, node, age=0, **values):
        """Broadcast a node's usage, by default as a pvestatd that has run for a while."""
        values = {"uptime": 9000, "subscription": "", "cpu": 0.05, **values}
        self._report(f"pve-node-9.0/{node}", NODE_REPORT, age, values)

    def _report(self, key, fields, age, values):
        if unknown := values.keys() - set(fields):
            raise TypeError(f"unknown report fields: {unknown}")
        values["time"] = int(time.time()) - age
        self.reports[key] = ":".join(str(values.get(field, "U")) for field in fields)
        lines = "".join(f"{name}:{line}\n" for name, line in self.reports.items())
        write_file(self.pve / ".rrd", lines + "\n\0")

    # Observing and disturbing the commands

    def calls(self, program=None):
        """Return a Call for each simulated command that was started, oldest first."""
        calls = []
        text = os.fsdecode((self.directory / "calls").read_bytes())
        for record in text.split(f"\0{commands.END_OF_CALL}\0")[:-1]:
            node, umask, variables, *argv = record.split("\0")
            environment = dict(line.split("=", 1) for line in variables.split("\n") if "=" in line)
            calls.append(Call(argv, node, environment, int(umask, 8)))
        return [call for call in calls if program in (None, call.argv[0])]

    def changes(self, node=None):
        """Return the command lines that change a container, as an administrator types them."""
        return [
            shlex.join(call.argv)
            for call in self.calls()
            if call.argv[0] in ("pct", "ha-manager", "pveum")
            and call.argv[1] != "list"
            and node in (None, call.node)
        ]

    def inject(
        self,
        command,
        target,
        *,
        exit_status=255,
        stdout="",
        stderr="",
        works=False,
        lock=None,
        running=None,
    ):
        """Make a command print this output and exit with this status, until `clear_fault`.

        `command` and `target` are a pct command or "pveum" with a container id, "ssh", "pvesm"
        or "ls" with a node, or "list", "lvs", "lvcreate" or "dmesg" with "all".
        A negative exit status is a signal.
        The command does its normal work first only if `works` is true. `lock` and `running` are the
        state in which it leaves the container.
        With ("ha-stop", id), the command that asks HA for a stop fails.
        With ("ha-start", id), HA fails to start a container and gives up.
        With ("clone-setup", id), a clone fails after the copy, and pct removes it.
        """
        fault = {
            "exit_status": exit_status,
            "stdout": stdout,
            "stderr": stderr,
            "works": works,
            "lock": lock,
            "running": running,
        }
        commands.write_record(self.directory / f"faults/{command}.{target}", fault)

    def add_noise(self, text):
        """Let every call of pct begin by printing this on stderr, as some storage plugins do."""
        write_file(self.directory / "state/noise", text)

    def set_bashrc(self, script):
        """Let root's shell on the other nodes run this before each command."""
        write_file(self.directory / "state/bashrc", script)

    def clear_fault(self, command, target):
        (self.directory / f"faults/{command}.{target}").unlink()

    @contextlib.contextmanager
    def hold(self, command, target):
        """Block a command in the middle of its work until the `with` block ends.

        The arguments are those of `inject`; ("ha", id) blocks the HA manager before it acts, and
        ("ha-start", id) while it starts a container. ("df", "nas") blocks df on the NFS storage.
        """
        path = self.directory / f"holds/{command}.{target}"
        (self.directory / f"state/held.{command}.{target}").unlink(missing_ok=True)
        path.touch()
        try:
            yield
        finally:
            path.unlink()

    @contextlib.contextmanager
    def stale_guest_list(self):
        """Keep .vmlist as it is until the `with` block ends, as the kernel does for a second."""
        with self.hold("vmlist", "all"):
            yield
        commands.write_vmlist(self.directory)

    def wait_until_held(self, command, target):
        """Wait until a command is blocked by `hold`, and return its process id."""
        path = self.directory / f"state/held.{command}.{target}"
        return int(wait_until(lambda: commands.read_file(path)))
