"""Keeps changing two directories in step: pairs.py FIRST SECOND. With a third argument, checks them and prints the step.

Step N writes to both, renames and replaces files, and is then appended to SECOND/done. So any state that isn't that of one
moment fails the check.
"""
import os, sys, time

FILES = 20
first, second = sys.argv[1:3]


def content(step: int) -> bytes:
    return str(step).encode().ljust(20) * 500


def numbers(directory: str) -> list[int]:
    return sorted(int(name) for name in os.listdir(directory) if name.isdigit())


def advance(step: int) -> None:
    with open(f"{first}/new", "wb") as file:
        file.write(content(step))
    os.rename(f"{first}/new", f"{first}/{step}")
    if os.path.exists(f"{first}/{step - FILES}"):
        os.remove(f"{first}/{step - FILES}")
    os.rename(f"{second}/{step - 1}", f"{second}/{step}")
    with open(f"{second}/done", "a") as file:
        print(step, time.time(), file=file)


if len(sys.argv) > 3:
    lines = [line.split() for line in open(f"{second}/done")]
    step = len(lines)
    assert [int(line[0]) for line in lines] == list(range(1, step + 1))
    (renamed,), kept = numbers(second), numbers(first)
    assert step <= renamed <= kept[-1] <= step + 1, (step, renamed, kept)
    assert kept == list(range(kept[0], kept[-1] + 1)) and min(step, FILES) <= len(kept) <= FILES + 1, kept
    assert all(open(f"{first}/{number}", "rb").read() == content(number) for number in kept)
    assert open(f"{second}/{renamed}/file", "rb").read() == content(0)
    assert set(os.listdir(first) + os.listdir(second)) <= {*map(str, kept), str(renamed), "new", "done"}
    print(*lines[-1])
else:
    os.mkdir(f"{second}/0")
    with open(f"{second}/0/file", "wb") as file:
        file.write(content(0))
    for step in range(1, 1 << 60):
        advance(step)
        time.sleep(0.005)
