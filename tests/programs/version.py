"""An HTTP server that responds with its version: `version.py VERSION [FAULT]`."""

import http.server
import os
import sys
import time

version, fault = sys.argv[1], sys.argv[2:]


class Handler(http.server.BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"

    def do_GET(self):
        body = (version + os.environ.get("SUFFIX", "")).encode()
        status = b"500 Sick" if fault == ["sick"] else b"200 OK"
        connection = b"close" if self.close_connection else b"keep-alive"
        head = b"HTTP/1.1 %s\r\nConnection: %s\r\nContent-Length: %d\r\n\r\n" % (status, connection, len(body))
        self.wfile.write(head + body)


if fault == ["daemon"]:
    if os.fork():
        os._exit(0)
    os.setsid()
server = http.server.ThreadingHTTPServer(("", 80), Handler)
if fault == ["crash"]:
    sys.exit("bad configuration")
if fault == ["deaf"]:
    time.sleep(1000)
server.serve_forever()
