"""Runs every step of the clustering guide. scripts/guide starts this as the init process of new namespaces."""
import os
import re
import subprocess
import sys

from machine import Machine
from walk import SETTINGS, Walk


def settings(machine, members):
    peers = ", ".join(f'"{other.host}:7001"' for other in members if other is not machine)
    return f"""[cluster]
enabled = true
node_id = "{machine.name}"
peers = [{peers}]
consensus_port = 7001
replication_factor = 3
"""


def section(title):
    print(f"\n== {title}", flush=True)


def raft(walk, machines, next_server):
    node1, node2, node3, node4 = machines
    initial_members = machines[:3]

    section("Setting up a 3-node cluster")
    for machine in initial_members:
        walk.install(machine, settings(machine, initial_members))
    walk.start_together(initial_members)
    if walk.is_secure:
        require_authentication(walk, initial_members)
    for machine in initial_members:
        walk.type_as_user(machine, "maree-db-cli cluster status", """
Cluster: HEALTHY
Leader: node1 (192.168.1.10)
Members: 3/3 online
★ node1 192.168.1.10:7001 leader ok
node2 192.168.1.11:7001 follower ok
node3 192.168.1.12:7001 follower ok
Replication lag: max 2ms
Cluster operational. Quorum: 2/3.
""")
    load = walk.load(initial_members)
    # Write some data for a new node to sync.
    for number in range(100):
        load.request(number, "PUT", f"guide-large-{number}", os.urandom(100_000).hex(), lambda response: True)

    # Run the guide's last section now, while the membership still matches its screen.
    section("Cluster monitoring dashboard")
    walk.check_console(node1, initial_members, is_bft=False)
    output = walk.type_as_user(node1, "maree-db-cli cluster monitor --interval 2s --count 2")
    walk.compare("""
┌─────────────────────────────────────────────────────────┐
│ Maree-DB Cluster Monitor — refreshes every 2s │
├──────────┬───────────┬──────────┬───────────┬───────────┤
│ Node │ Role │ Lag │ Writes/s │ Status │
├──────────┼───────────┼──────────┼───────────┼───────────┤
│ node1 ★ │ leader │ — │ 14,203 │ ok │
│ node2 │ follower │ 1ms │ — │ ok │
│ node3 │ follower │ 2ms │ — │ ok │
└──────────┴───────────┴──────────┴───────────┴───────────┘
""", output[output.rfind("┌"):])

    section("Adding a node")
    walk.install(node4, settings(node4, initial_members))
    if walk.is_secure:
        walk.log_in(node4)
    walk.type(node4, "systemctl start mareedb")
    walk.type_as_user(node1, "maree-db-cli cluster add-node 192.168.1.13:7001", """
Node 192.168.1.13 joining cluster...
Syncing data (12.4 GB)...
Node node4 (192.168.1.13) joined. Cluster: 4 nodes.
""")
    members = [node1, node2, node4]
    load.hosts = [machine.host for machine in members]

    section("Removing a node")
    walk.type_as_user(node1, "maree-db-cli cluster remove-node node3", """
Draining node3... reassigning partitions...
node3 removed. Cluster: 3 nodes.
""")
    # Add node3 again as a new node, then kill it to test forced removal.
    walk.type(node3, "systemctl stop mareedb && rm -r /var/lib/mareedb/* && systemctl start mareedb")
    walk.type_as_user(node1, "maree-db-cli cluster add-node 192.168.1.12:7001")
    walk.type(node3, "systemctl kill --signal KILL mareedb; systemctl stop mareedb")
    walk.type_as_user(node1, "maree-db-cli cluster remove-node node3 --force", """
node3 forcefully removed from cluster membership.
Warning: Forcing removal of a node that may still be running (network partition, not a crash) can cause a split-brain scenario. \
Only use --force when you are certain the node is permanently unavailable.
""")

    section("Rolling upgrades")
    upgrade(walk, members, next_server)
    section("Backups (not in the guide)")
    back_up(walk, node1)
    section("Turning TLS and authentication " + ("off" if walk.is_secure else "on") + " under load (not in the guide)")
    (disable_security if walk.is_secure else enable_security)(walk, members, load)
    failed = load.finish()
    section("Uninstalling, with the data on a separate volume")
    walk.type(node1, "systemctl stop mareedb && mount -t tmpfs data /var/lib/mareedb && touch /var/lib/mareedb/LOCK && dpkg --purge maree-db")
    walk.type(node1, "find /etc/mareedb /var/lib/mareedb /var/log/mareedb -type f 2>/dev/null || true", "/etc/mareedb/backup.key")
    return failed


def upgrade(walk, members, next_server):
    version = subprocess.run([next_server, "--version"], check=True, text=True, capture_output=True).stdout.split()[1]
    leader, *followers = members

    def replace(machine, more):
        machine.copy(next_server, f"maree-db-server-{version}")
        walk.type(machine, "systemctl stop mareedb")
        walk.type(machine, f"cp maree-db-server-{version} /usr/local/bin/maree-db-server")
        walk.type(machine, "systemctl start mareedb")
        screen = f"{machine.name} upgraded to {version} and rejoined cluster.\n{more}"
        walk.type(machine, f"maree-db-cli cluster wait --node {machine.name} --version {version} --limit 2m", screen)

    # The guide assumes that node1 is the leader.
    if "Leader: node1 " not in walk.type(leader, "maree-db-cli cluster status"):
        walk.type(leader, "maree-db-cli cluster transfer-leadership --to node1")
    for machine in followers:
        walk.type(leader, f"maree-db-cli cluster drain {machine.name}")
        replace(machine, "")
    output = walk.type(leader, "maree-db-cli cluster transfer-leadership")
    # The guide shows node2, but either follower may become the leader.
    walk.compare("Leader transferred to node2. node1 is now follower.", output.replace("to node4", "to node2"))
    replace(leader, f"All nodes running {version}. Rolling upgrade complete.")
    if "UPGRADE_CAN_BE_FINISHED" in walk.type(leader, "maree-db-cli cluster status"):
        walk.type(leader, "maree-db-cli cluster finalize")


def back_up(walk, machine):
    """Checks that the backup timer (docs/backup.md) is disabled by default and keeps seven encrypted backups."""
    walk.type(machine, "systemctl list-timers --all | grep -c mareedb || true", "0")
    walk.type(machine, "systemctl enable --now /usr/share/mareedb/mareedb-backup.timer && systemctl is-active mareedb-backup.timer", "active")
    walk.type(machine, "head -c 32 /dev/urandom | base64 | install -g mareedb -m 0640 /dev/stdin /etc/mareedb/backup.key")
    walk.type(machine, "echo MAREEDB_BACKUP_KEY_FILE=/etc/mareedb/backup.key >> /etc/mareedb/backup.env")
    # Reset the unit's limit of five starts per hour before each run.
    walk.type(machine, "for day in $(seq 8); do systemctl reset-failed mareedb-backup; systemctl start mareedb-backup || exit; done")
    walk.type(machine, "ls /var/backups/mareedb | wc -l", "7")
    walk.type(machine, "maree-db-cli backup verify --key-file /etc/mareedb/backup.key /var/backups/mareedb/$(ls /var/backups/mareedb | tail -1)")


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


def bft(walk, machines, next_server):
    section("Byzantine fault tolerant mode")
    first = machines[0]
    for machine in machines:
        walk.install(machine, """[cluster]
enabled = true
bft_mode = true
peers = [
"192.168.1.11:7001", "192.168.1.12:7001",
"192.168.1.13:7001", "192.168.1.14:7001",
"192.168.1.15:7001", "192.168.1.16:7001"
]
""")
    walk.start_together(machines)
    if walk.is_secure:
        # In BFT mode, each node stores its own users.
        walk.add_users(first)
        walk.type(first, "maree-db-cli auth close")
        users = first.run("maree-db-cli auth export").stdout
        for machine in machines[1:]:
            machine.run("cat >users.json", users)
            walk.type(machine, "maree-db-cli auth import users.json")
        for machine in machines:
            walk.log_in(machine)
            walk.check_secure(machine)
    load = walk.load(machines)

    def check_healthy():
        for machine in machines:
            walk.await_status(machine, lambda output: "HEALTHY" in output and "7/7" in output and "MEMBER_OPEN" not in output)
            walk.type_as_user(machine, "maree-db-cli cluster status", """
Cluster: HEALTHY (BFT mode active)
Members: 7/7 online
BFT tolerance: 2 Byzantine faults
All safety properties guaranteed.
""")

    check_healthy()
    walk.check_console(first, machines, is_bft=True)
    walk.type_as_user(first, "maree-db-cli cluster monitor --interval 2s --count 2")
    section("Overview table: a seven-node cluster tolerates two failures")
    for machine in machines[5:]:
        walk.type(machine, "systemctl kill --signal KILL mareedb; systemctl stop mareedb")
    for number in range(5):
        load.request(number, "PUT", "guide-five", "of seven", lambda response: True)
    for machine in machines[5:]:
        walk.type(machine, "systemctl start mareedb")
    check_healthy()
    return load.finish()


def discovery(walk, machines, next_server):
    """Checks that discovery works alongside Avahi, which also uses multicast DNS, and that Avahi finds the nodes."""
    section("Auto-discovery")
    *initial_members, other = machines
    for machine in initial_members:
        walk.install(machine, """[cluster]
enabled = true
auto_discover = true
# peers = [] — not needed when auto_discover is true
""")
    took = walk.start_together(initial_members)
    print(f"\nHEALTHY after {took:.1f} s", flush=True)
    if walk.is_secure:
        require_authentication(walk, initial_members)
    walk.type_as_user(initial_members[0], "maree-db-cli cluster status | grep Members", "Members: 3/3 online")
    load = walk.load(initial_members)
    seen = walk.type(other, "avahi-browse -rtp _mareedb._tcp")
    found = {machine.name for machine in initial_members if f'"name={machine.name}"' in seen and machine.host in seen}
    if took > 20 or len(found) < 3:
        for machine in initial_members:
            walk.type(machine, "journalctl -u mareedb -o short-precise")
        sys.exit(f"error: after {took:.1f} s, avahi-browse has seen {sorted(found)}")
    return load.finish()


# Each part's function and the number of machines that it needs.
PARTS = {"raft": (raft, 4), "bft": (bft, 7), "discovery": (discovery, 4)}


def main(package, next_server, base, scratch, cgroup, *parts):
    # Mount a private /run so that nspawn's state is discarded with this namespace.
    subprocess.run("mount -t tmpfs tmpfs /run; ip link set lo up; ip link add guide type bridge; ip address add 192.168.1.1/24 dev guide; ip link set guide up",
                   shell=True, check=True)
    results = []
    for is_secure in (True, False):
        for name in parts:
            part, count = PARTS[name]
            title = f"{name}, with TLS, authentication and sandboxes {'on' if is_secure else 'off'}"
            print(f"\n==== {title}", flush=True)
            run = f"{name}-{is_secure}"
            booted = [Machine(number, base, f"{scratch}/{run}", f"{cgroup}/{run}") for number in (*range(1, count + 1), 99)]
            for machine in booted:
                machine.boot()
            for machine in booted:
                machine.await_boot()
            *machines, workstation = booted
            walk = Walk(package, workstation, is_secure)
            failed = part(walk, machines, next_server)
            for request in failed[:20]:
                print(f"    {request}")
            results.append((title, walk.differences, len(failed)))
            for machine in booted:
                machine.halt()
            # Flush the ARP cache, because the next machines reuse these addresses.
            subprocess.run("ip neighbour flush dev guide", shell=True, check=True)
    print()
    for title, differences, failed in results:
        print(f"{title}: {differences} screens differ from the guide's, {failed} requests failed")
    sys.exit(any(differences or failed for _, differences, failed in results))


main(*sys.argv[1:])
