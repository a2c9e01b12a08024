"""The checks of the gate and the soak. See docs/develop/releases.md."""

import re
import tomllib
from pathlib import Path
from typing import NamedTuple


class Check(NamedTuple):
    name: str
    # Only a hang reaches this timeout.
    timeout_minutes: float
    # A bash script. $OUT is a new path for files that are kept with the log.
    command: str
    # A pattern that the log must contain, because a filter that matches no test also exits with 0.
    # The table shows the last match.
    evidence: str = r"\A"
    # The checks whose files this one uses.
    needs: tuple = ()


ROOT = Path(__file__).resolve().parents[2]
VERSION = tomllib.loads((ROOT / "Cargo.toml").read_text())["workspace"]["package"]["version"]
# Each release tries other seeds.
SEED = int("".join(re.findall(r"\d+", VERSION))) * 10000
DEBUG_BUILD = ". .ci/environment;"
PACKAGED = "HOLDFAST_TEST_PROGRAMS=$PWD/target/programs HOLDFAST_TEST_PACKAGES=$PWD/target/artifacts"
# This user has no capabilities, but can use root's build. `fresh-clone` has a real ordinary user.
UNPRIVILEGED = "unshare --map-user=nobody --map-group=nogroup"
CHAOS = "target/debug/holdfast-chaos"
NEXTEST_SUMMARY = r"Summary .* run: (\d+ passed)"

tools = Check("tools", 60, "tests/install-tools release")
debug = Check("debug", 120, ".ci/build", needs=(tools,))
packages = Check("packages", 180, "deploy/release", needs=(tools,))


def guest(scenario):
    return Check(
        f"guest-{scenario}",
        240,
        f"tests/guest/run {scenario} target/programs",
        evidence="GUEST PASSED()",
        needs=(packages,),
    )


GATE = [
    tools,
    debug,
    Check("lints", 60, ".ci/check", needs=(debug,)),
    Check(
        "readme",
        60,
        f"{DEBUG_BUILD} HOLDFAST_TEST_THOROUGH=1 {UNPRIVILEGED} sh -exc 'cargo run -- demo; cargo test --workspace'",
        needs=(debug,),
    ),
    packages,
    Check("system", 180, f"{DEBUG_BUILD} {PACKAGED} tests/run", evidence=NEXTEST_SUMMARY, needs=(debug, packages)),
    Check(
        "chaos",
        120,
        f"""{CHAOS} run --once --clusters 4 --duration 50s --rate 130 --seed {SEED} \\
            --server target/programs/holdfast --out "$OUT"
        """,
        evidence=r"^\d+ kinds of fault on \d+ clusters, 0 failed",
        needs=(debug, packages),
    ),
    Check(
        "wine",
        120,
        "HOLDFAST=target/programs/holdfast MSI=target/artifacts/holdfast-agent.msi tests/wine/run",
        evidence="^WINE PASSED: (.*)",
        needs=(packages,),
    ),
    guest("unlock"),
]

SOAK = [
    # Nothing else compiles this code until hours into the soak.
    Check(
        "types",
        60,
        "cargo check --locked --manifest-path fuzz/Cargo.toml; cargo check --locked --features inject-bugs --bins",
    ),
    # Without network access, the table shows the age of the stored database.
    Check(
        "advisories",
        10,
        """cargo fetch --locked; cargo deny fetch db || echo 'The database was not updated.'
        cargo deny --offline check advisories
        git -C "${CARGO_HOME:-$HOME/.cargo}"/advisory-dbs/advisory-db-*/ log -1 --format='RustSec database of %cs'""",
        evidence="^RustSec database .*",
        needs=(tools,),
    ),
    *(
        Check(
            f"long-chaos-{part}",
            180,
            f"""{CHAOS} run --duration 1810s --rate 115 --seed {SEED + part} \\
                --server target/programs/holdfast --out "$OUT"
            """,
            evidence="^Green",
            needs=(debug, packages),
        )
        for part in (1, 2)
    ),
    Check(
        "seeds",
        480,
        f"{CHAOS} simulate --seeds {SEED}..{SEED + 2000} --jobs $(nproc)",
        evidence="^2,?000 seeds, .*",
        needs=(debug,),
    ),
    Check(
        "models",
        60,
        # An optimised build runs the sequences many times faster.
        """CARGO_PROFILE_DEV_OPT_LEVEL=1 PROPTEST_CASES=2048 cargo test --locked --target-dir target/models \\
            -p holdfast-state --lib -- property:: model:: links::disks:: links::held_keys:: key_access:: \\
            one_administrator:: controls::clock:: retention::erasure::
        """,
        evidence=r"^test result: ok. ([1-9]\d* passed)",
    ),
    Check("fuzz", 240, "fuzz/run 60", evidence=r"^\d+ targets, .*", needs=(tools,)),
    Check(
        "injected-bugs",
        240,
        f'{DEBUG_BUILD} {CHAOS} controls --out "$OUT"',
        evidence=r"^\d+ injected bugs, 0 failed",
        needs=(debug,),
    ),
    Check(
        "ten-years",
        90,
        f"{DEBUG_BUILD} {PACKAGED} tests/run --profile soak ten_years",
        evidence=NEXTEST_SUMMARY,
        needs=(debug, packages),
    ),
    Check(
        "rollout",
        60,
        f"{DEBUG_BUILD} {PACKAGED} tests/run --profile soak -- --skip ten_years",
        evidence=NEXTEST_SUMMARY,
        needs=(debug, packages),
    ),
    Check(
        "disturbed",
        240,
        f"{DEBUG_BUILD} for _ in 1 2 3; do tests/disturbed busy; tests/disturbed paused; done",
        needs=(debug,),
    ),
    guest("laptop"),
    guest("lock"),
    guest("layouts"),
    guest("installer"),
    guest("server"),
    guest("service"),
    # This scenario calls the agent's library through a test program, which no package contains.
    Check("guest-agent", 240, f"{DEBUG_BUILD} tests/guest/run agent", evidence="GUEST PASSED()", needs=(debug,)),
    Check("week", 90, "tests/login/week oidc-provider target/programs/holdfast", needs=(packages,)),
    Check("checklist", 60, "tests/login/checklist target/programs/holdfast", needs=(packages,)),
    Check("syslog", 60, "tests/collectors/check target/programs/holdfast", needs=(packages,)),
    Check(
        "kubernetes",
        60,
        "tests/kubernetes/check target/programs/holdfast",
        evidence="KUBERNETES PASSED()",
        needs=(packages,),
    ),
    Check("debian-13", 60, "tests/release/elsewhere debian-13", needs=(packages,)),
    Check("reproducible", 180, "tests/release/elsewhere reproducible", needs=(packages,)),
    Check("fresh-clone", 120, "tests/release/elsewhere readme"),
]
