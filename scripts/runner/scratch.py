"""The temporary directories of a test run. A test that is killed cannot clean up, so the run does."""

import contextlib
import os
import shutil
import subprocess
import tempfile
from collections.abc import Iterator
from pathlib import Path

MEMORY = "/dev/shm"
MEMORY_BYTES_MIN = 2 << 30


def unmount_below(directory: Path) -> None:
    """Thaws and unmounts the file systems that tests of disk faults have left."""
    for line in reversed(Path("/proc/self/mounts").read_text().splitlines()):
        mount = Path(line.split()[1].replace("\\040", " "))
        if mount.is_relative_to(directory):
            for command in (["fsfreeze", "--unfreeze"], ["umount", "--lazy"]):
                subprocess.run([*command, mount], stderr=subprocess.DEVNULL, check=False)


@contextlib.contextmanager
def scratch_directory(parent: str | None = None) -> Iterator[Path]:
    # The name is short, because the paths of Unix sockets below it are limited to 108 bytes.
    directory = Path(tempfile.mkdtemp(prefix="mdb-", dir=parent)).resolve()
    # Some tests run nodes as other users.
    directory.chmod(0o1777)
    try:
        yield directory
    finally:
        unmount_below(directory)
        shutil.rmtree(directory, ignore_errors=True)


def memory_directory() -> contextlib.AbstractContextManager[Path]:
    """Returns a scratch directory in memory, where fsync is free, or on disk if there is not enough memory."""
    is_usable = os.access(MEMORY, os.W_OK) and shutil.disk_usage(MEMORY).free >= MEMORY_BYTES_MIN
    return scratch_directory(MEMORY if is_usable else None)
