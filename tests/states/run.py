"""Runs one state program: `run.py MODULE.STATE DIRECTORY`, or lists all: `run.py --list`.

A state is a generator. What it does before its `yield` brings the process into the state and prints what it sees; then it waits for its cue,
the file `cue` in the directory, and looks again. While it waits nothing of this file is open, and nothing but a sleep goes on.
"""

import importlib
import os
import sys
import time
import traceback

MODULES = ["processes", "sessions", "signals", "timers", "files", "deleted", "descriptors", "unix", "ipc", "memory", "calls", "network",
           "namespaces", "terminals", "options", "exited"]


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
        # Without line numbers, which say nothing about the state.
        print("".join(traceback.format_exception_only(error)), end="")
    sys.stdout.flush()
    mark(done)
    # Threads that wait for ever must not keep it.
    os._exit(0)


def mark(path):
    os.close(os.open(path, os.O_CREAT | os.O_WRONLY, 0o666))


if __name__ == "__main__":
    main()
