"""Run the daemon with some limits changed or some functions broken; see fork_server.py."""

import sys
import threading
import time
from pathlib import Path

sys.path.append(str(Path(__file__).resolve().parent.parent))

import lxc_autoscale_api as module


def raise_error(*args, **kwargs):
    raise ZeroDivisionError("injected by a test")


def hang(*args, **kwargs):
    threading.Event().wait()


def delayed(function):
    def call(*args, **kwargs):
        time.sleep(1)
        return function(*args, **kwargs)

    return call


def run(patches, options):
    """Run the module with command-line options, and return the argument for `sys.exit`.

    `patches` is like {"constants": {"MAX_QUEUE": 3}, "broken": {"dispatch": "raise"}}. A name that
    the module does not have is an error, so a renamed limit cannot disable a test.
    """
    for name, value in patches["constants"].items():
        if not name.isupper() or not hasattr(module, name):
            return f"cannot patch {name}: the module has no such constant"
        setattr(module, name, value)
    for name, behaviour in patches["broken"].items():
        if not callable(getattr(module, name, None)):
            return f"cannot patch {name}: the module has no such function"
        behaviours = {"raise": raise_error, "hang": hang, "delay": delayed(getattr(module, name))}
        setattr(module, name, behaviours[behaviour])
    sys.argv = [module.__file__, *options]
    return module.main()
