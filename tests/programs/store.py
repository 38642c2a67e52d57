"""A key-value server on SQLite or LMDB: store.py delete|wal|lmdb DIRECTORY PORT.

Requests are the lines "put KEY VALUE", "get KEY", "count" and "check". A put is acknowledged once it is durable.
"""

import socketserver
import sys


class Sqlite:
    def __init__(self, directory, mode):
        import sqlite3

        self.db = sqlite3.connect(f"{directory}/store.db", isolation_level=None)
        assert self.one(f"pragma journal_mode = {mode}") == mode
        # FULL doesn't sync the deletion of a rollback journal, which is the commit.
        self.db.execute("pragma synchronous = extra")
        # With a small cache, reads come from the file.
        self.db.execute("pragma cache_size = 8")
        self.db.execute("create table if not exists store (key integer primary key, value text)")

    def one(self, statement, *values):
        rows = self.db.execute(statement, values).fetchall()
        return rows[0][0] if rows else ""

    def put(self, key, value):
        self.db.execute("replace into store values (?, ?)", (key, value))
        return "ok"

    def get(self, key):
        return self.one("select value from store where key = ?", key)

    def count(self):
        return self.one("select count(*) from store")

    def check(self):
        return self.one("pragma integrity_check")


class Lmdb:
    """Writes through a shared mapping, which changes no time stamp while a page stays dirty."""

    def __init__(self, directory):
        import lmdb

        self.db = lmdb.open(directory, map_size=256 << 20, writemap=True)

    def put(self, key, value):
        with self.db.begin(write=True) as transaction:
            transaction.put(key.encode(), value.encode())
        return "ok"

    def get(self, key):
        with self.db.begin() as transaction:
            return transaction.get(key.encode(), b"").decode()

    def count(self):
        return self.db.stat()["entries"]

    def check(self):
        with self.db.begin() as transaction:
            return "ok" if sum(1 for _ in transaction.cursor()) == self.count() else "entries are unreachable"


class Handler(socketserver.StreamRequestHandler):
    def handle(self):
        for line in self.rfile:
            verb, *words = line.decode().split()
            self.wfile.write(f"{getattr(store, verb)(*words)}\n".encode())


kind, directory, port = sys.argv[1:]
store = Lmdb(directory) if kind == "lmdb" else Sqlite(directory, kind)
socketserver.TCPServer(("", int(port)), Handler).serve_forever()
