"""Run the daemon with some constants changed or some functions broken.

Usage: patched_daemon.py DIRECTORY PATCHES [OPTION ...]

DIRECTORY contains the module or its bytecode.
PATCHES is a JSON object such as {"constants": {"MAX_QUEUE": 3}, "broken": {"dispatch": "raise"}}.
A name that the module does not have is an error, so a renamed limit cannot disable a test.
"""

import functools
import importlib
import json
import sys
import threading


def raise_error(*args, **kwargs):
    raise ZeroDivisionError("injected by a test")


def hang(*args, **kwargs):
    threading.Event().wait()


def main():
    sys.path.append(sys.argv.pop(1))
    module = importlib.import_module("lxc_autoscale_api")
    patches = json.loads(sys.argv.pop(1))
    for name, value in patches["constants"].items():
        if not name.isupper() or not hasattr(module, name):
            return f"cannot patch {name}: the module has no such constant"
        setattr(module, name, value)
    for name, behaviour in patches["broken"].items():
        if not callable(getattr(module, name, None)):
            return f"cannot patch {name}: the module has no such function"
        setattr(module, name, {"raise": raise_error, "hang": hang}[behaviour])
    # By default, http.server takes half a second to notice a stop.
    module.Server.serve_forever = functools.partialmethod(module.Server.serve_forever, 0.02)
    sys.argv[0] = module.__file__
    return module.main()


if __name__ == "__main__":
    sys.exit(main())
