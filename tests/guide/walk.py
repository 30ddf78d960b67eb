"""Acts as an operator who runs commands on the machines and compares the output with the guide's screens."""
import difflib
import os
import re
import ssl
import subprocess
import sys
import threading
import time
import tomllib

from load import Load

ROOT = os.path.dirname(os.path.dirname(os.path.dirname(os.path.abspath(__file__))))
PASSWORD = "correct horse battery"
SETTINGS = "/etc/mareedb/maree-db.toml"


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


def documented_commands(root, after, before):
    """Returns the commands between two passages of docs/install.md."""
    with open(f"{root}/docs/install.md") as file:
        return re.findall(r"(?m)^    [#$] (.*)", file.read().split(after)[1].split(before)[0])


def normalize(text):
    """Returns a screen's lines with sizes, times, rates and spacing normalized, minus three lines not in the guide."""
    text = re.sub(r"(?m)^(Can still lose: \d+ nodes?\.|Licence: .*|Quorum: \d+/\d+\.)$", "", text)
    # This notice and its remedy describe the host, whose disk all machines share.
    text = re.sub(r"(?m)^DISK_SLOW: .*(\n  .*)*", "", text)
    text = re.sub(r"\d+(\.\d+)? [kMGT]?B\b", "N GB", text)
    text = re.sub(r"\d+ms\b", "Nms", text)
    text = re.sub(r"│ [1-9][\d,]* ", "│ N ", text)
    return [" ".join(line.split()) for line in text.splitlines() if line.strip()]


class Walk:
    def __init__(self, package, workstation, is_secure):
        """`workstation` is not a node. `is_secure` adds a CA of the operator's and the strictest policy to the defaults."""
        self.package, self.workstation, self.is_secure = package, workstation, is_secure
        self.differences = 0
        # The headers that clients send once they have credentials.
        self.credentials = {}
        self.create_ca()

    def create_ca(self):
        """Installs the package on the workstation, and creates a new CA with its CLI."""
        self.install_files(self.workstation)
        self.type(self.workstation, "rm -f ca.* && maree-db-cli cert init")
        self.ca = self.workstation.run("cat ca.pem").stdout

    def type(self, machine, command, screen=None):
        """Runs a command as root and exits if it fails. Compares its output with `screen`, if given."""
        print(f"\n{machine.name}# {command}", flush=True)
        done = machine.run(command)
        print(done.stderr + done.stdout, end="", flush=True)
        if done.returncode != 0:
            print(machine.run("journalctl -u mareedb -n 40 --no-pager; maree-db-cli cluster status").stdout)
            sys.exit(f"error: exit code {done.returncode}")
        if screen is not None:
            self.compare(screen, done.stdout)
        return done.stdout

    def type_as_user(self, machine, command, screen=None):
        """Runs a command as an unprivileged user, like the guide's commands with a $ prompt."""
        return self.type(machine, f"su anna -c '{command}'", screen)

    def compare(self, screen, output):
        if normalize(output) != normalize(screen):
            self.differences += 1
            lines = difflib.unified_diff(normalize(screen), normalize(output), "guide", "printed", lineterm="", n=9)
            print("".join(f"    {line}\n" for line in lines), flush=True)

    def install_files(self, machine):
        machine.copy(self.package, "/root/maree-db.deb")
        self.type(machine, "dpkg -i /root/maree-db.deb")

    def install(self, machine, settings):
        """Installs the package, checks that this did not start the server, and writes the configuration."""
        self.install_files(machine)
        self.type(machine, "useradd -m anna")
        self.type(machine, "systemctl is-active mareedb || true", "inactive")
        machine.run(f"cat >{SETTINGS}", settings)
        if self.is_secure:
            self.certify(machine, "required")
        self.type(machine, "maree-db-server --check")

    def certify(self, machine, mode):
        self.type(self.workstation, f"maree-db-cli cert issue {machine.name}={machine.host}")
        machine.run(f"cat >{machine.name}.pem", self.workstation.run(f"cat {machine.name}.pem").stdout)
        self.type(machine, f"maree-db-cli cert install {machine.name}.pem --mode {mode}")

    def start_together(self, machines):
        """Starts a new cluster and returns the seconds that it took to become healthy.

        Also waits until the status reports the replication lag and no pending upgrade.
        """
        threads = [threading.Thread(target=machine.run, args=("systemctl start mareedb",)) for machine in machines]
        for thread in threads:
            thread.start()
        for thread in threads:
            thread.join()
        # Start timing only now, because the unit waits for the network on a freshly booted machine.
        started = time.monotonic()
        for machine in machines:
            self.type(machine, "systemctl is-active mareedb", "active")
        self.type(machines[0], "maree-db-cli cluster wait --limit 2m")
        took = time.monotonic() - started
        for machine in machines:
            self.await_status(machine, lambda output: re.search("Replication lag|BFT tolerance", output) and "UPGRADE_CAN_BE_FINISHED" not in output)
        return took

    def await_status(self, machine, condition):
        deadline = time.monotonic() + 60
        while not condition(output := machine.run("maree-db-cli cluster status").stdout):
            if time.monotonic() > deadline:
                sys.exit(f"error: after a minute {machine.name} still reports:\n{output}")
            time.sleep(0.2)

    def await_healthy(self, machines):
        for machine in machines:
            self.await_status(machine, lambda output: "HEALTHY" in output and "MEMBER_OPEN" not in output)

    def monitor(self, machine):
        """Runs the guide's monitor command, interrupts it, and returns its last screen."""
        output = self.type_as_user(machine, "timeout -s INT 5 maree-db-cli cluster monitor --interval 2s || true")
        return output[output.rfind("┌"):]

    def restart(self, machine):
        self.type(machine, "systemctl restart mareedb && maree-db-cli cluster wait --healthy")

    def add_users(self, machine):
        """Adds an operator and an application user. Anonymous clients are still allowed."""
        self.type(machine, f"echo {PASSWORD} | maree-db-cli user add anna --power admin --write guide-")
        self.type(machine, "maree-db-cli user add till --write guide- --no-password")
        self.type(machine, "maree-db-cli auth on")
        self.credentials = {"Authorization": "Bearer " + machine.run("maree-db-cli user token till").stdout.strip()}

    def log_in(self, machine):
        file = ".config/mareedb/credentials.toml"
        machine.run(f"su anna -c 'cd; umask 077; mkdir -p $(dirname {file}); cat >{file}'", f'user = "anna"\npassword = "{PASSWORD}"\n')

    def check_secure(self, machine):
        """Checks that a node has TLS, authentication and sandboxes enabled."""
        self.type(self.workstation, f"maree-db-cli --ca ca.pem --endpoint {machine.host} get guide-0-0 2>&1 | grep -c UNAUTHENTICATED", "1")
        self.type(machine, "maree-db-cli node status | grep -E -o '^(TLS|Authentication|Sandbox): [a-z]+'", "TLS: required\nAuthentication: closed\nSandbox: on")

    def tls(self):
        return ssl.create_default_context(cadata=self.ca)

    def load(self, machines):
        return Load([machine.host for machine in machines], self.tls() if self.credentials else None, self.credentials)

    def hand_out_credentials(self, machines):
        """Gives the load credentials for a default cluster. In BFT mode, each of `machines` has its own CA."""
        file = tomllib.loads(machines[0].run("maree-db-cli user credentials till --write guide-").stdout)
        users = machines[0].run("maree-db-cli auth export").stdout
        self.ca, self.credentials = file["ca_pem"], {"Authorization": f"Bearer {file['token']}"}
        for machine in machines[1:]:
            machine.run("maree-db-cli auth import -", users)
            self.ca += machine.run("maree-db-cli cert ca").stdout

    def check_console(self, machine, members, is_bft):
        """Checks the guide's dashboard in Chromium."""
        address = f"{'https' if self.is_secure else 'http'}://{machine.host}:8080/cluster"
        print(f"\n{address}", flush=True)
        login = {"CA": self.ca, "PASSWORD": PASSWORD} if self.is_secure else {}
        command = ["node", f"{ROOT}/gatewayd/web/test/guide.ts", address, "bft" if is_bft else "raft", *(member.name for member in members)]
        self.differences += subprocess.run(command, env={**os.environ, **login}).returncode != 0


class SourceWalk(Walk):
    """Follows "Install from source" in docs/install.md. `package` has the clone and what cargo installed from it."""

    def install_files(self, machine):
        for name in os.listdir(f"{self.package}/bin"):
            machine.copy(f"{self.package}/bin/{name}", f"/usr/local/bin/{name}")
        self.type(machine, "ls /usr/local/bin", "maree-db-cli\nmaree-db-server")
        for command in documented_commands(f"{self.package}/clone", "# cargo install", "Continue with"):
            for file in re.findall(r"packaging/\S+", command):
                machine.run(f"mkdir -p {os.path.dirname(file)}")
                machine.copy(f"{self.package}/clone/{file}", file)
            self.type(machine, command)

    def uninstall(self, machine):
        for command in documented_commands(f"{self.package}/clone", "To uninstall, run", "\n## "):
            self.type(machine, command)
