"""Runs a test script, cleans up its processes and files, and prints the summary.

Usage: supervise.py COMMAND [ARGUMENT ...]

The script has no time limit, because a build takes as long as the machine needs. Each test has its own.
"""

import os
import signal
import subprocess
import sys
import time

import processes
import report
import scratch

# The time that cargo-nextest gets to stop its tests and print their output.
GRACE_S = 15
# The time that the children of the last test get to notice that it has exited.
LEFTOVER_S = 5
STOP_SIGNALS = {signal.SIGINT, signal.SIGTERM, signal.SIGHUP}


class Stopped(Exception):
    """Raised when the script must be stopped early."""


def wait_for_exit(pid: int) -> int:
    """Returns the exit code of a child, and reaps adopted processes meanwhile. The signals it waits for must be blocked."""
    # A signal that was ignored at the start, as by nohup, stays ignored.
    signals = {number for number in STOP_SIGNALS if signal.getsignal(number) != signal.SIG_IGN} | {signal.SIGCHLD}
    while True:
        exited, status = os.waitpid(-1, os.WNOHANG)
        if exited == pid:
            return os.waitstatus_to_exitcode(status)
        if exited != 0:
            continue
        received = signal.sigwaitinfo(signals)
        if received.si_signo != signal.SIGCHLD:
            raise Stopped(f"the run was interrupted by {signal.Signals(received.si_signo).name}")


def print_processes(why: str, running: list[processes.Process]) -> None:
    print(f"\nerror: {why}. These processes are still running, and are stopped now:", *running, sep="\n", flush=True)


def supervise(command: list[str]) -> bool:
    started = time.monotonic()
    processes.adopt_orphans()
    with scratch.scratch_directory() as directory, scratch.memory_directory() as memory:
        results = directory / "report"
        results.mkdir()
        variables = {"TMPDIR": str(directory), "MAREEDB_MEMORY_TMPDIR": str(memory), "MAREEDB_REPORT": str(results)}
        script = subprocess.Popen(command, env={**os.environ, **variables})
        signal.pthread_sigmask(signal.SIG_BLOCK, {*STOP_SIGNALS, signal.SIGCHLD})
        problems = []
        try:
            code = wait_for_exit(script.pid)
            if code != 0 and all(phase.status is report.Status.PASSED for phase in report.read_phases(results)):
                problems.append(f"{command[0]} exited with code {code}")
            if code == 0 and not report.read_tests(results):
                problems.append("no test has reported a result")
            scratch.unmount_below(directory)
            if running := processes.wait_for_descendants(LEFTOVER_S):
                problems.append("the tests left processes behind")
                print_processes(problems[-1], running)
        except Stopped as why:
            problems.append(str(why))
            print_processes(problems[-1], processes.descendants())
        finally:
            # Clean up even if printing failed, for example because the terminal was closed.
            scratch.unmount_below(directory)
            processes.stop_descendants(GRACE_S)
        return report.print_summary(results, time.monotonic() - started, problems)


if __name__ == "__main__":
    sys.exit(0 if supervise(sys.argv[1:]) else 1)
