"""Writes to the current directory in several ways until the file STOP exists, and then checks every accepted byte.

    kept_writes.py STOP KIND...

A write may fail with ENOSPC. Any other error, also of fsync, ends the program with status 1.
"""

import contextlib
import errno
import itertools
import os
import sys
import time
from concurrent.futures import ThreadPoolExecutor

accepted = {}
refusals = []


def content(path, length):
    return (path.encode().ljust(64) * (length // 64 + 1))[:length]


@contextlib.contextmanager
def may_be_full():
    try:
        yield
    except OSError as error:
        if error.errno != errno.ENOSPC:
            raise
        refusals.append(None)
        time.sleep(0.01)


def append(path, length, *, syncs=False):
    with may_be_full(), open(path, "ab", buffering=0) as file:
        written = file.write(content(path, length))
        accepted[path] = accepted.get(path, 0) + written
    if syncs and path in accepted:
        with open(path, "rb") as file:
            os.fsync(file)


def uploads(number):
    """Small files in new directories, beside a log that is synced."""
    with may_be_full():
        os.makedirs(f"uploads{number // 20}", exist_ok=True)
        append(f"uploads{number // 20}/{number}", 100_032)
    append("log", 4096, syncs=True)
    time.sleep(0.01)


def stream(number):
    """Large files, of which the old ones are deleted."""
    append(f"stream{number // 100}", 1 << 20)
    if accepted.pop(old := f"stream{number // 100 - 4}", None) is not None:
        os.remove(old)
    time.sleep(0.005)


def writeback(_):
    """What the kernel does every few seconds."""
    os.system("sync -f .")
    time.sleep(0.3)


def repeat(step):
    for number in itertools.takewhile(lambda _: not os.path.exists(sys.argv[1]), itertools.count()):
        step(number)


def is_intact(path):
    with open(path, "rb") as file:
        os.fsync(file)
        os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)
        return file.read() == content(path, accepted[path])


print("ready", flush=True)
with ThreadPoolExecutor() as pool:
    list(pool.map(repeat, [globals()[kind] for kind in sys.argv[2:]]))
damaged = [path for path in accepted if not is_intact(path)]
print(f"{len(accepted)} files, {len(refusals)} refusals, damaged: {damaged}")
sys.exit(bool(damaged) or not accepted or not refusals)
