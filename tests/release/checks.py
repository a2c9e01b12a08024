"""The checks of a release. Those that most often force a change of the product come first."""

import re
import tomllib
from pathlib import Path
from typing import NamedTuple


class Check(NamedTuple):
    name: str
    timeout_minutes: float
    # A bash script. $OUT is a new path for files that are kept with the log.
    command: str
    # The paths in UNCOMPILED that the check reads.
    reads: str = ""
    # A pattern that the log must contain, because a filter that matches no test also exits with 0.
    # The table shows the last match.
    evidence: str = r"\A"
    # The checks whose files this one uses.
    needs: tuple = ()
    # The files for other checks. They are built again if they have been changed or removed.
    makes: str = ""
    # Whether the result depends on more than the commit, so that it is never reused.
    repeats: bool = False


# No shipped program is compiled from these paths. Every check counts as reading all other files.
UNCOMPILED = ["*.md", ".github/**", "benches/**", "chaos/**", "docs/**", "findings/**", "fuzz/**", "tests/**"]
ROOT = Path(__file__).resolve().parents[2]
VERSION = tomllib.loads((ROOT / "Cargo.toml").read_text())["workspace"]["package"]["version"]
# The commit of each release, oldest first.
RELEASES = {"0.1.0": "eb63a8ae", "0.2.0": "bcf11e0d"}
# 0.1.0 forms no cluster with a later version, so 0.2.0 is mixed with its own programs.
MIXABLE = [commit for version, commit in RELEASES.items() if version not in ("0.1.0", VERSION)]
PREVIOUS = MIXABLE[-1] if MIXABLE else "target/programs"
# Each release tries other seeds.
SEED = int("".join(re.findall(r"\d+", VERSION))) * 10000
MANUAL = "docs :!docs/develop :!docs/decisions"
HOSTS = "docs/install docs/operate tests/cluster/installation tests/login"
CI_BUILD = ". .ci/environment;"
CLUSTER_TEST = "cargo test --workspace --locked --test cluster"
ONE_TEST = "^test result: ok. (1 passed)"
CHAOS = "target/debug/holdfast-chaos"
REAL_PACKAGES = "HOLDFAST_TEST_PACKAGES=$PWD/target/artifacts"

tools = Check("tools", 30, "tests/install-tools release", repeats=True)
harness = Check("harness", 60, f"{CI_BUILD} cargo build --locked -p holdfast-chaos", reads="chaos", makes=CHAOS)
packages = Check(
    "packages", 150, "deploy/release", reads=MANUAL, needs=(tools,), makes="target/artifacts/* target/programs/*"
)

CHECKS = [
    tools,
    # Without network access, the table shows the age of the stored database.
    Check(
        "advisories",
        10,
        """cargo fetch --locked; cargo deny fetch db || echo 'The database was not updated.'
        cargo deny --offline check advisories
        git -C "${CARGO_HOME:-$HOME/.cargo}"/advisory-dbs/advisory-db-*/ log -1 --format='RustSec database of %cs'""",
        evidence="^RustSec database .*",
        needs=(tools,),
        repeats=True,
    ),
    # CI omits this code. An error that a later build found would invalidate hours of checks.
    Check(
        "types",
        60,
        """deploy/windows/cargo check --bins; cargo check --locked --manifest-path fuzz/Cargo.toml
        cargo check --locked --features inject-bugs --bins""",
        reads="fuzz",
        needs=(tools,),
    ),
    Check("ci", 120, ".ci/run", reads="."),
    Check(
        "long",
        150,
        f"{CI_BUILD} tests/run long",
        reads=f"tests chaos {MANUAL} :!tests/release :!tests/guest :!tests/wine",
    ),
    # Only this optimised build shows whether the program imports a function that Windows lacks.
    Check("msi", 90, "deploy/windows/package", needs=(tools,)),
    Check(
        "ten-years",
        60,
        f"{CI_BUILD} {CLUSTER_TEST} ten_years -- --ignored",
        reads="tests/cluster tests/quick-cryptsetup.sh",
        evidence=ONE_TEST,
        needs=(tools,),
    ),
    packages,
    Check(
        "upgrade",
        90,
        f"""mkdir "$OUT"
        old=$(cd tests/formats; python3 -B -c 'import mixed; print(mixed.programs_of("{RELEASES["0.1.0"]}"))')
        {REAL_PACKAGES} unshare --mount --net python3 -B tests/cluster/installation/install/from_first_release.py \\
            target/programs/holdfast{{,-agent}} "$OUT" "$old"
        """,
        reads=f"{HOSTS} tests/formats/*.py",
        evidence="^UPGRADE PASSED: (.*)",
        needs=(tools, packages),
    ),
    Check(
        "mixed",
        90,
        f"tests/formats/mixed.py {PREVIOUS} --programs target/programs",
        reads="tests/formats",
        needs=(tools, packages),
    ),
    Check(
        "installation",
        30,
        f"""mkdir "$OUT"; {REAL_PACKAGES} unshare --mount --net \\
        python3 -B tests/cluster/installation/install/manual.py target/programs/holdfast{{,-agent}} "$OUT"
        """,
        reads=HOSTS,
        needs=(tools, packages),
    ),
    harness,
    *(
        Check(
            f"chaos-{part}",
            60,
            f'{CHAOS} run --duration 1810s --rate 115 --seed {SEED + part} --server target/programs/holdfast --out "$OUT"',
            reads="chaos",
            evidence="^Green",
            needs=(tools, harness, packages),
        )
        for part in (1, 2)
    ),
    *(
        Check(
            f"simulation-{part + 1}",
            120,
            f"{CHAOS} simulate --seeds {SEED + part * 500}..{SEED + part * 500 + 500} --jobs $(nproc)",
            reads="chaos tests/simulation",
            evidence="^500 seeds, .*",
            needs=(harness,),
        )
        for part in range(4)
    ),
    Check(
        "controls",
        120,
        f'CARGO_INCREMENTAL=0 {CHAOS} controls --out "$OUT"',
        reads="chaos tests/simulation",
        evidence=r"^\d+ injected bugs, 0 failed",
        needs=(tools, harness),
    ),
    Check(
        "wine",
        120,
        "HOLDFAST=target/programs/holdfast MSI=target/artifacts/holdfast-agent.msi tests/wine/run",
        reads="tests/wine tests/windows tests/*.toml",
        evidence="^WINE PASSED: (.*)",
        needs=(tools, packages),
    ),
    *(
        Check(
            f"guest-{layout}",
            90,
            f"GUEST_LAYOUTS={layout} tests/guest/run laptop target/programs",
            reads="tests/guest",
            evidence="GUEST PASSED()",
            needs=(tools, packages),
        )
        for layout in ("lvm", "btrfs")
    ),
    Check(
        "guest-unlock",
        90,
        "tests/guest/run unlock target/programs",
        reads="tests/guest",
        evidence="GUEST PASSED()",
        needs=(tools, packages),
    ),
    Check(
        "guest-server",
        90,
        "tests/guest/run server target/programs",
        reads="tests/guest docs/install/by-hand.md",
        needs=(tools, packages),
    ),
    Check(
        "week",
        45,
        "tests/login/week oidc-provider target/programs/holdfast",
        reads="tests/login",
        needs=(tools, packages),
    ),
    Check("fuzz", 150, "fuzz/run 60", reads="fuzz", evidence=r"^\d+ targets, .*", needs=(tools,)),
    Check(
        "debian-13",
        30,
        "tests/release/elsewhere debian-13",
        reads=f"tests/release/elsewhere {MANUAL}",
        needs=(tools, packages),
    ),
    Check(
        "reproducible",
        150,
        "tests/release/elsewhere reproducible",
        reads=f"tests/release/elsewhere {MANUAL}",
        needs=(packages,),
    ),
    Check("readme", 120, "tests/release/elsewhere readme", reads="."),
]
