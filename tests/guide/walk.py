"""An operator at some machines: types commands, and compares their screens with the guide's."""
import difflib
import os
import re
import ssl
import subprocess
import sys
import threading
import time

from load import Load

ROOT = os.path.dirname(os.path.dirname(os.path.dirname(os.path.abspath(__file__))))
PASSWORD = "correct horse battery"
SETTINGS = "/etc/mareedb/maree-db.toml"


def plain(text):
    """The lines of a screen without what may differ from the guide's: sizes, times and rates, blanks, and three lines that the guide lacks."""
    text = re.sub(r"(?m)^(Can still lose: \d+ nodes?\.|Licence: .*|Quorum: 5/7\.)$", "", text)
    text = re.sub(r"\d+(\.\d+)? [kMGT]?B\b", "N GB", text)
    text = re.sub(r"\d+ms\b", "Nms", text)
    text = re.sub(r"│ [1-9][\d,]* ", "│ N ", text)
    return [" ".join(line.split()) for line in text.splitlines() if line.strip()]


class Walk:
    def __init__(self, package, desk, is_locked):
        """`desk` is no node, and keeps the CA. `is_locked`: with TLS, users and sandboxes; else with none of them."""
        self.package, self.desk, self.is_locked = package, desk, is_locked
        self.differences = 0
        # What programs send, once there are users.
        self.credentials = {}
        desk.copy(package, "/root/maree-db.deb")
        self.type(desk, "dpkg -i /root/maree-db.deb && maree-db-cli cert init")
        self.ca = desk.run("cat ca.pem").stdout

    def type(self, machine, command, screen=None):
        """Runs a command of root, which has to succeed, and compares what it prints with the guide's screen, if there is one."""
        print(f"\n{machine.name}# {command}", flush=True)
        done = machine.run(command)
        print(done.stderr + done.stdout, end="", flush=True)
        if done.returncode != 0:
            print(machine.run("journalctl -u mareedb -n 40 --no-pager; maree-db-cli cluster status").stdout)
            sys.exit(f"error: exit code {done.returncode}")
        if screen is not None:
            self.compare(screen, done.stdout)
        return done.stdout

    def anna(self, machine, command, screen=None):
        """Runs a command as an ordinary user: the guide's lines with $."""
        return self.type(machine, f"su anna -c '{command}'", screen)

    def compare(self, screen, said):
        if plain(said) != plain(screen):
            self.differences += 1
            lines = difflib.unified_diff(plain(screen), plain(said), "guide", "printed", lineterm="", n=9)
            print("".join(f"    {line}\n" for line in lines), flush=True)

    def install(self, machine, settings):
        """Puts the package into a machine, which must not start the server, and writes its configuration."""
        machine.copy(self.package, "/root/maree-db.deb")
        self.type(machine, "useradd -m anna && dpkg -i /root/maree-db.deb")
        self.type(machine, "systemctl is-active mareedb || true", "inactive")
        machine.run(f"cat >{SETTINGS}", settings + ("" if self.is_locked else "[server]\nsandbox = false\n"))
        if self.is_locked:
            self.certify(machine, "required")
        self.type(machine, "maree-db-server --check")

    def certify(self, machine, mode):
        self.type(self.desk, f"maree-db-cli cert issue {machine.name}={machine.host}")
        machine.run(f"cat >{machine.name}.pem", self.desk.run(f"cat {machine.name}.pem").stdout)
        self.type(machine, f"maree-db-cli cert install {machine.name}.pem --mode {mode}")

    def start_together(self, machines):
        """Starts a new cluster, and waits until it knows its lag, and that none of its nodes comes from an older release. Returns the seconds until it was healthy."""
        threads = [threading.Thread(target=machine.run, args=("systemctl start mareedb",)) for machine in machines]
        for thread in threads:
            thread.start()
        for thread in threads:
            thread.join()
        # Not before: on a machine that has just booted the unit waits for the network.
        began = time.monotonic()
        for machine in machines:
            self.type(machine, "systemctl is-active mareedb", "active")
        self.type(machines[0], "maree-db-cli cluster wait --limit 2m")
        took = time.monotonic() - began
        for machine in machines:
            self.await_status(machine, lambda said: re.search("Replication lag|BFT tolerance", said) and "UPGRADE_CAN_BE_FINISHED" not in said)
        return took

    def await_status(self, machine, holds):
        deadline = time.monotonic() + 60
        while not holds(said := machine.run("maree-db-cli cluster status").stdout):
            if time.monotonic() > deadline:
                sys.exit(f"error: after a minute {machine.name} still says:\n{said}")
            time.sleep(0.2)

    def restart(self, machine):
        self.type(machine, "systemctl restart mareedb && maree-db-cli cluster wait --healthy")

    def add_users(self, machine):
        """An operator, and a program. Who has no credentials is still served."""
        self.type(machine, f"echo {PASSWORD} | maree-db-cli user add anna --power admin")
        self.type(machine, "maree-db-cli user add till --write guide- --no-password")
        self.type(machine, "maree-db-cli auth on")
        self.credentials = {"Authorization": "Bearer " + machine.run("maree-db-cli user token till").stdout.strip()}

    def log_in(self, machine):
        file = ".config/mareedb/credentials.toml"
        machine.run(f"su anna -c 'cd; umask 077; mkdir -p $(dirname {file}); cat >{file}'", f'user = "anna"\npassword = "{PASSWORD}"\n')

    def is_closed(self, machine):
        """Checks that a node has TLS, users and sandboxes on."""
        self.type(self.desk, f"maree-db-cli --ca ca.pem --endpoint {machine.host} get guide-0-0 2>&1 | grep -c UNAUTHENTICATED", "1")
        self.type(machine, "maree-db-cli node status | grep -E -o '^(TLS|Users|Sandbox): [a-z]+'", "TLS: required\nUsers: closed\nSandbox: on")

    def tls(self):
        return ssl.create_default_context(cadata=self.ca)

    def load(self, machines):
        return Load([machine.host for machine in machines], self.tls() if self.is_locked else None, self.credentials)

    def look_at_console(self, machine, members, is_bft):
        """The guide's dashboard, in Chromium."""
        address = f"{'https' if self.is_locked else 'http'}://{machine.host}:8080/cluster"
        print(f"\n{address}", flush=True)
        login = {"CA": self.ca, "PASSWORD": PASSWORD} if self.is_locked else {}
        command = [f"{ROOT}/gatewayd/web/tools/run", "test/guide.ts", address, "bft" if is_bft else "raft", *(member.name for member in members)]
        self.differences += subprocess.run(command, env={**os.environ, **login}).returncode != 0
