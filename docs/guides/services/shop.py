"""The web application of the guide: POST /orders/N stores order N in PostgreSQL and redis, and GET / returns the version."""
import contextlib

import psycopg2
import redis


def store(order):
    with contextlib.closing(psycopg2.connect(host="db", user="shop", connect_timeout=5)) as db, db:
        db.cursor().execute("INSERT INTO orders VALUES (%s)", [order])
    with redis.Redis("cache", socket_timeout=30) as cache:
        cache.sadd("orders", order)


def version(number):
    def application(request, respond):
        if request["REQUEST_METHOD"] == "POST":
            store(int(request["PATH_INFO"].removeprefix("/orders/")))
        respond("200 OK", [("Content-Type", "text/plain")])
        return [f"shop {number}\n".encode()]

    return application
