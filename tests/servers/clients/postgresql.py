import psycopg2

from . import TIMEOUT


class Client:
    def __init__(self, address):
        self.connection = psycopg2.connect(host=address, user="postgres", connect_timeout=TIMEOUT)
        self.connection.autocommit = True
        self.cursor = self.connection.cursor()

    def write(self, number):
        self.cursor.execute("insert into numbers values (%s)", [number])

    def read(self):
        self.cursor.execute("create table if not exists numbers (number int); select number from numbers")
        return [number for (number,) in self.cursor]

    def close(self):
        self.connection.close()
