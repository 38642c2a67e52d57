"""Stores numbers in a file, behind a proxy."""

from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path


class Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"

    def do_POST(self):
        number = self.path.partition("?")[2]
        with open("numbers", "a") as numbers:
            print(number, file=numbers)
        self.respond(number.encode())

    def do_GET(self):
        self.respond(Path("numbers").read_bytes())

    def respond(self, body):
        self.send_response(200)
        self.send_header("Content-Length", len(body))
        self.end_headers()
        self.wfile.write(body)


if __name__ == "__main__":
    ThreadingHTTPServer(("127.0.0.1", 8000), Handler).serve_forever()
