"""Holds a file open, which a second client must then fail to delete. Each number is a directory."""

import re
import subprocess

from . import TIMEOUT


class Client:
    def __init__(self, address):
        self.command = ["stdbuf", "-i0", "-oL", "smbclient", "-s", "/dev/null", "-U%", "-t", str(TIMEOUT), f"//{address}/share"]
        self.session = subprocess.Popen(self.command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True, bufsize=1)
        self.request("open document", "fnum")

    def request(self, line, last):
        print(line, file=self.session.stdin)
        response = ""
        while last not in response:
            more = self.session.stdout.readline()
            assert more and "NT_STATUS" not in more, response + more
            response += more
        return response

    def write(self, number):
        self.request(f"mkdir {number}\nls {number}", "blocks available")
        rival = subprocess.run([*self.command, "-c", "del document"], capture_output=True, text=True)
        assert "SHARING_VIOLATION" in rival.stdout, rival

    def read(self):
        return [int(name) for name in re.findall(r"(?m)^ +(\d+) +D ", self.request("ls", "blocks available"))]

    def close(self):
        self.session.communicate()
