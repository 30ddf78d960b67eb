"""Confirms a sample of a campaign's histories with scripts/porcupine."""

import json
import random
import shutil
import subprocess
from collections import Counter
from pathlib import Path
from typing import Any

# The exit codes that mean that nothing was rejected. `missing_checks` limits how much may remain undecided.
NOT_REJECTED = 0, 3


def api_of(features: list[str]) -> str:
    return "etcd" if "etcd" in features else "native"


def check_sample(directory: Path, features: dict[int, list[str]], commit: str, samples: Path, log: Path) -> int:
    """Checks one of these rounds for each API, and deletes the saved histories unless one fails. Returns 0 or 1."""
    kept = {seed: path for seed in features if (path := directory / f"kept-{seed}").exists()}
    for api in sorted({api_of(features[seed]) for seed in kept}):
        seed = random.choice([seed for seed in kept if api_of(features[seed]) == api])
        command = ["scripts/porcupine", str(kept[seed] / "history.jsonl")]
        with log.open("a") as file:
            print("$", *command, file=file, flush=True)
            result = subprocess.run(command, check=False, text=True, stdout=subprocess.PIPE, stderr=file)
            file.write(result.stdout)
        if result.stdout:
            with samples.open("a") as file:
                print(json.dumps({"commit": commit, "seed": seed, "api": api, **json.loads(result.stdout)}), file=file)
        if result.returncode not in NOT_REJECTED:
            return 1
    for path in kept.values():
        shutil.rmtree(path)
    return 0


def missing_checks(samples: list[Any], features: list[list[str]], rounds_min: int) -> list[str]:
    """Returns a message for each API that has enough rounds with these features, but is mostly unconfirmed."""

    def operations(api: str, verdict: str) -> int:
        return sum(it[verdict]["operations"] for it in samples if it["api"] == api)

    return [
        f"Porcupine has not confirmed most of its sample of the {api} histories"
        for api, rounds in Counter(map(api_of, features)).items()
        if rounds >= rounds_min and operations(api, "confirmed") <= operations(api, "undecided")
    ]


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
