"""Runs the scripts of packaging/hooks against a mock HTTP server on loopback and mock command-line tools.

    hooks.py HOOKS_DIRECTORY SCRATCH_DIRECTORY

tests/tests/network/cloud.rs runs it inside a lab.
"""

import http.server
import json
import pathlib
import subprocess
import sys
import threading
import time

hooks, scratch = map(pathlib.Path, sys.argv[1:])
calls = scratch / "calls"
tools = scratch / "tools"
tools.mkdir()
for tool, behaviour in {
    "aws": 'case "$*" in *describe-network*) echo eni-1 ;; *replace-route*rtb-new*) exit 254 ;; esac',
    "gcloud": 'case "$*" in *list*) printf "$ROUTES" ;; esac',
    "az": 'case "$*" in *"method put"*) echo Updating ;; *) echo "$STATE"; [ "$STATE" != AuthorizationFailed ] ;; esac',
    "migd": "",
}.items():
    (tools / tool).write_text(f'#!/bin/sh\necho "{tool} $*" >>{calls}\n{behaviour}\n')
    (tools / tool).chmod(0o755)
(scratch / "token").write_text("secret\n")

routes = [{"destination": "10.77.0.0/16", "gateway": "10.0.0.1"}]
# The header that each path requires, and the response once there is a termination notice.
METADATA = {
    "/latest/api/token": ("X-aws-ec2-metadata-token-ttl-seconds", "60", "session"),
    "/latest/meta-data/spot/instance-action": ("X-aws-ec2-metadata-token", "session", '{"action": "terminate"}'),
    "/computeMetadata/v1/instance/preempted": ("Metadata-Flavor", "Google", "TRUE"),
    "/metadata/instance/compute/name": ("Metadata", "true", "b"),
    "/metadata/scheduledevents": ("Metadata", "true", '{"Events": [{"EventType": "Preempt", "Resources": ["b"]}]}'),
}
# The first response, before the notice.
before_notice = {
    "/latest/meta-data/spot/instance-action": (404, ""),
    "/computeMetadata/v1/instance/preempted": (200, "FALSE"),
    "/metadata/scheduledevents": (200, '{"Events": [{"EventType": "Preempt", "Resources": ["a"]}]}'),
}
# The paths whose first request fails.
failing = set(before_notice)
# The errors with which the next changes of routes are rejected; None lets one pass.
rejections = ["locked", None, "conflict"]


class Mock(http.server.BaseHTTPRequestHandler):
    def response(self):
        path = self.path.split("?")[0]
        if path in failing:
            failing.remove(path)
            # Azure takes longer for the first request than a later one may.
            time.sleep(5.5 if "scheduledevents" in path else 0)
            return 500, ""
        if path in METADATA:
            header, value, text = METADATA[path]
            return before_notice.pop(path, (200, text)) if self.headers[header] == value else (400, "")
        if self.headers["Authorization"] != "Bearer secret":
            return 401, ""
        if path == "/v1/networks/7":
            return 200, json.dumps({"network": {"routes": routes}})
        if path == "/v1/actions/1":
            return 200, json.dumps({"action": {"id": 1, "status": "success"}})
        route = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
        if rejections and (code := rejections.pop(0)):
            return 409, json.dumps({"error": {"code": code}})
        {"/v1/networks/7/actions/add_route": routes.append, "/v1/networks/7/actions/delete_route": routes.remove}[path](route)
        return 201, json.dumps({"action": {"id": 1, "status": "running"}})

    def do_GET(self):
        status, text = self.response()
        self.send_response(status)
        self.end_headers()
        self.wfile.write(text.encode())

    do_POST = do_PUT = do_GET

    def log_message(self, *_):
        pass


server = http.server.ThreadingHTTPServer(("127.0.0.1", 0), Mock)
threading.Thread(target=server.serve_forever, daemon=True).start()
mock = f"http://127.0.0.1:{server.server_port}"
NODE = {"PATH": f"{tools}:/usr/bin:/bin", "MIGD_NODE_ADDRESS": "10.0.0.2", "MIGD_PREFIXES": "10.77.0.0/16 fd77::/64"}


def run(hook, endpoint, status=0, **settings):
    """Runs a hook, which must refuse to run without its endpoint, and returns its calls of the tools."""
    calls.write_text("")
    without = {name: value for name, value in settings.items() if name != endpoint}
    refused = subprocess.run([hooks / hook], env=NODE | without, capture_output=True, text=True, timeout=60)
    assert refused.returncode != 0 and endpoint in refused.stderr and not calls.read_text(), refused
    assert subprocess.run([hooks / hook], env=NODE | settings, timeout=60).returncode == status
    return calls.read_text().splitlines()


made = run("aws", "EC2_ENDPOINT", EC2_ENDPOINT=mock, VPC="vpc-1", ROUTE_TABLES="rtb-old rtb-new")
target = "--destination-cidr-block 10.77.0.0/16 --network-interface-id eni-1"
steps = [("replace", "old"), ("replace", "new"), ("create", "new")]
start = f"aws --endpoint-url {mock} --output text ec2"
assert made[1:] == [f"{start} {verb}-route --route-table-id rtb-{table} {target}" for verb, table in steps], made

made = run("gcp", "COMPUTE_ENDPOINT", COMPUTE_ENDPOINT=mock, NETWORK="net")
assert made[-1].endswith("--priority 1000"), made
made = run("gcp", "COMPUTE_ENDPOINT", COMPUTE_ENDPOINT=mock, NETWORK="net", ROUTES="migd-10-77-0-0-16-via-10-0-0-1\t1000\n")
assert made[1:] == [
    "gcloud --quiet compute routes create migd-10-77-0-0-16-via-10-0-0-2 --network net "
    "--destination-range 10.77.0.0/16 --next-hop-address 10.0.0.2 --priority 999",
    "gcloud --quiet compute routes delete migd-10-77-0-0-16-via-10-0-0-1",
], made

for state, status in ("Succeeded", 0), ("Failed", 1), ("AuthorizationFailed", 0):
    made, _ = run("azure", "ARM_ENDPOINT", status, ARM_ENDPOINT=mock, ROUTE_TABLE="/table", STATE=state)
request, body = made.split(" --body ")
assert f"--method put --url {mock}/table/routes/migd-10-77-0-0-16?" in request, made
assert json.loads(body)["properties"]["nextHopIpAddress"] == "10.0.0.2", made

hetzner = {"HCLOUD_ENDPOINT": f"{mock}/v1", "HCLOUD_TOKEN_FILE": str(scratch / "token"), "NETWORK": "7"}
for _ in range(2):
    run("hetzner", "HCLOUD_ENDPOINT", **hetzner)
    assert routes == [{"destination": "10.77.0.0/16", "gateway": "10.0.0.2"}], routes
rejections += [None, "invalid_input"]
run("hetzner", "HCLOUD_ENDPOINT", 1, MIGD_NODE_ADDRESS="10.0.0.3", **hetzner)
assert routes == [{"destination": "10.77.0.0/16", "gateway": "10.0.0.2"}], routes

calls.write_text("")
options = {"env": NODE | {"METADATA_ENDPOINT": mock}, "stderr": subprocess.PIPE, "text": True}
for watcher in [subprocess.Popen([hooks / "spot-notice", cloud], **options) for cloud in ["aws", "gcp", "azure"]]:
    errors = watcher.communicate(timeout=60)[1]
    assert watcher.returncode == 0 and "can't read termination notices" in errors and "500" in errors.split(), errors
assert calls.read_text().splitlines() == ["migd drain --shutdown"] * 3 and not before_notice
