"""Run the daemon with some constants changed or some functions broken.

Usage: patched_daemon.py PATCHES [OPTION ...]

PATCHES is a JSON object such as {"constants": {"MAX_QUEUE": 3}, "broken": {"dispatch": "raise"}}.
A name that the module does not have is an error, so a renamed limit cannot disable a test.
"""

import json
import sys
import threading
from pathlib import Path

sys.path.append(str(Path(__file__).resolve().parent.parent))

import lxc_autoscale_api as module


def raise_error(*args, **kwargs):
    raise ZeroDivisionError("injected by a test")


def hang(*args, **kwargs):
    threading.Event().wait()


def run(patches, options):
    for name, value in patches["constants"].items():
        if not name.isupper() or not hasattr(module, name):
            return f"cannot patch {name}: the module has no such constant"
        setattr(module, name, value)
    for name, behaviour in patches["broken"].items():
        if not callable(getattr(module, name, None)):
            return f"cannot patch {name}: the module has no such function"
        setattr(module, name, {"raise": raise_error, "hang": hang}[behaviour])
    sys.argv = [module.__file__, *options]
    return module.main()


if __name__ == "__main__":
    sys.exit(run(json.loads(sys.argv[1]), sys.argv[2:]))
