"""Runs commands and servers, and waits for conditions."""

import os
import shlex
import subprocess
import time
from collections.abc import Callable
from pathlib import Path

# The limit for one command or condition. It allows for unoptimized executables on a busy machine.
STEP_LIMIT_S = 180
POLL_S = 0.5
# The three machines. Each runs a member of etcd and a node of Maree-DB.
HOSTS = ["127.0.91.1", "127.0.91.2", "127.0.91.3"]


class Failure(Exception):
    """A command has failed, or a check does not hold."""


def check(holds: bool, problem: str) -> None:
    if not holds:
        raise Failure(problem)


def environment() -> dict[str, str]:
    """Leaves out the caller's proxies and credentials."""
    return {"PATH": os.environ["PATH"], "HOME": os.getcwd(), "LC_ALL": "C.UTF-8"}


def run(line: str, *, quiet: bool = False) -> str:
    """Runs a command that must succeed, and returns its standard output."""
    done = subprocess.run(
        shlex.split(line),
        env=environment(),
        stdin=subprocess.DEVNULL,
        capture_output=True,
        text=True,
        timeout=STEP_LIMIT_S,
    )
    transcript = f"$ {line}\n{done.stdout}{done.stderr}"
    check(done.returncode == 0, f"{transcript}The command exited with code {done.returncode}.")
    if not quiet:
        print(transcript, end="")
    return done.stdout


class Server:
    """A background process, whose output is appended to logs/NAME.log."""

    def __init__(self, name: str, line: str) -> None:
        self.name = name
        self.log = Path(f"logs/{name}.log")
        with self.log.open("a") as log:
            print(f"$ {line}", file=log, flush=True)
            self.process = subprocess.Popen(
                shlex.split(line), env=environment(), stdin=subprocess.PIPE, stdout=log, stderr=log, text=True
            )

    def type(self, line: str) -> None:
        assert self.process.stdin
        print(line, file=self.process.stdin, flush=True)

    def wait(self) -> int:
        return self.process.wait(STEP_LIMIT_S)

    def stop(self) -> None:
        check(self.process.poll() is None, f"{self.name} has exited with code {self.process.returncode}")
        self.process.terminate()
        self.wait()


def wait_until(what: str, holds: Callable[[], object], *servers: Server) -> None:
    """Polls a condition, which may raise an error until it holds. Gives up as soon as one of the servers exits."""
    deadline = time.monotonic() + STEP_LIMIT_S
    last_error = ""
    while time.monotonic() < deadline:
        try:
            if holds():
                return
        except (Failure, OSError) as error:
            last_error = f": {error}"
        for server in servers:
            check(server.process.poll() is None, f"{server.name} exited before {what}")
        time.sleep(POLL_S)
    raise Failure(f"timed out waiting until {what}{last_error}")
