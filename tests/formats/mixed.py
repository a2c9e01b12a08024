#!/usr/bin/env python3
"""Runs the programs of an earlier commit and today's in one cluster under load: forwards, back, and
forwards again until the upgrade is finished (docs/develop/state-versions.md). Needs root.

The exit code is 0 if all checks pass, 1 if one fails, and 2 if the pair cannot be tested."""

import argparse
import os
import shutil
import subprocess
import sys
import tempfile
import tomllib
from pathlib import Path

from mixed_cluster import Program, upgrade_and_go_back
from releases import REMEDY, isolate, run

ROOT = Path(__file__).resolve().parents[2]
PROGRAMS = ["holdfast", "holdfast-agent"]


def git(*arguments):
    return run("git", "-C", ROOT, *arguments).strip()


def build(source, target, environment):
    command = ["cargo", "build", "--locked", "--package=holdfast", "--bins", "--target-dir", target]
    subprocess.run(command, cwd=source, env=environment, check=True)
    return target / "debug"


def programs_of(commit):
    """Returns the directory with the programs of a commit, which are built on the first call."""
    commit = git("rev-parse", "--verify", f"{commit}^{{commit}}")
    cached = ROOT / "target/earlier" / commit
    if not cached.exists():
        target = cached.with_suffix(".build")
        # Today's lints and Cargo configuration must not apply to an earlier commit.
        lints = ["RUSTC_WORKSPACE_WRAPPER", "CARGO_BUILD_RUSTFLAGS"]
        environment = {name: value for name, value in os.environ.items() if name not in lints}
        environment.update(CARGO_INCREMENTAL="0", CARGO_PROFILE_DEV_DEBUG="none")
        with tempfile.TemporaryDirectory() as source:
            git("archive", "--output", f"{source}/source.tar", commit)
            run("tar", "--extract", "--file", f"{source}/source.tar", "--directory", source)
            built = build(source, target, environment)
        (target / "programs").mkdir(exist_ok=True)
        for name in PROGRAMS:
            shutil.copy(built / name, target / "programs")
        (target / "programs").rename(cached)
        shutil.rmtree(target)
    return cached


def version_of(source):
    """Returns the version of a directory of programs or of a commit, without building anything."""
    if all(Path(source, name).is_file() for name in PROGRAMS):
        return run(Path(source, "holdfast").absolute(), "--version").split()[1]
    manifest = tomllib.loads(git("show", f"{source}:Cargo.toml"))
    return (manifest.get("workspace", {}).get("package") or manifest["package"])["version"]


def directory_of(source):
    return Path(source).resolve() if Path(source, "holdfast").is_file() else programs_of(source)


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("earlier", help="a commit, or a directory with holdfast and holdfast-agent")
    parser.add_argument("--programs", help="the directory of today's programs (default: build them)")
    arguments = parser.parse_args()
    for source in filter(None, [arguments.earlier, arguments.programs]):
        try:
            version = version_of(source)
        except AssertionError as error:
            parser.error(f"{source} is neither a commit nor a directory with both programs: {error}")
        if version.startswith("0.1."):
            parser.error(f"{source} is Holdfast {version}, which forms no cluster with another version: {REMEDY}")
    if os.geteuid() != 0:
        parser.error("the agents and the namespaces need root")
    earlier = directory_of(arguments.earlier)
    today = directory_of(arguments.programs or build(ROOT, ROOT / "target", os.environ))
    # This script starts again inside the namespaces, where nothing can be built.
    sys.argv[1:] = [str(earlier), "--programs", str(today)]
    isolate(earlier)
    logs = Path(tempfile.mkdtemp(prefix="holdfast-mixed-"))
    try:
        upgrade_and_go_back(Program("old", earlier), Program("new", today), logs)
    except (AssertionError, subprocess.TimeoutExpired) as error:
        sys.exit(f"FAILED: {error}\nThe logs are in {logs}")
    shutil.rmtree(logs)


if __name__ == "__main__":
    main()
