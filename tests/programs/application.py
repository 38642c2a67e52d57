"""A web application on PostgreSQL: `application.py DATABASE_HOST PORT`. GET /N adds a row for client N, and returns their number.

Each request resolves the host's name, connects and inserts, and then counts over a connection that is always open.
"""
import http.server
import socket
import struct
import sys
import threading
import time


class Database:
    def __init__(self):
        with socket.create_connection((sys.argv[1], 5432)) as connection:
            self.stream = connection.makefile("rwb")
        self.exchange(b"", struct.pack("!I", 3 << 16) + b"user\0postgres\0\0")

    def query(self, text):
        return self.exchange(b"Q", text.encode() + b"\0")

    def exchange(self, kind, body):
        """Sends a message, and returns the only column of the last row in the response."""
        self.stream.write(kind + struct.pack("!I", len(body) + 4) + body)
        self.stream.flush()
        value = None
        while kind != b"Z":
            kind, length = struct.unpack("!cI", self.stream.read(5))
            body = self.stream.read(length - 4)
            if kind == b"E":
                raise OSError(body)
            if kind == b"D":
                value = body[6:]
        return value


class Handler(http.server.BaseHTTPRequestHandler):
    def do_GET(self):
        client = int(self.path[1:])
        Database().query(f"INSERT INTO visits VALUES ({client})")
        with lock:
            count = shared.query(f"SELECT count(*) FROM visits WHERE client = {client}")
        self.send_response(200)
        self.send_header("Content-Length", str(len(count)))
        self.end_headers()
        self.wfile.write(count)

    def log_request(self, *_):
        pass


lock, shared = threading.Lock(), None
while not shared:
    try:
        shared = Database()
    except OSError:
        time.sleep(0.1)
shared.query("CREATE TABLE visits (client integer)")
http.server.ThreadingHTTPServer.address_family = socket.AF_INET6
server = http.server.ThreadingHTTPServer(("::", int(sys.argv[2])), Handler)
print("ready", flush=True)
server.serve_forever()
