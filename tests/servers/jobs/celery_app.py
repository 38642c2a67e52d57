"""Tasks that store numbers in a file."""

import os
from pathlib import Path

from celery import Celery

app = Celery(broker="amqp://rabbitmq", backend="rpc://")
app.conf.worker_pool_restarts = True
NUMBERS = Path("/srv/celery/numbers")


@app.task(name="write")
def write(number):
    with NUMBERS.open("a") as file:
        print(number, file=file, flush=True)
        os.fsync(file)
    return number


@app.task(name="read")
def read():
    return NUMBERS.read_text() if NUMBERS.exists() else ""
