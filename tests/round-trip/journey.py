"""Follows docs/move-from-etcd.md from etcd to Maree-DB and back. The script `run` starts this in new namespaces."""

import argparse
import os
import signal
import subprocess
import sys
import time
from pathlib import Path

import kubeadm
from kubernetes import ApiServer, ObjectWriter
from postgres import Patroni
from programs import Failure, Server, check, run, wait_until
from stores import Etcd, MareeDb

LIMIT_S = 900
# The further time that each step of --scale may take.
LIMIT_PER_SCALE_S = 60


class Journey:
    def __init__(self, patroni_installation: Path, scale: int) -> None:
        self.scale = scale
        self.started = time.monotonic()
        self.announce("Start on etcd")
        self.old_etcd = Etcd("etcd", 2379)
        self.mareedb = MareeDb("mareedb", 2479)
        self.new_etcd = Etcd("new-etcd", 2579)
        kubeadm.issue_certificates()
        self.old_etcd.start()
        self.api = ApiServer(self.old_etcd)
        self.patroni = Patroni(patroni_installation, self.old_etcd, scale)
        self.api.wait_until_ready()
        self.api.create_events("on-etcd", scale)
        self.objects = ObjectWriter(self.api, scale)
        self.verify_clients()

    def announce(self, stage: str) -> None:
        print(f"\n== {stage} (after {time.monotonic() - self.started:.0f} s)")

    def verify_clients(self) -> None:
        self.api.wait_until_ready()
        self.objects.verify()
        self.patroni.verify()

    def prepare(self) -> None:
        self.announce("Prepare")
        self.mareedb.start()
        run(f"{self.mareedb.import_command(self.old_etcd)} --dry-run")

    def rehearse(self) -> None:
        self.announce("Rehearse")
        self.old_etcd.save_snapshot("rehearsal.db")
        run(f"{MareeDb.CLI} import rehearsal.db --space etcd")
        # The cut-over must remove this key, or the comparison fails.
        self.mareedb.etcdctl("put /left-by-the-rehearsal yes")

    def cut_over(self, *, replace: bool) -> None:
        self.announce("Cut over")
        options = "--follow --fence --replace --yes" if replace else "--follow --fence"
        follower = Server("import", f"{self.mareedb.import_command(self.old_etcd)} {options}")
        wait_until("the import follows etcd", lambda: "following:" in follower.log.read_text(), follower)
        self.objects.wait_for_writes()
        self.patroni.pause_and_stop()
        # kube-apiserver is still writing, so only the fence keeps its last writes from being lost.
        follower.type("cutover")
        check(follower.wait() == 0, "the cut-over failed")
        print(follower.log.read_text(), end="")
        self.mareedb.check_is_copy_of(self.old_etcd)
        self.api.server.stop()
        self.api.start(self.mareedb)
        self.old_etcd.stop()
        self.patroni.start_and_resume(self.mareedb)

    def verify(self) -> None:
        self.announce("Verify")
        self.verify_clients()
        self.api.create_events("on-mareedb", self.scale)
        check("etcd API: serving" in run(f"{MareeDb.CLI} cluster status"), "the status does not show the etcd API")
        kubeadm.check_external_etcd(self.mareedb.urls)

    def go_back(self) -> None:
        self.announce("Go back")
        self.patroni.pause_and_stop()
        self.api.server.stop()
        self.mareedb.save_snapshot("back.db")
        self.new_etcd.start_from("back.db")
        self.new_etcd.check_is_copy_of(self.mareedb)
        self.mareedb.stop()
        self.api.start(self.new_etcd)
        self.patroni.start_and_resume(self.new_etcd)
        self.verify_clients()


def enter_scratch_directory(logs: Path) -> None:
    """Works in a file system that only this mount namespace has. It also hides the machine's services from kubeadm."""
    run("ip link set lo up", quiet=True)
    run("mount --no-mtab -t tmpfs -o mode=755 round-trip /run", quiet=True)
    os.umask(0o022)
    os.mkdir("/run/round-trip")
    os.chdir("/run/round-trip")
    os.symlink(logs, "logs")


def main() -> None:
    parser = argparse.ArgumentParser(prog="tests/round-trip/run", description=__doc__)
    parser.add_argument("--logs", type=Path, required=True, help=argparse.SUPPRESS)
    parser.add_argument("--patroni", type=Path, required=True, help=argparse.SUPPRESS)
    # A rehearsal raises the revision by 10^9, which would hide a cut-over that loses etcd's revision.
    parser.add_argument("--rehearse", action="store_true", help="import a snapshot first, and then replace it")
    parser.add_argument("--scale", type=int, default=1, metavar="N", help="use N times the objects and the load")
    arguments = parser.parse_args()
    if arguments.scale < 1:
        parser.error("--scale must be at least 1")
    # In a new PID namespace, this is the first child of the init process.
    if os.getpid() != 2:
        sys.exit("error: start this test with tests/round-trip/run")
    logs, limit_s = arguments.logs, LIMIT_S + LIMIT_PER_SCALE_S * (arguments.scale - 1)
    signal.signal(signal.SIGALRM, lambda *_: sys.exit(f"FAILED: timed out after {limit_s} s. The logs are in {logs}."))
    signal.alarm(limit_s)
    try:
        enter_scratch_directory(logs)
        journey = Journey(arguments.patroni, arguments.scale)
        journey.prepare()
        if arguments.rehearse:
            journey.rehearse()
        journey.cut_over(replace=arguments.rehearse)
        journey.verify()
        journey.go_back()
        journey.announce("Passed")
    except (Failure, subprocess.TimeoutExpired) as error:
        sys.exit(f"FAILED: {error}\nThe logs are in {logs}.")


if __name__ == "__main__":
    main()
