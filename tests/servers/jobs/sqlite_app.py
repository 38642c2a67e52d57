"""Stores numbers in SQLite. Each request uses the pool's connection, and one that it opens and closes."""

import os

from sqlalchemy import create_engine, text
from sqlalchemy.pool import QueuePool

engine = create_engine(
    "sqlite:////srv/sqlite/numbers.db", future=True, poolclass=QueuePool, pool_size=1,
    connect_args={"check_same_thread": False, "timeout": 120},
)
with engine.begin() as first:
    first.execute(text(f"pragma journal_mode = {os.environ['JOURNAL_MODE']}")).all()
    first.execute(text("create table if not exists numbers (number)"))


def serve(request, respond):
    with engine.connect() as pooled, engine.connect() as overflow:
        if body := request["QUERY_STRING"]:
            writer = (pooled, overflow)[int(body) % 2]
            writer.execute(text("insert into numbers values (:number)"), {"number": body})
            writer.commit()
        else:
            assert overflow.scalar(text("pragma integrity_check")) == "ok"
            body = " ".join(pooled.scalars(text("select number from numbers")))
        # The pool keeps the one that returns first.
        pooled.close()
    respond("200 OK", [("Content-Length", str(len(body)))])
    return [body.encode()]
