"""Seeded file operations in several directories, whose results must not depend on migrations.

It is imported by a job, and by the same run without migd. `prepare` makes the files that exist before the job.
"""

import os
import random
import shutil
import stat
import zlib

NAMES = ["a", "b.log", "c", "d"]
OLD_TIME_NS = 1_600_000_000_123_456_789


def prepare(project, others):
    for name in ["a/a", "a/c", "b.log", "d/d/a", "untouched"]:
        path = os.path.join(project, name)
        os.makedirs(os.path.dirname(path), exist_ok=True)
        with open(path, "w") as file:
            file.write(f"old {name}")
        os.utime(path, ns=(OLD_TIME_NS, OLD_TIME_NS))
    for directory in others:
        os.makedirs(directory, exist_ok=True)


class Run:
    def __init__(self, seed, roots):
        self.random, self.roots, self.held, self.trace = random.Random(seed), roots, [], []

    def path(self, root=None):
        names = self.random.choices(NAMES, k=self.random.choice([1, 1, 2, 2, 3]))
        return os.path.join(root or self.random.choice(self.roots), *names)

    def pair(self):
        root = self.random.choice(self.roots)
        return self.path(root), self.path(root)

    def data(self):
        return self.random.randbytes(self.random.choice([0, 10, 5000, 300_000]))

    def open(self, flags):
        return os.open(self.path(), flags | os.O_NOFOLLOW | os.O_NONBLOCK, 0o644)

    def write(self):
        flags = self.random.choice([os.O_TRUNC, os.O_APPEND, 0])
        with open(self.open(os.O_WRONLY | os.O_CREAT | flags), "wb") as file:
            file.write(self.data())

    def read(self):
        with open(self.open(os.O_RDONLY), "rb") as file:
            return zlib.crc32(file.read())

    def hold(self):
        self.held.append(self.open(os.O_RDWR | os.O_CREAT))
        if len(self.held) > 3:
            os.close(self.held.pop(0))

    def write_held(self):
        return self.held and os.write(self.random.choice(self.held), self.data())

    def truncate(self):
        os.truncate(self.path(), self.random.randrange(9000))

    def chmod(self):
        os.chmod(self.path(), self.random.choice([0o700, 0o750, 0o755]))

    def mkdir(self):
        os.mkdir(self.path())

    def symlink(self):
        os.symlink(f"nowhere/{self.random.randrange(99)}", self.path())

    def link(self):
        os.link(*self.pair(), follow_symlinks=False)

    def rename(self):
        os.rename(*self.pair())

    def unlink(self):
        os.unlink(self.path())

    def remove_tree(self):
        shutil.rmtree(self.path())

    def steps(self, count):
        operations = [self.write, self.mkdir] * 3 + [self.rename, self.write_held] * 2
        operations += [self.read, self.hold, self.truncate, self.chmod, self.symlink, self.link, self.unlink]
        for operation in self.random.choices([*operations, self.remove_tree], k=count):
            try:
                self.trace.append(f"{operation.__name__} {operation()}")
            except OSError as error:
                self.trace.append(f"{operation.__name__} errno {error.errno}")

    def result(self):
        """The trace and the trees, one line for each step and entry."""
        lines = list(self.trace)
        for index, root in enumerate(self.roots):
            for directory, directories, files in os.walk(root):
                directories.sort()
                paths = [os.path.join(directory, name) for name in sorted(directories + files)]
                lines += [f"{index}/{os.path.relpath(path, root)} {describe(path)}" for path in paths]
        return "\n".join(lines)


def describe(path):
    status = os.lstat(path)
    if stat.S_ISLNK(status.st_mode):
        return os.readlink(path), status.st_nlink
    if stat.S_ISDIR(status.st_mode):
        return oct(status.st_mode)
    with open(path, "rb") as file:
        return oct(status.st_mode), status.st_nlink, status.st_size, zlib.crc32(file.read())
