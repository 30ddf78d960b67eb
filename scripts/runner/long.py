"""Runs the searches and long runs of `./test --long` within a time budget, and reports what it did not reach."""

import argparse
import os
import random
import shlex
import shutil
import subprocess
import sys
import time
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path

import processes
from releases import LATEST
from report import Status

BIN = Path(os.environ.get("CARGO_TARGET_DIR", "target")) / "debug"
# A step that would get less time than this is not started.
STEP_MIN_S = 10
# An open-ended step finishes its current seed or round after its deadline. Beyond this overrun, it is considered hung.
OVERRUN_S = 600


@dataclass(frozen=True)
class Step:
    name: str
    # Returns the command, given the seconds that the step may take.
    command: Callable[[float], str]
    # An open-ended step uses all the time that it is given. Any other one has a fixed amount of work.
    is_open_ended: bool = False
    # The reason why the step cannot run on this machine, if any.
    skip_reason: str = ""


def fixed(name: str, command: str) -> Step:
    return Step(name, lambda _: command)


def planted(_: int) -> list[Step]:
    """Repeats the search for each planted fault. Faults with a low recorded seed are found fastest and run first."""
    recorded = [line.split() for line in Path("tests/sim/planted-seeds.txt").read_text().splitlines()]
    faults = [fault for fault, _ in sorted(recorded, key=lambda line: int(line[1]))]
    return [fixed(fault, f"{BIN}/mareedb-sim --planted {fault}") for fault in faults]


def rules(_: int) -> list[Step]:
    """Runs the slow security tests, and checks that tests detect the faults of tests/planted-faults.txt."""
    return [
        fixed("slow tests", "./test --profile long --run-ignored only security::"),
        fixed("planted faults", "python3 scripts/runner/planted.py"),
    ]


def system(_: int) -> list[Step]:
    """Runs the slow system tests that belong to no other job."""
    others = "test(/^(etcd|security)::/)"
    return [fixed("slow tests", f"./test --profile long --run-ignored only -E 'binary(system) & not {others}'")]


def seeds(first: int) -> list[Step]:
    def step(name: str, options: str) -> Step:
        return Step(name, lambda s: f"{BIN}/mareedb-sim {options} --seeds {first}.. --limit-s {s:.0f}", True)

    return [step("raft", ""), *(step(mode, f"--{mode}") for mode in ("bft", "partitions", "etcd", "transactions"))]


def crash(_: int) -> list[Step]:
    """Runs the crash suite of storaged with increasing numbers of seeds."""
    tests = "binary(crash) | test(crash) | test(corruption_of_acknowledged)"
    suite = f"./test --profile long -E 'package(mareedb-storaged) & ({tests})'"
    return [fixed(f"{count} seeds", f"env CRASH_SEEDS={count} {suite}") for count in (200, 1000, 5000)]


def etcd(first: int) -> list[Step]:
    """Runs the slow tests of the etcd API, and compares it with a real etcd, one seed after another."""
    test = "./test --profile long --no-capture etcd::differential"
    return [
        fixed("slow tests", "./test --profile long --run-ignored only etcd::"),
        Step("differential", lambda s: f"env ETCD_SEED={first} ETCD_SECONDS={s:.0f} {test}", True),
    ]


def splits(first: int) -> list[Step]:
    """Compares a cluster that is being split with one that has a single partition, one seed after another."""
    test = "./test --profile long --no-capture partitions::differential"
    return [Step("differential", lambda s: f"env SPLIT_SEED={first} SPLIT_SECONDS={s:.0f} {test}", True)]


def kubernetes_skip_reason() -> str:
    """A MAREEDB_KUBERNETES that is wrong makes the step fail instead."""
    can_run = (os.environ.get("MAREEDB_KUBERNETES") or shutil.which("kube-apiserver")) and os.geteuid() == 0
    return "" if can_run else "this needs root, and kube-apiserver in MAREEDB_KUBERNETES or PATH"


def kubernetes(_: int) -> list[Step]:
    """Runs a real kube-apiserver on Events and on 1 GB of objects, while daemons are killed."""
    command = f"{BIN}/maree-db-bench kubernetes-startup --dir {BIN.parent}/kubernetes-startup"
    return [Step("startup", lambda _: command, skip_reason=kubernetes_skip_reason())]


def round_trip(_: int) -> list[Step]:
    """Moves a real kube-apiserver and a real Patroni from etcd to Maree-DB and back."""
    reason = kubernetes_skip_reason()
    return [
        Step("direct", lambda _: "tests/round-trip/run", skip_reason=reason),
        Step("rehearsed", lambda _: "tests/round-trip/run --rehearse", skip_reason=reason),
    ]


def soak(first: int) -> list[Step]:
    def step(name: str, options: str) -> Step:
        runner = f"{BIN}/maree-db-chaos {options} --seed {first} --dir {BIN.parent}/chaos/{name}"
        return Step(name, lambda s: f"{runner} --minutes {s / 60:.2f}", True)

    return [
        step("three-nodes", "--rate 300"),
        step("five-nodes-users", "--nodes 5 --protection users --rate 150"),
        step("partitions", "--partitions --rate 150"),
        step("etcd", "--etcd --rate 300"),
        step("etcd-partitions-users", "--etcd --partitions --protection users --rate 150"),
        step("mixed", "--mixed --rate 150"),
        step("bft", "--bft --rate 50 --clients 2"),
    ]


def kubernetes_soak(_: int) -> list[Step]:
    """Runs a Kubernetes cluster's load. Whether the resource usage levels off is judged only after an hour."""
    reason = "" if os.geteuid() == 0 else "this needs root"
    soak = f"{BIN}/maree-db-bench soak --dir {BIN.parent}/soak --json {BIN.parent}/soak.json"
    return [Step("soak", lambda s: f"{soak} --seconds {s:.0f}", True, reason)]


def porcupine(_: int) -> list[Step]:
    """Checks histories of real nodes with a checker from outside this project."""
    return [fixed("histories", "tests/porcupine/run")]


def guide(_: int) -> list[Step]:
    parts = "raft", "bft", "sizes", "discovery", "source", f"from-{LATEST}"
    return [fixed(part, f"scripts/guide {part}") for part in parts]


def docs(_: int) -> list[Step]:
    """Checks the documentation comments of all crates."""
    return [fixed("rustdoc", "env -u RUSTC_WORKSPACE_WRAPPER scripts/lints docs")]


def models(_: int) -> list[Step]:
    """Checks the models of protocols with Spin."""
    return [fixed("all models", "tests/models/run")]


# Each job with its share of the budget. The time that a job does not use goes to the later ones.
JOBS: dict[str, tuple[int, Callable[[int], list[Step]]]] = {
    "docs": (1, docs),
    "models": (1, models),
    "rules": (1, rules),
    "system": (1, system),
    "planted": (3, planted),
    "crash": (1, crash),
    "guide": (4, guide),
    "etcd": (1, etcd),
    "splits": (1, splits),
    "kubernetes": (1, kubernetes),
    "round-trip": (1, round_trip),
    "porcupine": (1, porcupine),
    "kubernetes-soak": (1, kubernetes_soak),
    "seeds": (2, seeds),
    "soak": (2, soak),
}


def run_step(step: Step, seconds: float) -> Status:
    if step.skip_reason:
        print(f"\nSKIPPED: {step.name}: {step.skip_reason}", flush=True)
        return Status.SKIPPED
    if seconds < STEP_MIN_S:
        return Status.NOT_REACHED
    command = step.command(seconds)
    print(f"\n$ {command}", flush=True)
    # Without this variable, a nested ./test prints its own summary and does not write into this run's.
    environment = {name: value for name, value in os.environ.items() if name != "MAREEDB_REPORT"}
    process = subprocess.Popen(shlex.split(command), env=environment)
    try:
        code = process.wait(seconds + OVERRUN_S if step.is_open_ended else seconds)
    except subprocess.TimeoutExpired:
        processes.stop_descendants(grace_s=20)
        process.wait()
        if step.is_open_ended:
            return Status.FAILED
        print("\nThe time budget stopped this step. Tests that it interrupted do not count as failures.", flush=True)
        return Status.NOT_REACHED
    return Status.PASSED if code == 0 else Status.FAILED


def run_job(job: str, steps: list[Step], deadline: float) -> bool:
    """Returns whether no step has failed."""
    statuses = []
    for index, step in enumerate(steps):
        started = time.monotonic()
        sharing = len(steps) - index if step.is_open_ended else 1
        statuses.append(run_step(step, (deadline - started) / sharing))
        with (Path(os.environ["MAREEDB_REPORT"]) / "steps").open("a") as file:
            print(f"{time.monotonic() - started:.1f} {statuses[-1].value} {job}: {step.name}", file=file)
    return Status.FAILED not in statuses


def parse_arguments(arguments: list[str]) -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="./test --long", description=__doc__)
    parser.add_argument("--minutes", type=int, default=120, help="the time budget, without the build (default: 120)")
    parser.add_argument("--seed", type=int, help="the first seed of the sweeps and the soak (default: a random one)")
    parser.add_argument("jobs", nargs="*", metavar="JOB", help=f"any of {', '.join(JOBS)} (default: all)")
    parsed = parser.parse_args(arguments)
    if unknown := [job for job in parsed.jobs if job not in JOBS]:
        parser.error(f"there is no job '{unknown[0]}'. The jobs are {', '.join(JOBS)}")
    if parsed.minutes < 1:
        parser.error("--minutes must be at least 1")
    return parsed


def main() -> bool:
    arguments = parse_arguments(sys.argv[1:])
    if "MAREEDB_REPORT" not in os.environ:
        # ./test first has the arguments checked, before anything is built.
        return True
    # A step that is stopped may leave orphans, which must not run beside the next one.
    processes.adopt_orphans()
    first = random.randrange(10**9) if arguments.seed is None else arguments.seed
    jobs = [job for job in JOBS if job in (arguments.jobs or JOBS)]
    deadline = time.monotonic() + arguments.minutes * 60
    passed = True
    for index, job in enumerate(jobs):
        share, steps = JOBS[job]
        now = time.monotonic()
        seconds = (deadline - now) * share / sum(JOBS[later][0] for later in jobs[index:])
        passed &= run_job(job, steps(first), now + seconds)
    return passed


if __name__ == "__main__":
    sys.exit(0 if main() else 1)
