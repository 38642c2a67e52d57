"""One thread of a child process is confined by Landlock. It exits when the file named by the first argument exists."""

import ctypes
import os
import sys
import threading
import time

libc = ctypes.CDLL(None)


def confined():
    # landlock_create_ruleset for LANDLOCK_ACCESS_FS_READ_FILE, PR_SET_NO_NEW_PRIVS, landlock_restrict_self
    rules = libc.syscall(444, ctypes.byref(ctypes.c_uint64(4)), 8, 0)
    if rules < 0:
        return print("ready, on a kernel without Landlock")
    assert libc.prctl(38, 1, 0, 0, 0) == 0 and libc.syscall(446, rules, 0) == 0
    os.close(rules)
    print("ready")
    while not os.path.exists(sys.argv[1]):
        time.sleep(0.02)


if os.fork() == 0:
    threading.Thread(target=confined).start()
    sys.exit()
os.wait()
# Probing a thread for Landlock rules must not add any: they would forbid this.
os.execvp("sh", ["sh", "-c", "echo free; exec sleep 1000"])
