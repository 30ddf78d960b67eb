"""The releases in tests/releases.txt."""

from pathlib import Path

LIST = Path(__file__).resolve().parents[2] / "tests/releases.txt"

# The commit of each version, oldest first.
RELEASES: dict[str, str] = {
    line.split()[0]: line.split()[1] for line in LIST.read_text().splitlines() if line[:1].isdigit()
}
