"""Stores numbers in a file. A request for /load imports further extension modules."""

import importlib
import sys
from http.server import ThreadingHTTPServer
from pathlib import Path

from origin import Handler

MODULES = sorted(Path(next(path for path in sys.path if path.endswith("lib-dynload"))).glob("*.so"))


def load(count):
    # These would print deprecation warnings.
    names = [name for path in MODULES if (name := path.name.partition(".")[0]) not in {*sys.modules, "audioop", "nis", "ossaudiodev"}]
    assert len(names) >= count, "no modules are left"
    return [importlib.import_module(name).__name__ for name in names[:: len(names) // count][:count]]


class Loader(Handler):
    def do_GET(self):
        if self.path == "/load":
            self.respond(" ".join(load(2)).encode())
        else:
            super().do_GET()


load(15)
Path("numbers").touch()
ThreadingHTTPServer(("", 80), Loader).serve_forever()
