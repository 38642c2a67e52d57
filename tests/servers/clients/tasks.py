from celery import Celery

from . import TIMEOUT


class Client:
    def __init__(self, address):
        self.app = Celery(broker=f"amqp://{address}", backend="rpc://", set_as_current=False)
        self.connection = self.app.connection_for_write()
        self.connection.ensure_connection(max_retries=0)

    def call(self, task, *arguments):
        return self.app.send_task(task, arguments, connection=self.connection, retry=False).get(TIMEOUT)

    def write(self, number):
        assert self.call("write", number) == number

    def read(self):
        return [int(word) for word in self.call("read").split()]

    def close(self):
        self.connection.release()
        self.app.close()
