#!/usr/bin/env python3
"""Runs the programs of an earlier commit and today's in one cluster under load: forwards, back, and
forwards again until the upgrade is finished (docs/develop/state-versions.md). Needs root."""

import argparse
import os
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[1] / "support"))
from cluster import REPOSITORY, run
from mixed_cluster import Program, upgrade_and_go_back
from releases import isolated

PROGRAMS = ["holdfast", "holdfast-agent"]


def git(*arguments):
    return run("git", "-C", REPOSITORY, *arguments).strip()


def build(source, target, environment):
    command = ["cargo", "build", "--locked", "--package=holdfast", "--bins", "--target-dir", target]
    subprocess.run(command, cwd=source, env=environment, check=True)
    return target / "debug"


def programs_of(commit):
    """Returns the directory with the programs of a commit, which are built on the first call."""
    commit = git("rev-parse", "--verify", f"{commit}^{{commit}}")
    cached = REPOSITORY / "target/earlier" / commit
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


def directory_of(source):
    return Path(source).resolve() if Path(source, "holdfast").is_file() else programs_of(source)


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("earlier", help="a commit, or a directory with holdfast and holdfast-agent")
    parser.add_argument("--programs", help="the directory of today's programs (default: build them)")
    parser.add_argument(
        "--test-version", action="store_true", help="give today's servers the test version, which needs a debug build"
    )
    arguments = parser.parse_args()
    if os.geteuid() != 0:
        parser.error("the agents and the namespaces need root")

    earlier = directory_of(arguments.earlier)
    today = directory_of(arguments.programs or build(REPOSITORY, REPOSITORY / "target", os.environ))
    # This script starts again inside the namespaces, where nothing can be built.
    sys.argv[1:] = [str(earlier), "--programs", str(today)]
    if arguments.test_version:
        sys.argv.append("--test-version")

    with isolated(earlier):
        upgrade_and_go_back(Program("old", earlier), Program("new", today, arguments.test_version))


if __name__ == "__main__":
    main()
