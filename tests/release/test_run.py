"""Tests `run` in a temporary repository with checks of its own."""

import shutil
import subprocess
import sys
import tempfile
import unittest
from pathlib import Path

CHECKS = """
build = Check("build", 1, "echo build >> target/ran; touch target/program", makes="target/program")
CHECKS = [
    build,
    Check("part-1", 1, "echo part-1 >> target/ran; test ! -e target/fail", reads="docs", needs=(build,)),
    Check("part-2", 1, "echo part-2 >> target/ran", needs=(build,)),
    Check("silent", 1, "true", evidence="1 passed"),
    Check("slow", 0.001, "sleep 600"),
    Check("dirty", 1, "touch new"),
    Check("daemon", 1, "setsid --fork sh -c 'echo $$ > target/fifo; exec sleep 600'; exec sleep 600"),
]
"""


class RunTest(unittest.TestCase):
    def setUp(self):
        self.root = Path(self.enterContext(tempfile.TemporaryDirectory()))
        scripts = shutil.copytree(Path(__file__).parent, self.root / "tests/release")
        (scripts / "checks.py").write_text((scripts / "checks.py").read_text() + CHECKS)
        shutil.copy(Path(__file__).parents[2] / "Cargo.toml", self.root)
        self.command = [sys.executable, "-B", scripts / "run"]
        self.first = self.commit("git init -q; mkdir docs target; echo target > .gitignore")

    def sh(self, script):
        return subprocess.check_output(["sh", "-ec", script], cwd=self.root, text=True).strip()

    def commit(self, change):
        commit = "git add .; git -c user.name=test -c user.email=test@example.org commit -qm test"
        return self.sh(f"{change}; {commit}; git rev-parse --short=8 HEAD")

    def check(self, arguments, code, ran=""):
        self.sh(": > target/ran")
        done = subprocess.run(
            [*self.command, *arguments.split()], capture_output=True, text=True, timeout=120, check=False
        )
        self.assertEqual((done.returncode, self.sh("xargs < target/ran")), (code, ran), done)
        return done.stdout + done.stderr

    def test_result_is_kept_until_an_input_changes(self):
        self.check("part", 0, "build part-1 part-2")
        second = self.commit("touch docs/page.md")
        self.assertRegex(self.check("part", 0, "part-1"), rf"part-1` . {second} . Passed.*\n.*{self.first} . Passed")
        self.commit("mkdir unknown; touch unknown/page.md")
        self.assertIn("`part-2` | | **Not run**", self.check("--status part", 1))

    def test_retry_hides_no_failure_and_rebuilds_missing_programs(self):
        self.sh("touch target/fail")
        self.check("part", 1, "build part-1 part-2")
        self.sh("rm target/fail target/program")
        self.assertRegex(self.check("part", 0, "build part-1"), r"`part-1`.*Failed.*\n.*`part-1`.*Passed")

    def test_missing_evidence_timeout_and_changed_tree_do_not_pass(self):
        self.check("unknown", 2)
        self.assertRegex(self.check("silent slow dirty build", 1), r"`silent`.*Failed.*\n.*Timed out.*\n.*Invalid")
        self.assertIn("git status", self.check("build", 1))

    def test_interruption_stops_a_daemon(self):
        self.sh("mkfifo target/fifo")
        with subprocess.Popen([*self.command, "daemon", "build"], stdout=subprocess.PIPE, text=True) as process:
            daemon = self.sh("timeout 60 cat target/fifo")
            self.assertIn("Another run", self.check("build", 1))
            process.terminate()
            self.assertRegex(process.communicate(timeout=120)[0], r"(?s)0 of 7 .*`daemon`.*Interrupted")
        self.assertFalse(Path("/proc", daemon).exists())


if __name__ == "__main__":
    unittest.main()
