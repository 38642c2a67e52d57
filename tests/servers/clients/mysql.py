import pymysql

from . import TIMEOUT


class Client:
    def __init__(self, address):
        login = {"user": "client", "password": "secret", "database": "numbers"}
        self.connection = pymysql.connect(host=address, autocommit=True, read_timeout=TIMEOUT, **login)
        self.cursor = self.connection.cursor()

    def write(self, number):
        assert self.cursor.execute("insert into numbers values (%s)", number) == 1

    def read(self):
        self.cursor.execute("check table numbers")
        assert self.cursor.fetchone()[-1] == "OK"
        self.cursor.execute("select number from numbers")
        return [number for (number,) in self.cursor]

    def close(self):
        self.connection.close()
