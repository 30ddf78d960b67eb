"""Collects the results of a test run from the files in its report directory, and prints the summary.

- `phases`: scripts/phases.sh appends `TIME start NAME`, then `TIME EXIT_CODE NAME`.
- `junit.xml`: the report of cargo-nextest.
- `doctests`: the output of `cargo test --doc`.
- `steps`: `./test --long` appends `SECONDS STATUS NAME`.
"""

import re
import time
from dataclasses import dataclass
from enum import Enum
from pathlib import Path
from xml.etree import ElementTree

SLOWEST = 10


class Status(Enum):
    PASSED = "passed"
    FAILED = "failed"
    SKIPPED = "skipped"
    NOT_REACHED = "not-reached"


@dataclass(frozen=True)
class Result:
    name: str
    status: Status
    seconds: float = 0
    reason: str = ""


def fields(path: Path) -> list[list[str]]:
    return [line.split(" ", 2) for line in path.read_text().splitlines()] if path.exists() else []


def read_phases(directory: Path) -> list[Result]:
    """Returns the phases in their order. One that was started and never finished has failed."""
    phases: dict[str, Result] = {}
    started: dict[str, int] = {}
    for at, event, name in fields(directory / "phases"):
        if event == "start":
            started[name] = int(at)
            phases[name] = Result(name, Status.FAILED, time.time() - int(at), "stopped")
        elif event == "0":
            phases[name] = Result(name, Status.PASSED, int(at) - started[name])
        else:
            phases[name] = Result(name, Status.FAILED, int(at) - started[name], f"exit code {event}")
    return list(phases.values())


def read_junit(path: Path) -> list[Result]:
    """Parses the JUnit report. A test that is missing a tool or privilege prints a line that starts with SKIPPED."""
    try:
        cases = ElementTree.parse(path).iter("testcase")
    except FileNotFoundError:
        return []
    except ElementTree.ParseError as error:
        return [Result("the report of cargo-nextest cannot be read", Status.FAILED, reason=str(error))]
    results = []
    for case in cases:
        name, seconds = f"{case.get('classname')} {case.get('name')}", float(case.get("time", 0))
        failures = [*case.iter("failure"), *case.iter("error")]
        if failures:
            results.append(Result(name, Status.FAILED, seconds, failures[0].get("type", "")))
        elif skipped := re.search(r"^SKIPPED:? (.*)", case.findtext("system-err", ""), re.MULTILINE):
            results.append(Result(name, Status.SKIPPED, seconds, skipped[1]))
        else:
            results.append(Result(name, Status.PASSED, seconds))
    return results


def read_tests(directory: Path) -> list[Result]:
    results = read_junit(directory / "junit.xml")
    if (doctests := directory / "doctests").exists():
        for name, outcome in re.findall(r"^test (.+) \.\.\. (ok|FAILED)$", doctests.read_text(), re.MULTILINE):
            results.append(Result(name, Status.PASSED if outcome == "ok" else Status.FAILED))
    return results + [Result(name, Status(status), float(took)) for took, status, name in fields(directory / "steps")]


def print_table(title: str, results: list[Result]) -> None:
    if results:
        print(f"\n{title}")
    for result in results:
        minutes, seconds = divmod(round(result.seconds), 60)
        print(f"{minutes:>5}:{seconds:02}  {result.name}" + (f" ({result.reason})" if result.reason else ""))


def print_skipped(results: list[Result]) -> None:
    for reason in sorted({result.reason for result in results}):
        names = sorted(result.name for result in results if result.reason == reason)
        print(f"\nSkipped, in whole or in part: {reason}", *names, sep="\n    ")


def print_summary(directory: Path, seconds: float, problems: list[str]) -> bool:
    """Prints the summary, and returns whether the run has passed. `problems` are failures of the run as a whole."""
    phases, tests = read_phases(directory), read_tests(directory)

    def having(status: Status, results: list[Result]) -> list[Result]:
        return [result for result in results if result.status is status]

    # A phase counts as a failure only if no test explains it.
    failed = having(Status.FAILED, tests) or having(Status.FAILED, phases)
    failed += [Result(problem, Status.FAILED) for problem in problems]
    timed = [test for test in tests if test.seconds > 0]
    print_table("Phases", [*phases, Result("total", Status.PASSED, seconds)])
    print_table("Slowest tests", sorted(timed, key=lambda test: -test.seconds)[:SLOWEST])
    print_skipped(skipped := having(Status.SKIPPED, tests))
    print_table("Not reached within the time budget", having(Status.NOT_REACHED, tests))
    print_table("FAILED", failed)
    print(f"\n{len(having(Status.PASSED, tests))} passed, {len(failed)} failed, {len(skipped)} skipped", flush=True)
    return not failed
