"""The latest release in tests/releases.txt."""

from pathlib import Path

LIST = Path(__file__).resolve().parents[2] / "tests/releases.txt"

# Rolling upgrades are tested from this release.
LATEST, LATEST_COMMIT = [line for line in LIST.read_text().splitlines() if line[:1].isdigit()][-1].split()[:2]
