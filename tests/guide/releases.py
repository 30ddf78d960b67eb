"""Installs the latest release, and upgrades it under load with the commands of docs/install.md."""
import json
import os

from security import check_stranger
from walk import ROOT, documented_commands, section, settings

# scripts/guide prepares the package of the release here.
RELEASES = f"{ROOT}/target/guide/releases"


def from_package(version, walk, machines, next_server):
    section(f"Installing release {version}")
    package = walk.package
    old_package = walk.package = f"{RELEASES}/{version}/maree-db.deb"
    walk.create_ca()
    for machine in machines:
        walk.install(machine, settings(machine, machines))
    walk.package = package
    walk.start_together(machines)
    if walk.is_secure:
        walk.add_users(machines[0])
        walk.type(machines[0], "maree-db-cli auth close")
        for machine in machines:
            walk.log_in(machine)
    load = walk.load(machines)
    commands = documented_commands(ROOT, "\n## Upgrade\n", "\n#")
    upgrade(walk, machines, commands)

    section("Rolling a node back before the upgrade is finalized")
    follower = machines[-1]
    new_version = os.path.basename(package).split("_")[1]
    old_name = os.path.basename(package).replace(new_version, version)
    follower.copy(old_package, old_name)
    # Confirm apt's question about the downgrade.
    follower.run("cat >/etc/apt/apt.conf.d/downgrade", 'APT::Get::Assume-Yes "true";\nAPT::Get::allow-downgrades "true";\n')
    follow(walk, follower, [command.replace(new_version, version) for command in commands])
    walk.type_as_user(follower, "maree-db-cli get guide-before", "kept")
    follow(walk, follower, commands)
    finalize(walk, machines)
    if walk.is_secure:
        for machine in machines:
            walk.check_secure(machine)
    else:
        section("Closing the cluster")
        walk.type(machines[0], "maree-db-cli cluster status | grep -o 'Anonymous clients in the last hour: .*192.168.1.1\\b'")
        walk.type(machines[0], "maree-db-cli auth on")
        walk.hand_out_credentials(machines[:1])
        failed, load = load.finish(), walk.load(machines)
        walk.type(machines[0], "maree-db-cli auth close --defaults")
        check_stranger(walk, machines[1])
        return failed + load.finish()
    return load.finish()


def follow(walk, machine, commands):
    """Runs the manual's commands for node2 on a node, and checks that it then runs the packaged files."""
    architecture = walk.package.split("_")[-1]
    for command in commands:
        walk.type(machine, command.replace("node2", machine.name).replace("amd64.deb", architecture))
    walk.type(machine, "readlink /proc/$(systemctl show -P MainPID mareedb)/exe", "/usr/bin/maree-db-server")
    walk.type(machine, "realpath -e /etc/systemd/system/multi-user.target.wants/mareedb.service", "/usr/lib/systemd/system/mareedb.service")


def upgrade(walk, machines, commands):
    """Writes a key, and runs the commands on each node. The second node is the leader afterwards."""
    section("Upgrading to the package")
    first = machines[0]
    walk.type_as_user(first, "maree-db-cli put guide-before kept")
    for machine in reversed(machines):
        if machine is first:
            walk.type(machine, "maree-db-cli cluster transfer-leadership --to node2")
        machine.copy(walk.package, os.path.basename(walk.package))
        # Keep the configuration file, which is the default response to apt's question.
        machine.run("echo force-confold >/etc/dpkg/dpkg.cfg.d/keep")
        follow(walk, machine, commands)


def finalize(walk, machines):
    """Finalizes the upgrade, and checks the old data and a transaction across partitions."""
    section("Finalizing the upgrade")
    first = machines[0]
    walk.type(first, "maree-db-cli cluster finalize" + ("" if walk.is_secure else " --stay-open"))
    walk.type(first, "maree-db-cli partition split guide-c")
    puts = [{"put": {"key": key, "value": "new"}} for key in ("guide-after", "guide-later")]
    first.run("cat >/tmp/txn.json", json.dumps({"success": puts}))
    walk.type_as_user(first, "maree-db-cli txn /tmp/txn.json")
    for machine in machines:
        walk.type_as_user(machine, "maree-db-cli get guide-before", "kept")
        walk.type_as_user(machine, "maree-db-cli get guide-later", "new")
