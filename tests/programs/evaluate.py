"""Runs the Python that a client sends, a JSON string per line, and responds with the text of its last expression or of its error."""
import ast
import json
import socket

names = {}
exec("import ctypes, fcntl, mmap, os, socket, sqlite3, syslog", names)


def evaluate(source):
    *statements, last = ast.parse(source).body
    exec(compile(ast.Module(statements, []), "test", "exec"), names)
    if isinstance(last, ast.Expr):
        return eval(compile(ast.Expression(last.value), "test", "eval"), names)
    exec(compile(ast.Module([last], []), "test", "exec"), names)


listener = socket.create_server(("", 7200))
while True:
    with listener.accept()[0] as client, client.makefile("rw") as stream:
        for line in stream:
            try:
                response = {"ok": str(evaluate(json.loads(line)))}
            except Exception as error:
                response = {"error": repr(error)}
            print(json.dumps(response), file=stream, flush=True)
