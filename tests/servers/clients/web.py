from http.client import HTTPConnection

from . import TIMEOUT


class Client:
    def __init__(self, address):
        self.connection = HTTPConnection(address, timeout=TIMEOUT)
        self.connection.connect()
        self.connection.auto_open = False

    def request(self, method, path):
        self.connection.request(method, path)
        response = self.connection.getresponse()
        body = response.read()
        assert response.status == 200, body
        return [int(word) for word in body.split()]

    def write(self, number):
        assert self.request("POST", f"/?{number}") == [number]

    def read(self):
        return self.request("GET", "/")

    def close(self):
        self.connection.close()
