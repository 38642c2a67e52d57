"""A number is a cell, which IPython stores in its history database."""

import json
from uuid import uuid4

import requests
import websocket

from . import TIMEOUT

HISTORY = "get_ipython().history_manager"


class Client:
    def __init__(self, address):
        url, options = f"http://{address}/api/kernels", {"params": {"token": "secret"}, "timeout": TIMEOUT}
        kernel = (requests.get(url, **options).json() or [requests.post(url, **options).json()])[0]["id"]
        self.session = uuid4().hex
        url = f"ws://{address}/api/kernels/{kernel}/channels?token=secret&session_id={self.session}"
        self.socket = websocket.create_connection(url, TIMEOUT)

    def execute(self, code, expression):
        header = {"msg_id": uuid4().hex, "msg_type": "execute_request", "session": self.session, "version": "5.3"}
        content = {"code": code, "silent": False, "store_history": True, "user_expressions": {"it": expression}}
        self.socket.send(json.dumps(dict(header=header, parent_header={}, metadata={}, content=content, channel="shell")))
        while True:
            message = json.loads(self.socket.recv())
            # IPython reports the errors of its history as output.
            assert message["msg_type"] not in ("stream", "error"), message["content"]
            if message["msg_type"] == "execute_reply":
                result = message["content"]["user_expressions"]["it"]
                assert result["status"] == "ok", result
                return result["data"]["text/plain"]

    def write(self, number):
        self.execute(str(number), f"{HISTORY}.writeout_cache()")

    def read(self):
        cells = self.execute("pass", f"' '.join(cell for _, _, cell in {HISTORY}.search('[0-9]*'))")
        return [int(word) for word in cells.strip("'").split()]

    def close(self):
        self.socket.close()
