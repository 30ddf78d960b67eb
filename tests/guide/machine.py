"""A Debian machine that runs systemd in a systemd-nspawn container."""
import os
import subprocess
import sys
import time


class Machine:
    def __init__(self, number, base, scratch, cgroup):
        self.base = base
        self.name = f"node{number}"
        self.host = f"192.168.1.{9 + number}"
        self.files = f"{scratch}/{self.name}"
        self.cgroup = f"{cgroup}/{self.name}"

    def boot(self):
        """Boots the machine on an overlay, which leaves the shared root file system unchanged."""
        for folder in ("changed", "work", "root"):
            os.makedirs(f"{self.files}/{folder}")
        overlay = f"lowerdir={self.base},upperdir={self.files}/changed,workdir={self.files}/work"
        subprocess.run(["mount", "-t", "overlay", "overlay", "-o", overlay, f"{self.files}/root"], check=True)
        self.write("/etc/hostname", f"{self.name}\n")
        self.write("/etc/systemd/network/10-guide.network", f"[Match]\nName=host0\n[Network]\nAddress={self.host}/24\n")
        os.makedirs(self.cgroup)
        command = ["systemd-nspawn", "--quiet", "--boot", f"--directory={self.files}/root", f"--machine={self.name}", "--network-bridge=guide",
                   # nspawn's default filter blocks these calls, which are available on a real machine.
                   "--system-call-filter=landlock_create_ruleset landlock_add_rule landlock_restrict_self",
                   # The host may not run systemd, so do not register the machine.
                   "--keep-unit", "--register=no", "--link-journal=no", "--resolv-conf=off", "--timezone=off", "--console=pipe"]
        with open(f"{self.files}/console", "wb") as console:
            self.nspawn = subprocess.Popen(
                command, stdin=subprocess.DEVNULL, stdout=console, stderr=console, preexec_fn=self.enter_cgroup,
                env={**os.environ, "SYSTEMD_NSPAWN_UNIFIED_HIERARCHY": "1"})

    def enter_cgroup(self):
        with open(f"{self.cgroup}/cgroup.procs", "w") as file:
            file.write("0")

    def await_boot(self):
        deadline = time.monotonic() + 60
        while time.monotonic() < deadline and self.nspawn.poll() is None:
            with open(f"/proc/{self.nspawn.pid}/task/{self.nspawn.pid}/children") as file:
                children = file.read().split()
            if children:
                self.init = children[-1]
                if self.run("systemctl is-system-running").stdout == "running\n":
                    return
            time.sleep(0.2)
        with open(f"{self.files}/console", errors="replace") as file:
            sys.exit(f"error: {self.name} did not boot:\n{file.read()}")

    def halt(self):
        """Shuts down the machine and releases its name and address."""
        self.nspawn.terminate()
        self.nspawn.wait(60)
        subprocess.run(["umount", f"{self.files}/root"], check=True)

    def write(self, path, text):
        """Writes a file. Use this only before boot, because the host and the machine must not both write the overlay."""
        os.makedirs(os.path.dirname(f"{self.files}/root{path}"), exist_ok=True)
        with open(f"{self.files}/root{path}", "w") as file:
            file.write(text)

    def run(self, command, stdin_text=None):
        """Runs a command as the machine's root."""
        path = "PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"
        return subprocess.run(["nsenter", "--all", f"--target={self.init}", "env", "-i", path, "sh", "-c", command], capture_output=True,
                              text=True, errors="replace", input=stdin_text, stdin=None if stdin_text else subprocess.DEVNULL, timeout=300)

    def copy(self, file, path):
        """Copies a file in through a process inside the machine, because the host must not write to the overlay."""
        with open(file, "rb") as here:
            enter = ["nsenter", "--all", f"--target={self.init}", "install", "-m", "0755", "/dev/stdin", path]
            subprocess.run(enter, stdin=here, check=True)
