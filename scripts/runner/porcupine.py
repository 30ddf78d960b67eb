"""Confirms a sample of a campaign's histories with scripts/porcupine."""

import json
import random
import shutil
import subprocess
from pathlib import Path
from typing import Any

# The exit codes that mean that nothing was rejected. The totals show how much remained undecided.
NOT_REJECTED = 0, 3


def check_sample(directory: Path, features: dict[int, list[str]], commit: str, samples: Path, log: Path) -> int:
    """Checks one of the rounds with these seeds, and deletes the saved histories unless it fails. Returns 0 or 1."""
    kept = {seed: path for seed in features if (path := directory / f"kept-{seed}").exists()}
    if not kept:
        return 0
    seed = random.choice(list(kept))
    command = ["scripts/porcupine", str(kept[seed] / "history.jsonl")]
    with log.open("a") as file:
        print("$", *command, file=file, flush=True)
        result = subprocess.run(command, check=False, text=True, stdout=subprocess.PIPE, stderr=file)
        file.write(result.stdout)
    if result.stdout:
        api = "etcd" if "etcd" in features[seed] else "native"
        with samples.open("a") as file:
            print(json.dumps({"commit": commit, "seed": seed, "api": api, **json.loads(result.stdout)}), file=file)
    if result.returncode not in NOT_REJECTED:
        return 1
    for path in kept.values():
        shutil.rmtree(path)
    return 0


def totals(samples: list[Any]) -> str:
    """Returns a line for each API."""
    lines = []
    for api in "native", "etcd":
        own = [it for it in samples if it["api"] == api]
        counts = [
            f"{sum(it[verdict]['operations'] for it in own):,} operations on "
            f"{sum(it[verdict]['objects'] for it in own):,} objects {verdict}"
            for verdict in ("confirmed", "undecided", "rejected")
        ]
        lines.append(f"Porcupine on {len(own)} {api} histories: {', '.join(counts)}.")
    return "\n".join(lines)
