"""Finds and stops the processes that this one has started, directly or not."""

import contextlib
import ctypes
import os
import signal
import time
from dataclasses import dataclass
from pathlib import Path

PR_SET_CHILD_SUBREAPER = 36
POLL_S = 0.05


@dataclass(frozen=True)
class Process:
    pid: int
    depth: int
    command: str

    def __str__(self) -> str:
        return f"{self.pid:>8}  {'  ' * self.depth}{self.command[:200]}"


def adopt_orphans() -> None:
    """Makes this process the parent of every descendant whose own parent exits, so that none can escape `descendants`."""
    if ctypes.CDLL(None, use_errno=True).prctl(PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0) != 0:
        raise OSError(ctypes.get_errno(), "prctl(PR_SET_CHILD_SUBREAPER)")


def descendants() -> list[Process]:
    """Returns the running descendants of this process, each one before its children."""
    children: dict[int, list[tuple[int, str]]] = {}
    for entry in Path("/proc").glob("[0-9]*"):
        try:
            name, _, rest = (entry / "stat").read_text(errors="replace").partition("(")[2].rpartition(")")
            command = (entry / "cmdline").read_text(errors="replace").replace("\0", " ").strip()
        except OSError:
            continue
        state, parent = rest.split()[:2]
        if state != "Z":
            children.setdefault(int(parent), []).append((int(entry.name), command or f"[{name}]"))

    def below(parent: int, depth: int) -> list[Process]:
        found: list[Process] = []
        for pid, command in children.get(parent, []):
            found += [Process(pid, depth, command), *below(pid, depth + 1)]
        return found

    return below(os.getpid(), 0)


def signal_descendants(number: signal.Signals) -> None:
    for process in descendants():
        with contextlib.suppress(ProcessLookupError, PermissionError):
            os.kill(process.pid, number)


def wait_for_descendants(limit_s: float) -> list[Process]:
    """Waits until no descendant runs, and returns those that still do after the time limit."""
    deadline = time.monotonic() + limit_s
    while (running := descendants()) and time.monotonic() < deadline:
        time.sleep(POLL_S)
    return running


def stop_descendants(grace_s: float) -> None:
    """Asks all descendants to exit, and kills those that have not after the grace period."""
    signal_descendants(signal.SIGTERM)
    wait_for_descendants(grace_s)
    # A process may fork while it is being killed. One that waits for a frozen file system cannot be killed at all.
    for _ in range(10):
        signal_descendants(signal.SIGKILL)
        if not wait_for_descendants(0.5):
            return
