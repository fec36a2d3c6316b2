"""The commands of a simulated Proxmox VE host, such as pct, ha-manager, pveum, lvs and ssh.

Each command is a script in the host's `bin` directory. All state is in files below the host's
directory, which `simulated_host.Host` creates and describes.

The tests start these commands hundreds of times, so this module imports as little as possible. Its
own records use `marshal`, because importing `json` takes longer than running a command. For the
same reason, lvs and ssh are shell scripts, which call `main()` only if a test disturbs them.
"""

import fcntl
import marshal
import os
import sys
import time

# The host's directory. It is only meaningful in a process that runs as one of the commands.
ROOT = os.path.dirname(os.path.dirname(os.path.abspath(sys.argv[0])))

# The cgroup of a running container. No two values that the daemon reports are equal.
CGROUP_FILES = {
    "cpu.stat": "usage_usec 31815106\nuser_usec 17492164\nsystem_usec 14322942\n",
    "memory.current": "629145600\n",
    "memory.stat": (
        "anon 471859200\nfile 104857600\nshmem 52428800\n"
        "inactive_file 31457280\nactive_file 20971520\nunevictable 0\n"
    ),
    "memory.swap.current": "7340032\n",
    "memory.events": "low 0\nhigh 0\nmax 0\noom 6\noom_kill 5\n",
    "io.stat": (
        "254:0 rbytes=1000000 wbytes=2000000 rios=10 wios=20 dbytes=0 dios=0\n"
        "254:1 rbytes=48576 wbytes=97152 rios=1 wios=2 dbytes=0 dios=0\n"
    ),
    "pids.current": "12\n",
    "cgroup.events": "populated 1\nfrozen 0\n",
    "cpu.pressure": "some avg10=2.38 avg60=0.41 avg300=0.17 total=5745982\n",
    "memory.pressure": (
        "some avg10=1.17 avg60=0.32 avg300=0.08 total=1250000\n"
        "full avg10=0.90 avg60=0.21 avg300=0.05 total=9\n"
    ),
    "io.pressure": "some avg10=0.63 avg60=0.13 avg300=0.02 total=444610\n",
    "ns/init.scope/cgroup.procs": "",
}
HA_DELAY_SECONDS = 0.05  # the real HA manager takes 10 to 60 s
MAX_HOLD_SECONDS = 100  # so that a held command ends even if the tests are killed
END_OF_CALL = "(end of call)"

# Files that both the commands and the Host class use


def read_file(path, default=None):
    try:
        with open(path, encoding="utf-8") as file:
            return file.read()
    except FileNotFoundError:
        return default


def write_file(path, content):
    """Replace a file atomically with a string or with bytes."""
    temporary = f"{path}.tmp.{os.urandom(4).hex()}"
    with open(temporary, "wb") as file:
        file.write(content if isinstance(content, bytes) else content.encode())
    os.rename(temporary, path)


def read_record(path):
    """Return the dict that `write_record` has stored, or an empty one."""
    try:
        with open(path, "rb") as file:
            return marshal.load(file)
    except FileNotFoundError:
        return {}


def write_record(path, record):
    write_file(path, marshal.dumps(record))


class Lock:
    """An exclusive lock on a file in the host's `locks` directory."""

    def __init__(self, root, name):
        self.path = f"{root}/locks/{name}"

    def __enter__(self):
        self.descriptor = os.open(self.path, os.O_WRONLY | os.O_CREAT, 0o644)
        fcntl.flock(self.descriptor, fcntl.LOCK_EX)

    def __exit__(self, *exception):
        fcntl.flock(self.descriptor, fcntl.LOCK_UN)
        os.close(self.descriptor)


def parse_config(text):
    """Return a container's configuration as {"": current settings, snapshot name: its settings}.

    Description lines are kept verbatim under the key "#", and raw LXC lines under "lxc.".
    """
    section = {}
    sections = {"": section}
    for line in text.split("\n"):
        if line.startswith("["):
            section = sections[line[1:-1]] = {}
        elif line.startswith(("#", "lxc.")):
            key = "#" if line.startswith("#") else "lxc."
            section[key] = section.get(key, "") + line + "\n"
        elif ": " in line:
            key, value = line.split(": ", 1)
            section[key] = value
    return sections


def format_config(sections):
    text = ""
    for name, section in sections.items():
        if name:
            text += f"\n[{name}]\n"
        text += section.get("#", "")
        for key in sorted(section.keys() - {"#", "lxc."}):
            text += f"{key}: {section[key]}\n"
        text += section.get("lxc.", "")
    return text


def is_running(root, vm_id):
    """Like pct, go by the command socket."""
    return f"/{vm_id}/command\n" in read_file(f"{root}/unix")


def set_command_socket(root, vm_id, is_open):
    line = f"0000000000000000: 00000002 00000000 00010000 0001 01 7 @/var/lib/lxc/{vm_id}/command\n"
    with Lock(root, "sockets"):
        others = read_file(f"{root}/unix").replace(line, "")
        write_file(f"{root}/unix", others + line if is_open else others)


def set_running(root, vm_id, running):
    """Create or remove a container's cgroup, atomically, and LXC's command socket."""
    set_command_socket(root, vm_id, running)
    cgroup = f"{root}/cgroup/lxc/{vm_id}"
    spare = f"{root}/spare/{vm_id}.{os.urandom(4).hex()}"
    if running and not os.path.isdir(cgroup):
        os.makedirs(f"{spare}/ns/init.scope")
        for name, text in CGROUP_FILES.items():
            with open(f"{spare}/{name}", "wb") as file:
                file.write(text.encode())
        os.rename(spare, cgroup)
    elif not running and os.path.isdir(cgroup):
        os.rename(cgroup, spare)


def list_guests(root):
    """Return {id: (node, "lxc" or "qemu")} for the whole cluster."""
    return {
        name.removesuffix(".conf"): (node, kind)
        for node in os.listdir(f"{root}/pve/nodes")
        for directory, kind in (("lxc", "lxc"), ("qemu-server", "qemu"))
        for name in os.listdir(f"{root}/pve/nodes/{node}/{directory}")
        if name.endswith(".conf")
    }


def write_vmlist(root):
    if os.path.exists(f"{root}/holds/vmlist.all"):  # see Host.stale_guest_list
        return
    with Lock(root, "vmlist"):
        rows = ",\n".join(
            f'"{vm_id}": {{ "node": "{node}", "type": "{kind}", "version": 1 }}'
            for vm_id, (node, kind) in list_guests(root).items()
        )
        ids = f',\n"ids": {{\n{rows}}}' if rows else ""
        write_file(f"{root}/pve/.vmlist", f'{{\n"version": {time.time_ns()}{ids}\n}}\n')


def update_pool(root, name, added=(), removed=None):
    """Create a resource pool, change its members or those of all pools, and write user.cfg."""
    with Lock(root, "pools"):
        pools = read_record(f"{root}/state/pools")
        if name:
            pools.setdefault(name, []).extend(map(str, added))
        pools = {
            name: [each for each in ids if each != str(removed)] for name, ids in pools.items()
        }
        write_record(f"{root}/state/pools", pools)
        lines = [f"pool:{name}:a%3A comment:{','.join(ids)}::\n" for name, ids in pools.items()]
        write_file(f"{root}/pve/user.cfg", "user:root@pam:1:0::::::\n\n" + "".join(lines))


def update_ha(root, vm_id, **changes):
    """Change an HA service, and write the files in /etc/pve/ha.

    A service has a `requested` state, a current `state`, a queued `command`, and the flag
    `running`, which the manager sets only after a start has worked.
    """
    import json

    with Lock(root, "ha"):
        services = read_record(f"{root}/state/ha")
        services.setdefault(str(vm_id), {"command": ""}).update(changes)
        write_record(f"{root}/state/ha", services)
        guests = list_guests(root)
        resources = commands = ""
        status = {"service_status": {}}
        for service_id, service in services.items():
            resources += f"ct: {service_id}\n\tgroup a\n\tstate {service['requested']}\n\n"
            commands += service["command"]
            node, _ = guests.get(service_id, ("", ""))
            flag = {"running": 1} if service["running"] else {}
            row = {"node": node, "state": service["state"], **flag}
            status["service_status"][f"ct:{service_id}"] = row
        if os.path.exists(f"{root}/state/ha-disarmed"):
            status["disarm"] = {"mode": "ignore"}
        write_file(f"{root}/pve/ha/resources.cfg", resources)
        write_file(f"{root}/pve/ha/manager_status", json.dumps(status))
        write_file(f"{root}/pve/ha/crm_commands", commands)


# What all commands share


class CommandError(Exception):
    """A command fails with this message on stderr."""

    def __init__(self, message, exit_status=255):
        super().__init__(message)
        self.exit_status = exit_status


def this_node():
    return os.environ.get("SIMULATED_NODE") or read_file(f"{ROOT}/nodename").strip()


def wait_while_held(command, target):
    """Block for as long as a test holds this command; see `Host.hold`."""
    hold = f"{ROOT}/holds/{command}.{target}"
    if os.path.exists(hold):
        write_file(f"{ROOT}/state/held.{command}.{target}", str(os.getpid()))
    deadline = time.monotonic() + MAX_HOLD_SECONDS
    while os.path.exists(hold) and time.monotonic() < deadline:
        time.sleep(0.01)


def injected_fault(command, target):
    """Return the fault that a test has set for this command; see `Host.inject`."""
    return read_record(f"{ROOT}/faults/{command}.{target}")


def log_call():
    """Append the node, the umask, the environment and argv to `calls`, each ended by NUL."""
    environment = "\n".join(f"{name}={value}" for name, value in os.environ.items())
    argv = [os.path.basename(sys.argv[0]), *sys.argv[1:]]
    fields = [this_node(), f"{os.umask(0o022):o}", environment, *argv, END_OF_CALL]
    with open(f"{ROOT}/calls", "ab", buffering=0) as file:
        file.write(os.fsencode("".join(f"{field}\0" for field in fields)))


# Proxmox HA


def ha_service(vm_id):
    """Return a container's HA service, or None if HA does not manage the container."""
    service = read_record(f"{ROOT}/state/ha").get(vm_id)
    if not service or service["requested"] == "ignored":
        return None
    return None if os.path.exists(f"{ROOT}/state/ha-disarmed") else service


def request_from_ha(vm_id, goal, timeout="0"):
    """File a request and return. A child process, the HA manager, carries it out later."""
    if ha_service(vm_id)["state"] == "error":
        raise CommandError(f"service 'ct:{vm_id}' in error state, must be disabled and fixed first")
    if goal == "started":
        update_ha(ROOT, vm_id, requested="started")
    else:
        update_ha(ROOT, vm_id, command=f"stop ct:{vm_id} {timeout}\n")
    sys.stdout.flush()
    if os.fork():
        return
    try:
        time.sleep(HA_DELAY_SECONDS)
        wait_while_held("ha", vm_id)
        if goal == "started":
            start_by_ha(vm_id)
        elif ha_service(vm_id)["state"] != "started":
            update_ha(ROOT, vm_id, command="")  # HA drops the request
        else:
            set_running(ROOT, vm_id, False)
            update_ha(ROOT, vm_id, requested="stopped", state="stopped", command="", running=False)
    finally:
        os._exit(0)


def start_by_ha(vm_id):
    """HA says `started` before it tries. A start that fails has processes for a moment."""
    update_ha(ROOT, vm_id, state="started", running=False)
    set_running(ROOT, vm_id, True)
    wait_while_held("ha-start", vm_id)
    if injected_fault("ha-start", vm_id):
        set_running(ROOT, vm_id, False)
        update_ha(ROOT, vm_id, state="error")
    else:
        update_ha(ROOT, vm_id, running=True)


def ha_manager(arguments):
    log_call()
    if arguments[:2] == ["crm-command", "stop"]:
        service, timeout = arguments[2:]
        vm_id = service.removeprefix("ct:")
        fault = injected_fault("ha-stop", vm_id)
        if not fault or fault["works"]:
            request_from_ha(vm_id, "stopped", timeout)
        if fault:
            return end_with(fault)
    elif arguments[0] == "set" and arguments[2:] == ["--state", "started"]:
        request_from_ha(arguments[1].removeprefix("ct:"), "started")
    else:
        raise CommandError(f"not simulated: ha-manager {' '.join(arguments)}")
    return 0


# pct


class Container:
    """A container of this node, as pct sees it."""

    def __init__(self, vm_id, exit_status=2):
        self.vm_id = vm_id
        name = f"nodes/{this_node()}/lxc/{vm_id}.conf"
        self.path = f"{ROOT}/pve/{name}"
        text = read_file(self.path)
        if text is None:
            raise CommandError(f"Configuration file '{name}' does not exist", exit_status)
        self.sections = parse_config(text)

    @property
    def config(self):
        return self.sections[""]

    @property
    def running(self):
        return is_running(ROOT, self.vm_id)

    def save(self):
        write_file(self.path, format_config(self.sections))

    def check_lock(self, harmless=None):
        if self.config.get("lock") not in (None, harmless):
            raise CommandError(f"CT is locked ({self.config['lock']})")

    def run_task(self, command, lock):
        """Show a lock in the configuration while a task runs. The next `save` removes it."""
        self.check_lock()
        self.config["lock"] = lock
        self.save()
        wait_while_held(command, self.vm_id)
        del self.config["lock"]

    def snapshot(self, name):
        if not name or name not in self.sections:
            raise CommandError(f"snapshot '{name}' does not exist")
        return self.sections[name]


def without(settings, *keys):
    return {key: value for key, value in settings.items() if key not in keys}


def parameter_error(name, problem, usage):
    lines = ["400 Parameter verification failed.", f"{name}: {problem}", f"pct {usage} [OPTIONS]"]
    return CommandError("\n".join(lines), 2)


def get_option(property_string, name):
    """Return an option of a value such as `local-lvm:vm-104-disk-0,size=8G`, or None."""
    for part in property_string.split(","):
        if part.startswith(f"{name}="):
            return part.removeprefix(f"{name}=")
    return None


def set_option(property_string, name, value):
    old = get_option(property_string, name)
    if old is None:
        return f"{property_string},{name}={value}"
    return property_string.replace(f"{name}={old}", f"{name}={value}")


def format_description(text):
    return "".join("#" + line.replace(":", "%3A") + "\n" for line in text.splitlines())


def random_mac():
    return "BC:24:12:" + os.urandom(3).hex(":").upper()


def in_kib(size):
    size = size.removesuffix("iB")
    return int(float(size[:-1]) * 1024 ** "KMGT".index(size[-1]))


def pct_list(options):
    wait_while_held("list", "all")
    ids = sorted(key for key, place in list_guests(ROOT).items() if place == (this_node(), "lxc"))
    if ids:
        print(f"{'VMID':10} {'Status':10} {'Lock':12} {'Name':20}")
    for container in map(Container, ids):
        status = "running" if container.running else "stopped"
        lock, name = container.config.get("lock", ""), container.config.get("hostname", "")
        print(f"{container.vm_id:10} {status:10} {lock:12} {name:20}")


def pct_set(options, vm_id):
    for name, low, high in (("cores", 1, 8192), ("memory", 16, 1 << 40)):
        value = int(options.get(name, low))
        if not low <= value <= high:
            bound = f"minimum value of {low}" if value < low else f"maximum value of {high}"
            raise parameter_error(name, f"value must have a {bound}", "set <vmid>")
    container = Container(vm_id)
    container.check_lock()
    wait_while_held("set", vm_id)
    for name, value in options.items():
        if name.startswith("net") and not get_option(value, "hwaddr"):
            value = set_option(value, "hwaddr", random_mac())
        container.config[name] = value
    container.save()
    if "rootfs" not in container.config:  # as in a half-made clone
        raise CommandError("missing 'rootfs' configuration")


def pct_resize(options, vm_id, disk, size):
    container = Container(vm_id)
    container.check_lock()
    wait_while_held("resize", vm_id)
    if disk not in container.config:
        raise CommandError(f"disk '{disk}' does not exist")
    owner = container.config[disk].partition("-disk-")[0].rpartition("-")[2]
    if owner.isdecimal() and owner != vm_id:
        raise CommandError(
            f"can't resize mount point owned by another container ({owner}) at LXC.pm"
        )
    old_size = get_option(container.config[disk], "size")
    old = in_kib(old_size)
    new = old + in_kib(size[1:]) if size.startswith("+") else in_kib(size)
    # pct resize exits 0 even if its task fails.
    if new < old:
        raise CommandError("unable to shrink disk size", 0)
    if new == old:
        raise CommandError("disk is already at specified size", 0)
    power = max(power for power in range(4) if new % 1024**power == 0)
    new_size = f"{new // 1024**power}{'KMGT'[power]}"
    container.config[disk] = set_option(container.config[disk], "size", new_size)
    container.save()
    if "subvol-" not in container.config[disk]:  # ZFS has no file system to grow, and is silent
        volume = f"pve/vm-{vm_id}-disk-0"
        print(f"  Size of logical volume {volume} changed from {old_size}iB.")
        print(f"  Logical volume {volume} successfully resized.")
        print(f"The filesystem on /dev/{volume} is now {new // 4} (4k) blocks long.\n")


def pct_snapshot(options, vm_id, name):
    usage = "snapshot <vmid> <snapname>"
    if len(name) < 2 or not name[0].isalpha() or not name.replace("-", "_").isidentifier():
        problem = f"invalid format - invalid configuration ID '{name}'\n"
        raise parameter_error("snapname", problem, usage)
    if len(name) > 40:
        raise parameter_error("snapname", "value may only be 40 characters long", usage)
    if name in ("current", "vzdump"):
        raise CommandError(f"unable to use snapshot name '{name}' (reserved name)", 2)
    container = Container(vm_id, 255)
    if "template" in container.config:
        raise CommandError("you can't take a snapshot if it's a template")
    if name in container.sections:
        raise CommandError(f"snapshot name '{name}' already used")
    container.run_task("snapshot", lock="snapshot")
    container.sections[name] = {
        **container.config,
        "#": format_description(options.get("description", "")),
        "snaptime": str(int(time.time())),
    }
    container.config["parent"] = name
    container.save()
    print("  WARNING: You have not turned on protection against thin pools running out of space.")
    print(f'  Logical volume "snap_vm-{vm_id}-disk-0_{name}" created.')


def pct_delsnapshot(options, vm_id, name):
    container = Container(vm_id, 255)
    deleted = container.snapshot(name)
    container.run_task("delsnapshot", lock="snapshot-delete")
    del container.sections[name]
    for section in container.sections.values():
        if section.get("parent") == name:
            del section["parent"]
            if "parent" in deleted:
                section["parent"] = deleted["parent"]
    container.save()


def pct_rollback(options, vm_id, name):
    container = Container(vm_id, 255)
    snapshot = container.snapshot(name)
    if "snapstate" in snapshot:
        state = snapshot["snapstate"]
        raise CommandError(f"unable to rollback to incomplete snapshot (snapstate = {state})")
    container.check_lock()
    set_running(ROOT, vm_id, False)
    container.run_task("rollback", lock="rollback")
    notes = container.config.get("#", "")
    container.sections[""] = {**without(snapshot, "snaptime"), "#": notes, "parent": name}
    container.save()
    if options.get("start") == "1":
        pct_start({}, vm_id)


def pct_clone(options, vm_id, new_id):
    source = Container(vm_id, 255)
    source.check_lock()
    source.save()  # it locks the source before its checks, which sorts the file
    for key, value in source.config.items():
        if key.startswith("mp") and value.startswith("/"):
            raise CommandError(f"unable to clone mountpoint '{key}' (type bind)", 2)
    guests = list_guests(ROOT)
    if new_id in guests:
        node, kind = guests[new_id]
        guest = "CT" if kind == "lxc" else "VM"
        raise CommandError(f"{guest} {new_id} already exists on node '{node}'")
    if "template" in source.config and "storage" in options and options.get("full") != "1":
        raise CommandError("parameter 'storage' not allowed for linked clones", 2)
    if source.running and "snapname" not in options:
        raise CommandError("Full clone of a running container is only possible from a snapshot")

    config = source.snapshot(options["snapname"]) if "snapname" in options else source.config
    config = without(config, "snaptime", "parent", "template")
    if "description" in options:
        config["#"] = format_description(options["description"])
    config["hostname"] = options.get("hostname", config["hostname"])
    for name in config:
        if name == "rootfs" or name.startswith("mp"):
            storage, _, volume = config[name].replace(f"-{vm_id}-", f"-{new_id}-").partition(":")
            volume = volume.replace("base-", "vm-")  # only a template's volumes are named base-
            config[name] = f"{options.get('storage', storage)}:{volume}"
        if name.startswith("net"):
            config[name] = set_option(config[name], "hwaddr", random_mac())

    path = f"{ROOT}/pve/nodes/{this_node()}/lxc/{new_id}.conf"
    write_file(path, f"hostname: {config['hostname']}\nlock: create\n")
    write_vmlist(ROOT)
    if firewall := read_file(f"{ROOT}/pve/firewall/{vm_id}.fw"):
        write_file(f"{ROOT}/pve/firewall/{new_id}.fw", firewall)
    source.run_task("clone", lock="disk")
    source.save()
    print(f"creating a clone of container {vm_id} with ID {new_id}")
    if fault := injected_fault("clone-setup", vm_id):
        os.unlink(path)
        write_vmlist(ROOT)
        raise CommandError(fault["stderr"].strip())
    write_file(path, format_config({"": config}))


def pct_destroy(options, vm_id):
    container = Container(vm_id)
    if container.config.get("protection") == "1":
        raise CommandError(f"can't remove CT {vm_id} - protection mode enabled")
    if ha_service(vm_id):
        reason = "used in HA resources and purge parameter not set."
        raise CommandError(f"unable to remove CT {vm_id} - {reason}")
    container.check_lock()
    if container.running and options.get("force") != "1":
        raise CommandError(f"unable to destroy CT {vm_id} - container is running")
    if container.running:
        print(f"forced to stop CT {vm_id} before destroying!")
    set_running(ROOT, vm_id, False)
    container.run_task("destroy", lock="destroyed")
    os.unlink(container.path)
    update_pool(ROOT, None, removed=vm_id)
    write_vmlist(ROOT)


def pct_start(options, vm_id):
    container = Container(vm_id)
    if container.running:
        raise CommandError(f"CT {vm_id} already running")
    if ha_service(vm_id):
        print(f"Requesting HA start for CT {vm_id}")
        request_from_ha(vm_id, "started")
        return
    container.check_lock()
    if "template" in container.config:
        raise CommandError("you can't start a CT if it's a template")
    wait_while_held("start", vm_id)
    set_running(ROOT, vm_id, True)


def pct_stop(options, vm_id, command="stop"):
    container = Container(vm_id)
    if not container.running:
        raise CommandError(f"CT {vm_id} not running")
    if ha_service(vm_id):
        print(f"Requesting HA stop for CT {vm_id}")
        request_from_ha(vm_id, "stopped", options.get("timeout", "0"))
        return
    container.check_lock(harmless="mounted")
    wait_while_held(command, vm_id)
    set_running(ROOT, vm_id, False)


def pct_shutdown(options, vm_id):
    pct_stop(options, vm_id, command="shutdown")


def pct_reboot(options, vm_id):
    container = Container(vm_id)
    if not container.running:
        raise CommandError(f"VM {vm_id} not running")
    wait_while_held("reboot", vm_id)
    set_running(ROOT, vm_id, False)
    # Only LXC's pre-start hook checks the lock, and pct does not print the hook's error.
    if Container(vm_id).config.get("lock") not in (None, "mounted"):
        raise CommandError(f"startup for container '{vm_id}' failed")
    set_running(ROOT, vm_id, True)


def pct_config(options, vm_id):
    print(format_config({"": Container(vm_id).config}), end="")


def pct_unlock(options, vm_id):
    container = Container(vm_id)
    if not container.config.pop("lock", None):
        raise CommandError("no lock found trying to remove any lock")
    container.save()


PCT_COMMANDS = {
    "list": pct_list,
    "set": pct_set,
    "resize": pct_resize,
    "snapshot": pct_snapshot,
    "delsnapshot": pct_delsnapshot,
    "rollback": pct_rollback,
    "clone": pct_clone,
    "destroy": pct_destroy,
    "start": pct_start,
    "stop": pct_stop,
    "shutdown": pct_shutdown,
    "reboot": pct_reboot,
    # The daemon does not run these two, but its repair advice has them.
    "config": pct_config,
    "unlock": pct_unlock,
}
# The simulated options. Before you add one, check that the real pct has it.
PCT_OPTIONS = {
    "set": ["cores", "memory", "swap", "net0", "onboot", "lock", "protection"],
    "snapshot": ["description"],
    "rollback": ["start"],
    "clone": ["hostname", "description", "storage", "full", "snapname"],
    "destroy": ["force"],
    "shutdown": ["timeout", "forceStop"],
    "reboot": ["timeout"],
}


def parse_arguments(arguments):
    """Return (positional arguments, options). `-a 1`, `--a 1` and `--a=1` are the same."""
    positional, options = [], {}
    remaining = iter(arguments)
    for argument in remaining:
        if argument.startswith("-"):
            name, _, value = argument.lstrip("-").partition("=")
            options[name] = value or next(remaining, "1")
        else:
            positional.append(argument)
    return positional, options


def pct(arguments):
    command = arguments[0]
    positional, options = parse_arguments(arguments[1:])
    target = positional[0] if positional else "all"
    fault = injected_fault(command, target)
    log_call()
    print(read_file(f"{ROOT}/state/noise", ""), end="", file=sys.stderr, flush=True)
    if not os.path.exists(f"{ROOT}/pve/.members"):
        raise CommandError("Unable to load access control list: Connection refused")
    if command not in PCT_COMMANDS:
        raise CommandError(f"ERROR: unknown command 'pct {command}'")
    for name in options:
        if name not in PCT_OPTIONS.get(command, []):
            usage = f"pct {command} <vmid> [OPTIONS]"
            raise CommandError(f"Unknown option: {name}\n400 unable to parse option\n{usage}")
    if not fault:
        PCT_COMMANDS[command](options, *positional)
        return 0

    if fault["works"]:
        PCT_COMMANDS[command](options, *positional)
    else:
        wait_while_held(command, target)
    if fault["running"] is not None:
        set_running(ROOT, target, fault["running"])
    if fault["lock"]:
        container = Container(target)
        container.config["lock"] = fault["lock"]
        container.save()
    return end_with(fault)


def end_with(fault):
    print(fault["stdout"], end="", flush=True)
    print(fault["stderr"], end="", file=sys.stderr, flush=True)
    if fault["exit_status"] < 0:
        os.kill(os.getpid(), -fault["exit_status"])
    return fault["exit_status"]


# pveum, pvesm, lvcreate, zfs, df, du, ls and dmesg


def pveum(arguments):
    """Add an id to a resource pool, or remove it. The id need not have a guest."""
    log_call()
    positional, options = parse_arguments(arguments)
    if positional[:-1] != ["pool", "modify"] or options.keys() - {"delete"} != {"vms"}:
        raise CommandError(f"not simulated: pveum {' '.join(arguments)}")
    name, vm_id = positional[-1], options["vms"]
    wait_while_held("pveum", vm_id)
    if fault := injected_fault("pveum", vm_id):
        return end_with(fault)
    pools = read_record(f"{ROOT}/state/pools")
    owner = next((pool for pool, ids in pools.items() if vm_id in ids), None)
    failed = "update pools failed:"
    if name not in pools:
        raise CommandError(f"{failed} pool '{name}' does not exist")
    if options.get("delete") == "1":
        if owner != name:
            raise CommandError(f"{failed} VM {vm_id} is not a pool member")
        update_pool(ROOT, None, removed=vm_id)
    elif owner == name:
        raise CommandError(f"{failed} VM {vm_id} is already a pool member")
    elif owner:
        reason = f"belongs already to pool '{owner}' and 'allow-move' is not set"
        raise CommandError(f"{failed} VM {vm_id} {reason}")
    else:
        update_pool(ROOT, name, added=[vm_id])
    return 0


def pvesm(arguments):
    """List a guest's volumes on a storage of this node; see `Host.add_volume`."""
    log_call()
    if len(arguments) != 4 or arguments[0] != "list" or arguments[2] != "--vmid":
        raise CommandError(f"not simulated: pvesm {' '.join(arguments)}", 255)
    wait_while_held("pvesm", this_node())
    if fault := injected_fault("pvesm", this_node()):
        return end_with(fault)
    _, storage, _, vm_id = arguments
    print(f"{'Volid':32} Format  Type            Size VMID")
    for volume, owner in read_record(f"{ROOT}/state/volumes.{this_node()}").items():
        if volume.startswith(f"{storage}:") and str(owner) == vm_id:
            print(f"{volume:32} raw     rootdir   8589934592 {owner}")
    return 0


def lvcreate(arguments):
    """Create a thin volume from its snapshot, as repair advice does; see `Host.fill_volume`."""
    log_call()
    if len(arguments) != 5 or arguments[:2] != ["-kn", "-n"] or arguments[3] != "-s":
        raise CommandError(f"not simulated: lvcreate {' '.join(arguments)}", 3)
    if fault := injected_fault("lvcreate", "all"):
        return end_with(fault)
    volume, (group, snapshot) = arguments[2], arguments[4].split("/")
    prefix = f"{ROOT}/state/pool.{this_node()}.{group}."
    if os.path.exists(prefix + volume):
        raise CommandError(f'  Logical Volume "{volume}" already exists', 5)
    if not os.path.exists(prefix + snapshot):
        raise CommandError(f"  Snapshot origin LV {snapshot} not found", 5)
    write_file(prefix + volume, read_file(prefix + snapshot))
    return 0


def zfs(arguments):
    """Print a size of a dataset; see `Host.fill_dataset` and `Host.set_available`."""
    log_call()
    *command, name, dataset = arguments
    if command != ["get", "-Hp", "-o", "value"]:
        raise CommandError(f"not simulated: zfs {' '.join(arguments)}", 2)
    sizes = read_record(f"{ROOT}/state/dataset.{this_node()}.{dataset.replace('/', '.')}")
    if not sizes:
        raise CommandError(f"cannot open '{dataset}': dataset does not exist", 1)
    print(sizes[name])
    return 0


def df(arguments):
    """Print the figures of the file system at a storage's path; see `Host.set_available`."""
    log_call()
    *options, path = arguments
    if options != ["-B1", "--output=size,avail,target"]:
        raise CommandError(f"not simulated: df {' '.join(arguments)}", 1)
    wait_while_held("df", os.path.basename(path))
    sizes = read_record(f"{ROOT}/state/path.{this_node()}.{path.replace('/', '.')}")
    if not sizes:
        raise CommandError(f"df: {path}: No such file or directory", 1)
    print(f"{'1B-blocks':>13} {'Avail':>12} Mounted on")
    print(f"{sizes['size']:>13} {sizes['available']:>12} {sizes['mount_point'] or path}")
    return 0


def du(arguments):
    """Print the bytes that an image or a directory takes; see `Host.fill_image`."""
    log_call()
    *options, path = arguments
    if options != ["-sB1"]:
        raise CommandError(f"not simulated: du {' '.join(arguments)}", 1)
    sizes = read_record(f"{ROOT}/state/images.{this_node()}")
    if path not in sizes:
        raise CommandError(f"du: cannot access '{path}': No such file or directory", 1)
    print(f"{sizes[path]}\t{path}")
    return 0


def ls(arguments):
    """List a directory of another node, which is beside this node's, with the suffix .NODE."""
    log_call()
    (path,) = arguments
    wait_while_held("ls", this_node())
    if fault := injected_fault("ls", this_node()):
        return end_with(fault)
    if not os.path.isdir(f"{path}.{this_node()}"):
        raise CommandError(f"ls: cannot access '{path}': No such file or directory", 2)
    for name in sorted(os.listdir(f"{path}.{this_node()}")):
        print(name)
    return 0


def dmesg(arguments):
    """Print the node's kernel log; see `Host.log_in_kernel`."""
    log_call()
    if arguments != ["--force-prefix"]:
        raise CommandError(f"not simulated: dmesg {' '.join(arguments)}", 1)
    wait_while_held("dmesg", "all")
    if fault := injected_fault("dmesg", "all"):
        return end_with(fault)
    print(read_file(f"{ROOT}/state/kernel.{this_node()}"), end="")
    return 0


# lvs and ssh

# The beginning of both scripts, which logs the call like `log_call`. cat appends it in one write.
LOG_CALL = rf"""#!/bin/sh
root=${{0%/bin/*}}
node=$SIMULATED_NODE
[ "$node" ] || read -r node <"$root/nodename"
printf '%s\0' "$node" "$(umask)" "PATH=$PATH
LC_ALL=$LC_ALL" "${{0##*/}}" "$@" '{END_OF_CALL}' >"$root/spare/call.$$"
cat "$root/spare/call.$$" >>"$root/calls"
"""

# Print the requested columns of a thin pool or volume, with sizes in bytes.
LVS = r"""
[ ! -e "$root/faults/lvs.all" ] || exec "$root/lib/lvs"
[ $# != 1 ] || set -- --noheadings --nosuffix --units=b -o lv_attr "$1"  # from repair advice
[ "$# $1 $2 $3 $4" = "6 --noheadings --nosuffix --units=b -o" ] ||
    { echo "not simulated: lvs $*" >&2; exit 3; }
pool=$root/state/pool.$node.${6%/*}.${6#*/}
[ -e "$pool" ] || { echo "  Failed to find logical volume \"$6\"" >&2; exit 5; }
IFS=,
for column in $5; do
    while IFS=" " read -r name value; do
        [ "$name" != "$column" ] || printf '  %s' "$value"
    done <"$pool"
done
echo
"""

# Run a command line on this machine, in the role of another node. Nothing of the caller's
# environment reaches the node, and root may have another umask there.
SSH = r"""
while [ "$2" != -- ]; do shift; done
read -r node <"$root/addresses/${1#root@}" || exit 255
shift 2
[ ! -e "$root/state/bashrc" ] || . "$root/state/bashrc"
umask 077
set -- env -i "PATH=$root/bin" "SIMULATED_NODE=$node" "TMPDIR=$root/tmp" sh -c "$*"
if [ -e "$root/faults/ssh.$node" ] || [ -e "$root/holds/ssh.$node" ]; then
    exec "$root/lib/ssh" "$node" "$@"
fi
exec "$@"
"""
SHELL_SCRIPTS = {"lvs": LOG_CALL + LVS, "ssh": LOG_CALL + SSH}


def lvs(arguments):
    return end_with(injected_fault("lvs", "all"))


def ssh(arguments):
    """Hold a connection or let it fail. The arguments are a node and the command to run there."""
    node, *command, line = arguments
    fault = injected_fault("ssh", node)
    wait_while_held("ssh", node)
    # A fault that `works` is a connection that breaks while pct runs. Reads are not affected.
    if not fault or (fault["works"] and "pct" not in line.split()):
        os.execvp(command[0], [*command, line])
    if fault["works"] and not os.fork():
        os.setsid()
        os.execvp(command[0], [*command, f"({line}) >/dev/null 2>&1"])
    return end_with(fault)


COMMANDS = {
    "pct": pct,
    "ha-manager": ha_manager,
    "pveum": pveum,
    "pvesm": pvesm,
    "lvs": lvs,
    "lvcreate": lvcreate,
    "zfs": zfs,
    "df": df,
    "du": du,
    "ls": ls,
    "dmesg": dmesg,
    "ssh": ssh,
}


def main():
    # Every command and its children share this lock, so that the host can wait for all of them.
    alive = os.open(f"{ROOT}/locks/alive", os.O_RDONLY)
    os.set_inheritable(alive, True)
    fcntl.flock(alive, fcntl.LOCK_SH)
    try:
        exit_status = COMMANDS[os.path.basename(sys.argv[0])](sys.argv[1:])
    except CommandError as error:
        sys.stdout.flush()
        print(error, file=sys.stderr)
        exit_status = error.exit_status
    sys.stdout.flush()
    os._exit(exit_status)  # skips the interpreter's shutdown, to save time
