"""Runs one state program: `run.py MODULE.STATE DIRECTORY`, or lists all: `run.py --list`.

A state is a generator. The code before its `yield` sets up the state and prints what it observes. The runner then waits
for the file `cue` in DIRECTORY, and the code after the `yield` checks the state again. While it waits, the runner only
sleeps and has no files open.
"""

import importlib
import os
import sys
import time
import traceback

MODULES = ["processes", "sessions", "signals", "timers", "files", "deleted", "descriptors", "unix", "ipc", "memory", "calls", "network",
           "namespaces", "terminals", "options", "exited", "accounts"]


def states(name):
    module = importlib.import_module(name)
    return {name: value for name, value in vars(module).items() if getattr(value, "is_state", False)}


def main():
    if sys.argv[1] == "--list":
        for module in MODULES:
            for name in states(module):
                print(f"{module}.{name}")
        return
    name, directory = sys.argv[1:]
    module, name = name.split(".")
    me = os.getpid()
    done = os.path.join(directory, "done")
    os.chdir(directory)
    os.mkdir("files")
    os.chdir("files")
    try:
        steps = states(module)[name]()
        next(steps)
        sys.stdout.flush()
        mark(os.path.join(directory, "ready"))
        while not os.path.exists(os.path.join(directory, "cue")):
            time.sleep(0.02)
        print("--")
        next(steps, None)
    except BaseException as error:
        if os.getpid() != me:
            os._exit(99)
        # Omit the traceback, whose line numbers say nothing about the state.
        print("".join(traceback.format_exception_only(error)), end="")
    sys.stdout.flush()
    mark(done)
    # Exit without joining threads, which may be blocked forever.
    os._exit(0)


def mark(path):
    os.close(os.open(path, os.O_CREAT | os.O_WRONLY, 0o666))


if __name__ == "__main__":
    main()
