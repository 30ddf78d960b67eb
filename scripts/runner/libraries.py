"""Compares the public items of the Rust libraries with those of each release. Run it with scripts/semver."""

import json
import os
import re
import shutil
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from releases import RELEASES

# Each library's package and crate. The other crates of the workspace are parts of the executables or of the tests.
LIBRARIES = {
    "mareedb-api": "mareedb_api",
    "mareedb-client": "mareedb_client",
    "mareedb-tls": "mareedb_tls",
    "mareedb-trust": "mareedb_trust",
    "maree-db-licence": "mareedb_licence",
}
WORK = Path("target/semver").resolve()
RELEASED_CHANGES = Path("tests/system/upgrade/library-changes.txt")
# The lints that report a new field, variant or gRPC method.
ADDITIONS = {
    "constructible_struct_adds_field",
    "enum_variant_added",
    "trait_associated_type_added",
    "trait_method_added",
}
# These types mirror the API and grow with it (docs/clients.md): the code generated from protobuf files, and ErrorCode.
GROWING = re.compile(r"/build/mareedb-api/\w+/out/|\bErrorCode\b")


def describe(source: Path, output: Path) -> None:
    """Saves rustdoc's JSON description of each library that the workspace in `source` has."""
    locked = (source / "Cargo.lock").read_text()
    packages = [package for package in LIBRARIES if f'name = "{package}"' in locked]
    # cargo-semver-checks would use the same options, but ignore the lock file and build the dependencies repeatedly.
    flags = "-Z unstable-options --output-format json --cap-lints allow"
    flags += " --document-private-items --document-hidden-items"
    variables = {"RUSTC_BOOTSTRAP": "1", "RUSTDOCFLAGS": flags, "CARGO_TARGET_DIR": str(WORK / "target")}
    # All versions write to the same files, so cargo must not consider one of them up to date.
    shutil.rmtree(WORK / "target/doc", ignore_errors=True)
    command = ["cargo", "doc", "--quiet", "--locked", "--no-deps", "--lib", *(f"--package={it}" for it in packages)]
    subprocess.run(command, cwd=source, env={**os.environ, **variables}, check=True)
    shutil.rmtree(output, ignore_errors=True)
    (WORK / "target/doc").rename(output)


def describe_release(version: str, commit: str) -> Path:
    """Returns the directory with the descriptions of a release, which are generated once for each compiler."""
    output = WORK / f"{commit}-{subprocess.check_output(['rustc', '--version'], text=True).split()[1]}"
    if not output.exists():
        print(f"reading the libraries of release {version} (first run only)", flush=True)
        archive = subprocess.run(["git", "archive", commit], capture_output=True, check=False)
        if archive.returncode != 0:
            sys.exit(f"error: commit {commit} is not in this clone. Run 'git fetch --unshallow', then retry.")
        source = WORK / f"{commit}-source"
        source.mkdir(parents=True, exist_ok=True)
        subprocess.run(["tar", "-x", "-C", source], input=archive.stdout, check=True)
        # Descriptions are comparable only if one compiler made them. Without this file, rustup uses the repository's.
        (source / "rust-toolchain.toml").unlink(missing_ok=True)
        describe(source, output)
        shutil.rmtree(source)
    return output


def breaking_changes(released: Path, current: Path) -> list[tuple[str, str]]:
    """Returns the lint and the description of each change that a minor release must not make."""
    command = ["cargo-semver-checks", "semver-checks", "--color=never", "--release-type=minor"]
    command += [f"--baseline-rustdoc={released}", f"--current-rustdoc={current}"]
    result = subprocess.run(command, capture_output=True, text=True, check=False)
    failures = re.findall(r"^--- failure (\w+):.*?^Failed in:\n((?:  [^\n]*\n)+)", result.stdout, re.M | re.S)
    if result.returncode != 0 and not failures:
        sys.exit(f"error: cargo-semver-checks failed:\n{result.stdout}{result.stderr}")
    return sorted({(lint, line.strip()) for lint, lines in failures for line in lines.splitlines()})


def is_accepted(version: str, lint: str, change: str) -> bool:
    if version == list(RELEASES)[-1]:
        return lint in ADDITIONS and bool(GROWING.search(change))
    # What a later release has added cannot be removed again. The comparison with the latest one finds new additions.
    listed = tuple(line for line in RELEASED_CHANGES.read_text().splitlines() if line[:1].isdigit())
    return lint in ADDITIONS or f"{version} {lint}: {change}".startswith(listed)


def exhaustive_types(description: Path) -> set[str]:
    """Returns the paths of the public types to which no field or variant can be added without breaking programs."""
    crate = json.loads(description.read_text())
    items: dict[str, Any] = crate["index"]

    def has_private_field(kind: Any) -> bool:
        fields = [] if kind == "unit" else kind["tuple"] if "tuple" in kind else kind["plain"]["fields"]
        return any(items[str(field)]["visibility"] != "public" for field in fields)

    def visit(item_id: int, parent: str, alias: str | None = None) -> Iterator[str]:
        item = items.get(str(item_id))
        # A private module is reachable through `pub use module::*`.
        if not item or (item["visibility"] != "public" and alias is None):
            return
        inner, path = item["inner"], parent if alias == "*" else f"{parent}::{alias or item['name']}"
        if export := inner.get("use"):
            yield from visit(export["id"], parent, "*" if export["is_glob"] else export["name"])
        elif "module" in inner:
            for child in inner["module"]["items"]:
                yield from visit(child, path)
        elif "enum" in inner or ("struct" in inner and not has_private_field(inner["struct"]["kind"])):
            if "non_exhaustive" not in item["attrs"] and not GROWING.search(item["span"]["filename"]):
                yield path

    return set(visit(crate["root"], ""))


def report(subject: str, problems: list[str]) -> bool:
    print(f"{subject}: {'FAILED' if problems else 'ok'}", *problems, sep="\n    ", flush=True)
    return not problems


def main() -> bool:
    releases = {version: describe_release(version, commit) for version, commit in RELEASES.items()}
    print("reading the current libraries", flush=True)
    describe(Path.cwd(), WORK / "current")
    passed = True
    for package, crate in LIBRARIES.items():
        current = WORK / f"current/{crate}.json"
        new_types = exhaustive_types(current)
        for version, directory in releases.items():
            if not (released := directory / current.name).exists():
                continue
            changes = breaking_changes(released, current)
            problems = [f"{lint}: {change}" for lint, change in changes if not is_accepted(version, lint, change)]
            passed &= report(f"{package} against {version}", problems)
            new_types -= exhaustive_types(released)
        problems = [f"{path} needs #[non_exhaustive] or a private field" for path in sorted(new_types)]
        passed &= report(f"{package}, new types", problems)
    return passed


if __name__ == "__main__":
    sys.exit(0 if main() else 1)
