"""Holds a file open, which a second client must then fail to delete. Each number is a directory."""

import re
import subprocess

from . import TIMEOUT


def request(session, line, error=None):
    print(line, "pwd", sep="\n", file=session.stdin)
    response = ""
    while "Current directory" not in response:
        more = session.stdout.readline()
        assert more, response
        response += more
    assert set(re.findall(r"NT_STATUS_(\w+)", response)) == {error} - {None}, response
    return response


class Client:
    def __init__(self, address):
        # Both stay connected: -t doesn't apply to connecting, which would time out while the job is checkpointed.
        command = ["stdbuf", "-i0", "-oL", "smbclient", "-s", "/dev/null", "-U%", "-t", str(TIMEOUT), f"//{address}/share"]
        self.holder, self.rival = (
            subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True, bufsize=1) for _ in range(2)
        )
        request(self.holder, "open document")

    def write(self, number):
        request(self.holder, f"mkdir {number}")
        request(self.rival, "del document", error="SHARING_VIOLATION")

    def read(self):
        return [int(name) for name in re.findall(r"(?m)^ +(\d+) +D ", request(self.holder, "ls"))]

    def close(self):
        self.holder.communicate()
        self.rival.communicate()
