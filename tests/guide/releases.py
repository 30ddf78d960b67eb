"""Installs an earlier release as its manual describes, and upgrades it under load with the commands of docs/install.md."""
import os

from load import Load
from security import enable_security
from walk import ROOT, SETTINGS, documented_commands, section, settings

# scripts/guide prepares the sources and executables of each release here.
RELEASES = f"{ROOT}/target/guide/releases"


def from_first_release(walk, machines, next_server):
    """Release 0.1.0 has neither a package nor TLS, so the secure run enables TLS and users after the upgrade."""
    section("Installing release 0.1.0")
    release = f"{RELEASES}/0.1.0"
    for machine in machines:
        machine.run("mkdir -p target/release packaging")
        for file in "target/release/maree-db-server", "target/release/maree-db-cli", "packaging/maree-db.toml", "packaging/mareedb.service":
            machine.copy(f"{release}/{file}", file)
        for command in documented_commands(release, "## 2. Install", "The unit creates"):
            walk.type(machine, command)
        walk.type(machine, "useradd -m anna")
        machine.run(f"cat >{SETTINGS}", settings(machine, machines))
        walk.type(machine, "systemctl enable --now --no-block mareedb")
    walk.await_healthy(machines)
    load = Load([machine.host for machine in machines], None, {})
    upgrade(walk, machines, documented_commands(ROOT, "### Upgrade from 0.1.0", "\n#"))
    walk.type(machines[-1], "grep -c guide-before keys.jsonl", "1")
    if walk.is_secure:
        enable_security(walk, machines, load)
    return load.finish()


def from_package(version, walk, machines, next_server):
    section(f"Installing release {version}")
    package, walk.package = walk.package, f"{RELEASES}/{version}/maree-db.deb"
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
    upgrade(walk, machines, documented_commands(ROOT, "\n## Upgrade\n", "\n#"))
    if walk.is_secure:
        for machine in machines:
            walk.check_secure(machine)
    return load.finish()


def upgrade(walk, machines, commands):
    """Runs the commands on each node, finalizes the upgrade, and checks the old data and a new feature."""
    section("Upgrading to the package")
    first = machines[0]
    walk.type_as_user(first, "maree-db-cli put guide-before kept")
    for machine in reversed(machines):
        if machine is first:
            walk.type(machine, "maree-db-cli cluster transfer-leadership --to node2")
        package = os.path.basename(walk.package)
        machine.copy(walk.package, package)
        # Keep the configuration file, which is the default response to apt's question.
        machine.run("echo force-confold >/etc/dpkg/dpkg.cfg.d/keep")
        architecture = package.split("_")[-1]
        for command in commands:
            walk.type(machine, command.replace("node2", machine.name).replace("amd64.deb", architecture))
        walk.type(machine, "readlink /proc/$(systemctl show -P MainPID mareedb)/exe", "/usr/bin/maree-db-server")
        walk.type(machine, "realpath -e /etc/systemd/system/multi-user.target.wants/mareedb.service", "/usr/lib/systemd/system/mareedb.service")
    walk.type(first, "maree-db-cli cluster finalize")
    walk.type(first, "maree-db-cli partition split guide-c")
    for machine in machines:
        walk.type_as_user(machine, "maree-db-cli get guide-before", "kept")
