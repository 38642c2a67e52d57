"""The TLS servers from Python's documentation: https.py DIRECTORY PORT. DIRECTORY has the certificate and the served files.

PORT is http.server with a wrapped listener, and PORT + 1 is the accept loop from the ssl module's documentation. A
client from the same documentation sends one request to PORT. PORT + 2 reports, once, the error from reading the listener.
"""
import errno
import http.server
import os
import select
import socket
import ssl
import sys
import threading

directory, port = sys.argv[1], int(sys.argv[2])
os.chdir(directory)
context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
context.load_cert_chain("cert.pem", "key.pem")

server = http.server.ThreadingHTTPServer(("0.0.0.0", port), http.server.SimpleHTTPRequestHandler)
server.socket = context.wrap_socket(server.socket, server_side=True)
threading.Thread(target=server.serve_forever, daemon=True).start()

client = ssl.create_default_context(cafile="cert.pem")
with client.wrap_socket(socket.socket(socket.AF_INET), server_hostname="localhost") as connection:
    connection.connect(("127.0.0.1", port))
    connection.sendall(b"HEAD / HTTP/1.0\r\n\r\n")
    print("the client got", connection.recv(100).split(b"\r\n")[0].decode(), flush=True)



def say_what_a_read_says():
    select.select([idle], [], [])
    try:
        idle.recv(1)
    except OSError as error:
        idle.accept()[0].sendall(errno.errorcode[error.errno].encode())


idle = socket.create_server(("0.0.0.0", port + 2))
threading.Thread(target=say_what_a_read_says, daemon=True).start()
print("ready", flush=True)

with socket.socket(socket.AF_INET, socket.SOCK_STREAM, 0) as listener:
    listener.bind(("0.0.0.0", port + 1))
    listener.listen(5)
    with context.wrap_socket(listener, server_side=True) as secure:
        while True:
            try:
                connection, _ = secure.accept()
                with connection:
                    connection.sendall(connection.recv(100))
            except OSError as error:
                print("a client failed:", error, flush=True)
