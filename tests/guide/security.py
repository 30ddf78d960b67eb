"""Enables and disables TLS, authentication and sandboxes on the machines."""
import re
import sys

from walk import SETTINGS


def require_authentication(walk, members):
    """Requires authentication on a new cluster that already requires TLS, following docs/users.md."""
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
    """Secures a running cluster, following docs/tls.md, docs/users.md and docs/sandbox.md."""
    first = members[0]
    for machine in members:
        walk.certify(machine, "permissive")
    set_everywhere(walk, members, "sandbox = false", "sandbox = true")
    load.tls = walk.tls()
    set_everywhere(walk, members, "permissive", "required")
    walk.add_users(first)
    load.credentials = walk.credentials
    walk.type(first, "maree-db-cli auth show")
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
    """Disables authentication and TLS on a running cluster, following docs/tls.md."""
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
