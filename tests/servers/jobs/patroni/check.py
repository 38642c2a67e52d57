"""Waits until each member has examined its PostgreSQL again, and requires the roles and the timeline of the start."""

import json
import time
from urllib.request import ProxyHandler, build_opener

ROLES = {"leader": ("master", "primary"), "replica1": ("replica",), "replica2": ("replica",)}
TWO_LOOPS_S = 4
TIMEOUT_S = 120


def status(member):
    with build_opener(ProxyHandler({})).open(f"http://{member}:8008/patroni", timeout=TIMEOUT_S) as response:
        return json.load(response)


begun = time.time()
for member, roles in ROLES.items():
    while (found := status(member)).get("dcs_last_seen", 0) < begun + TWO_LOOPS_S or found["state"] != "running":
        assert time.time() < begun + TIMEOUT_S, (member, found)
        time.sleep(0.5)
    assert found["role"] in roles, (member, found)
assert status("leader")["timeline"] == 1
