"""Runs every step of the clustering guide. scripts/guide starts this as the init process of new namespaces."""
import os
import subprocess
import sys
from functools import partial

from machine import Machine
from releases import from_package
from security import check_stranger, copy_users, disable_security, enable_security, require_authentication
from walk import SourceWalk, Walk, section, settings

KILL = "systemctl kill --signal KILL mareedb; systemctl stop mareedb"
ADDED = """
Node {host} joining cluster...
Syncing data (12.4 GB)...
Node {name} ({host}) joined. Cluster: {size} nodes.
"""
REMOVED = """
Draining {name}... reassigning partitions...
{name} removed. Cluster: {size} nodes.
"""
FORCED = """
{name} forcefully removed from cluster membership.
Warning: Forcing removal of a node that may still be running (network partition, not a crash) can cause a split-brain \
scenario. Only use --force when you are certain the node is permanently unavailable.
"""


def bft_settings(machine, members):
    return settings(machine, members) + "bft_mode = true\n"


def set_up_three(walk, members):
    section("Setting up a 3-node cluster")
    for machine in members:
        walk.install(machine, settings(machine, members))
    walk.start_together(members)
    require_authentication(walk, members)
    for machine in members:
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


def check_quorum(walk, members, quorum):
    """Checks a row of the guide's overview table: a quorum accepts writes, and one node fewer does not."""
    first, size = members[0], len(members)
    section(f"Overview table: {size} nodes have a quorum of {quorum}")
    walk.type(first, "maree-db-cli cluster status | grep -E -o 'Quorum: [0-9/]+|Can still lose: [0-9]+'",
              f"Quorum: {quorum}/{size}\nCan still lose: {size - quorum}")
    for machine in members[quorum:]:
        walk.type(machine, KILL)
    put = "maree-db-cli put guide-quorum"
    walk.type_as_user(first, f"{put} reached --timeout 30s")
    walk.type_as_user(members[1], "maree-db-cli get guide-quorum --timeout 30s", "reached")
    walk.type(members[quorum - 1], KILL)
    walk.type_as_user(first, f"{put} missed --timeout 3s 2>&1 | grep -e NO_QUORUM -e OUTCOME_UNKNOWN")
    for machine in members[quorum - 1:]:
        walk.type(machine, "systemctl start mareedb")
    walk.await_healthy(members)


def raft(walk, machines, next_server):
    node1, node2, node3, node4 = machines
    initial_members = machines[:3]

    set_up_three(walk, initial_members)
    load = walk.load(initial_members)
    # Write some data for a new node to sync.
    for number in range(100):
        load.request(number, "PUT", f"guide-large-{number}", os.urandom(100_000).hex(), lambda response: True)

    if not walk.is_secure:
        check_stranger(walk, node2)

    # Run the guide's last section now, while the membership still matches its screen.
    section("Cluster monitoring dashboard")
    walk.check_console(node1, initial_members, is_bft=False)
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
""", walk.monitor(node1))

    section("Adding a node")
    walk.install(node4, settings(node4, initial_members))
    if walk.is_secure:
        walk.log_in(node4)
    walk.type(node4, "systemctl start mareedb")
    walk.type_as_user(node1, "maree-db-cli cluster add-node 192.168.1.13:7001",
                      ADDED.format(name="node4", host="192.168.1.13", size=4))
    members = [node1, node2, node4]
    load.hosts = [machine.host for machine in members]

    section("Removing a node")
    walk.type_as_user(node1, "maree-db-cli cluster remove-node node3", REMOVED.format(name="node3", size=3))
    # Add node3 again as a new node, then kill it to test forced removal.
    walk.type(node3, "systemctl stop mareedb && rm -r /var/lib/mareedb/* && systemctl start mareedb")
    walk.type_as_user(node1, "maree-db-cli cluster add-node 192.168.1.12:7001")
    walk.type(node3, KILL)
    walk.type_as_user(node1, "maree-db-cli cluster remove-node node3 --force", FORCED.format(name="node3"))

    section("Rolling upgrades")
    upgrade(walk, members, next_server)
    failed = load.finish()
    check_quorum(walk, members, 2)
    load = walk.load(members)
    section("Backups (not in the guide)")
    back_up(walk, node1)
    section("Turning the operator's CA and policy " + ("off" if walk.is_secure else "on") + " under load (not in the guide)")
    (disable_security if walk.is_secure else enable_security)(walk, members, load)
    failed += load.finish()
    section("Uninstalling, with the data on a separate volume")
    walk.type(node1, "systemctl stop mareedb && mount -t tmpfs data /var/lib/mareedb && touch /var/lib/mareedb/LOCK && dpkg --purge maree-db")
    walk.type(node1, "find /etc/mareedb /var/lib/mareedb /var/log/mareedb -type f 2>/dev/null || true", "/etc/mareedb/backup.key")
    return failed


def drain(walk, operator, machine):
    """Drains a node. The guide has no screen for this command, so the text is that of docs/members.md."""
    walk.type(operator, f"maree-db-cli cluster drain {machine.name}",
              f"{machine.name} is drained: it is not a leader and can be stopped. Restarting it clears the drain.")


def replace_server(walk, machine, next_server, is_last):
    version = subprocess.run([next_server, "--version"], check=True, text=True, capture_output=True).stdout.split()[1]
    machine.copy(next_server, f"maree-db-server-{version}")
    walk.type(machine, "systemctl stop mareedb", "")
    walk.type(machine, f"cp maree-db-server-{version} /usr/local/bin/maree-db-server", "")
    # The machines share one disk. If their copies were written back together, every node would report a stalled disk.
    machine.run(f"rm maree-db-server-{version}; sync /usr/local/bin/maree-db-server")
    walk.type(machine, "systemctl start mareedb", "")
    # The guide shows these lines after `systemctl start`, which cannot print a service's output.
    screen = f"{machine.name} upgraded to {version} and rejoined cluster.\n"
    screen += f"All nodes running {version}. Rolling upgrade complete." if is_last else ""
    walk.type(machine, f"maree-db-cli cluster wait --node {machine.name} --version {version} --limit 2m", screen)


def upgrade(walk, members, next_server):
    leader, *followers = members
    # The guide assumes that node1 is the leader.
    if "Leader: node1 " not in walk.type(leader, "maree-db-cli cluster status"):
        walk.type(leader, "maree-db-cli cluster transfer-leadership --to node1")
    for machine in followers:
        drain(walk, leader, machine)
        replace_server(walk, machine, next_server, is_last=False)
    output = walk.type(leader, "maree-db-cli cluster transfer-leadership")
    # The guide shows node2, but either follower may become the leader.
    walk.compare("Leader transferred to node2. node1 is now follower.", output.replace("to node4", "to node2"))
    replace_server(walk, leader, next_server, is_last=True)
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


def start_bft(walk, members):
    walk.start_together(members)
    if walk.is_secure:
        require_authentication(walk, members[:1])
        for machine in members[1:]:
            copy_users(walk, members[0], machine)
            walk.check_secure(machine)
    else:
        walk.hand_out_credentials(members)
        check_stranger(walk, members[0])


def check_bft_status(walk, members, tolerance):
    walk.await_healthy(members)
    for machine in members:
        walk.type_as_user(machine, "maree-db-cli cluster status", f"""
Cluster: HEALTHY (BFT mode active)
Members: {len(members)}/{len(members)} online
BFT tolerance: {tolerance} Byzantine faults
All safety properties guaranteed.
""")


def approve(walk, quorum, command, screen):
    """Runs a command on a quorum of the nodes. The last approval makes the change and prints the guide's screen."""
    for machine in quorum:
        walk.type_as_user(machine, f"maree-db-cli cluster {command}", screen if machine is quorum[-1] else None)


def bft(walk, machines, next_server):
    section("Byzantine fault tolerant mode")
    *members, extra = machines
    first = members[0]
    for machine in members:
        walk.install(machine, """[cluster]
enabled = true
bft_mode = true
peers = [
"192.168.1.11:7001", "192.168.1.12:7001",
"192.168.1.13:7001", "192.168.1.14:7001",
"192.168.1.15:7001", "192.168.1.16:7001"
]
""")
    first.run("cat >six.toml", bft_settings(first, members[:6]))
    walk.type(first, "! maree-db-server --check --config six.toml 2>error && grep 'needs at least 7 nodes' error")
    start_bft(walk, members)
    check_bft_status(walk, members, 2)
    check_quorum(walk, members, 5)
    load = walk.load(members)

    section("Cluster monitoring dashboard")
    walk.check_console(first, members, is_bft=True)
    rows = "\n".join(line for line in walk.monitor(first).splitlines() if line.startswith("│ node"))
    walk.compare("\n".join(f"│ {machine.name} │ validator │ 1ms │ 14,203 │ ok │" for machine in members), rows)

    section("Adding and removing a node")
    walk.install(extra, bft_settings(extra, members))
    for option, screen in ("", REMOVED), (" --force", FORCED):
        walk.type(extra, "systemctl stop mareedb && rm -rf /var/lib/mareedb/* && systemctl start mareedb")
        if walk.is_secure:
            copy_users(walk, first, extra)
        approve(walk, members[:5], f"add-node {extra.host}:7001", ADDED.format(name="node8", host=extra.host, size=8))
        check_bft_status(walk, machines, 2)
        if option:
            walk.type(extra, KILL)
        approve(walk, members[:6], f"remove-node node8{option}", screen.format(name="node8", size=7))

    section("Rolling upgrades")
    for machine in members:
        drain(walk, machine, machine)
        replace_server(walk, machine, next_server, is_last=machine is members[-1])
    check_bft_status(walk, members, 2)
    return load.finish()


def sizes(walk, machines, next_server):
    """Checks the rows of the overview table that the other parts do not: five nodes, and ten in BFT mode."""
    five, ten = machines[:5], machines[5:]
    for machine in five:
        walk.install(machine, settings(machine, five))
    walk.start_together(five)
    require_authentication(walk, five)
    check_quorum(walk, five, 3)
    for machine in five:
        walk.type(machine, "systemctl stop mareedb")
    for machine in ten:
        walk.install(machine, bft_settings(machine, ten))
    start_bft(walk, ten)
    check_bft_status(walk, ten, 3)
    check_quorum(walk, ten, 7)
    return []


def from_source(walk, machines, next_server):
    """Checks that three nodes that were installed with cargo form a cluster and serve."""
    set_up_three(walk, machines)
    load = walk.load(machines)
    walk.check_console(machines[0], machines, is_bft=False)
    failed = load.finish()
    check_quorum(walk, machines, 2)
    walk.uninstall(machines[0])
    return failed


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


# Each part's function and the number of machines that it needs. Any other part upgrades a packaged release.
PARTS = {
    "raft": (raft, 4),
    "bft": (bft, 8),
    "sizes": (sizes, 15),
    "discovery": (discovery, 4),
    "source": (from_source, 3),
}


def main(package, source, next_server, base, scratch, cgroup, *parts):
    # Mount a private /run so that nspawn's state is discarded with this namespace.
    subprocess.run("mount -t tmpfs tmpfs /run; ip link set lo up; ip link add guide type bridge; ip address add 192.168.1.1/24 dev guide; ip link set guide up",
                   shell=True, check=True)
    results = []
    for is_secure in (False, True):
        for name in parts:
            part, count = PARTS.get(name) or (partial(from_package, name.removeprefix("from-")), 3)
            title = f"{name}, with {'a CA and the strictest policy' if is_secure else 'the default security'}"
            print(f"\n==== {title}", flush=True)
            run = f"{name}-{is_secure}"
            booted = [Machine(number, base, f"{scratch}/{run}", f"{cgroup}/{run}") for number in (*range(1, count + 1), 99)]
            for machine in booted:
                machine.boot()
            for machine in booted:
                machine.await_boot()
            *machines, workstation = booted
            kind, files = (SourceWalk, source) if name == "source" else (Walk, package)
            walk = kind(files, workstation, is_secure)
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
