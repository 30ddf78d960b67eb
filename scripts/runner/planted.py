"""Plants each fault of tests/planted-faults.txt, and checks that its test fails in the expected way."""

import json
import os
import re
import subprocess
import sys
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path

# ./test has already built these targets, so cargo only lists them.
BUILD = "cargo build --workspace --locked --features maree-db-server/faults --tests --bin maree-db-chaos"
# A seed does not determine how processes interleave, so a fault gets several rounds. The first violation ends the run.
CHAOS_OPTIONS = "--loopback --protection open --rounds 12 --load-s 3 --rate 400"
# The first five entries only wait, which leaves two workers for the others.
WORKERS = 7
LIMIT_S = 240


@dataclass(frozen=True)
class Entry:
    rule: str
    fault: str
    target: str
    test: str
    failure: str


def read_table() -> list[Entry]:
    lines = [line for line in Path("tests/planted-faults.txt").read_text().splitlines() if line and line[0] != "#"]
    pairs = zip(lines[::2], lines[1::2], strict=True)
    return [Entry(*[*head.split(maxsplit=3), failure.strip()]) for head, failure in pairs]


def find_executables() -> dict[str, str]:
    """Returns the test executables by target name, and the chaos runner."""
    found = {}
    for line in subprocess.check_output([*BUILD.split(), "--message-format=json"], text=True).splitlines():
        artifact = json.loads(line)
        if executable := artifact.get("executable"):
            if artifact["profile"]["test"]:
                found[artifact["target"]["name"]] = executable
            elif artifact["target"]["name"] == "maree-db-chaos":
                found["chaos"] = executable
    return found


def run_test(entry: Entry, executable: str) -> subprocess.CompletedProcess[str]:
    with tempfile.TemporaryDirectory() as directory:
        arguments = [f"::{entry.test}", "--nocapture", "--include-ignored"]
        if entry.target == "chaos":
            arguments = [*CHAOS_OPTIONS.split(), *entry.test.split(), "--dir", directory]
        return subprocess.run(
            ["timeout", "--verbose", "--kill-after=5", str(LIMIT_S), executable, *arguments],
            env={**os.environ, "MAREEDB_PLANTED": entry.fault, "RUST_BACKTRACE": "0"},
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            errors="replace",
            check=False,
        )


def check(entry: Entry, executable: str) -> bool:
    """Prints the verdict. Returns whether the fault was detected, or its test cannot run on this machine."""
    started = time.monotonic()
    result = run_test(entry, executable)
    if result.returncode == 0:
        verdict = "SKIPPED" if "SKIPPED:" in result.stdout else "NOT DETECTED"
    else:
        verdict = "detected" if re.search(entry.failure, result.stdout) else "OTHER FAILURE"
    details = "" if verdict == "detected" else f"MAREEDB_PLANTED={entry.fault} {' '.join(result.args)}\n{result.stdout}"
    seconds = time.monotonic() - started
    print(f"{verdict:>13} {seconds:5.1f} s  {entry.rule} {entry.fault}\n{details}", end="", flush=True)
    return verdict in ("detected", "SKIPPED")


def main() -> bool:
    executables = find_executables()
    with ThreadPoolExecutor(WORKERS) as pool:
        results = list(pool.map(lambda entry: check(entry, executables[entry.target]), read_table()))
    return all(results)


if __name__ == "__main__":
    sys.exit(0 if main() else 1)
