"""Hands out credentials, and checks what a machine without any can do."""
import glob
import http.client
import json
import re
import subprocess
import sys

from walk import ROOT, SETTINGS, section

# The operations that need no credentials, because they only describe the cluster or the API.
PUBLIC = re.compile(r"GET /(|cluster|docs.*|healthz|readyz|metrics|openapi.json|v1/(node|bft|tamperlock|auth/whoami|cluster(/(elections|events|history|jobs|overview))?))"
                    r"|.*\.(Auth/WhoAmI|Node/Status|Trust/Status|Cluster/(Bft|Elections|History|Jobs|Overview|Status))")


def check_stranger(walk, machine):
    """Calls every route and RPC of a node from a host that has no credentials."""
    section("A machine without credentials (not in the guide)")

    def request(method, path):
        connection = http.client.HTTPConnection(machine.host, 8080, timeout=10)
        connection.request(method, path)
        return connection.getresponse()

    paths = json.load(request("GET", "/openapi.json"))["paths"]
    is_rejected = {f"{method.upper()} {path}": request(method.upper(), re.sub("[{}]", "", path)).status in (401, 403)
                   for path, methods in paths.items() for method in methods if method != "parameters"}
    for name in glob.glob(f"{ROOT}/api/proto/mareedb/v1/*.proto"):
        with open(name) as file:
            services = re.findall(r"(?ms)^service (\w+) \{(.*?)^\}", file.read())
        for path in (f"/mareedb.v1.{service}/{rpc}" for service, body in services for rpc in re.findall(r"rpc (\w+)\(", body)):
            # curl can lose a response that arrives before it has sent its body, so there is none.
            curl = ["curl", "-si", "-m", "10", "--noproxy", "*", "--http2-prior-knowledge", "-H", "content-type: application/grpc",
                    "-X", "POST", f"http://{machine.host}:7001{path}"]
            is_rejected[path] = bool(re.search(rb"grpc-status: (7|16)\b", subprocess.run(curl, capture_output=True).stdout))
    served = [name for name, rejected in is_rejected.items() if not rejected and not PUBLIC.fullmatch(name)]
    print(f"{sum(is_rejected.values())} of {len(is_rejected)} operations were rejected; served without being public: {served}", flush=True)
    walk.differences += len(served)
    walk.type(walk.workstation, f"maree-db-cli --endpoint {machine.host} get guide-0-0 2>&1 | grep -c 'user credentials'", "1")


def require_authentication(walk, members):
    """Gives the load its credentials, and makes a cluster with the operator's CA require them from everyone."""
    if not walk.is_secure:
        walk.hand_out_credentials(members[:1])
        return
    walk.add_users(members[0])
    walk.type(members[0], "maree-db-cli auth close")
    for machine in members:
        walk.log_in(machine)
        walk.check_secure(machine)


def set_everywhere(walk, members, old, new):
    for machine in members:
        walk.type(machine, f"sed -i 's/{old}/{new}/' {SETTINGS}")
        walk.restart(machine)


def enable_security(walk, members, load):
    """Moves a running cluster to the operator's CA and the strictest policy, following docs/tls.md and docs/users.md."""
    first = members[0]
    walk.ca += walk.workstation.run("cat ca.pem").stdout
    load.tls = walk.tls()
    for machine in members:
        walk.certify(machine, "permissive")
        walk.restart(machine)
    set_everywhere(walk, members, "permissive", "required")
    walk.type(first, "maree-db-cli auth close")
    walk.check_secure(first)
    walk.type(first, "grep -c 'close the cluster' /var/log/mareedb/audit.jsonl", "1")
    walk.type(first, "mkdir /etc/systemd/system/mareedb.service.d")
    first.run("cat >/etc/systemd/system/mareedb.service.d/port.conf && systemctl daemon-reload", "[Service]\nAmbientCapabilities=CAP_NET_BIND_SERVICE\n")
    walk.restart(first)
    exposure = walk.type(first, "systemd-analyze security mareedb | tail -1")
    if float(re.search(r"\d+\.\d", exposure)[0]) >= 2:
        sys.exit("error: the unit's exposure score must be below 2")


def disable_security(walk, members, load):
    """Opens a running cluster, and stops using the operator's CA."""
    first = members[0]
    walk.type(first, "maree-db-cli auth off")
    load.credentials = {}
    walk.type(first, "maree-db-cli user remove till && maree-db-cli user remove anna")
    set_everywhere(walk, members, "required", "permissive")
    load.tls = None
    set_everywhere(walk, members, "permissive", "off")
    walk.type(walk.workstation, f"maree-db-cli --endpoint {first.host} put guide-open yes")


def copy_users(walk, source, machine):
    """Gives a node the users of another one. In BFT mode, each node stores its own."""
    machine.run("cat >users.json", source.run("maree-db-cli auth export").stdout)
    walk.type(machine, "maree-db-cli auth import users.json")
    walk.log_in(machine)
