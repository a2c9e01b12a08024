"""Tests `run` in a temporary repository with checks of its own."""

import shutil
import subprocess
import sys
import tempfile
import unittest
from pathlib import Path

CHECKS = """
build = Check("build", 1, "echo build >> target/ran; test ! -e target/fail-build")
GATE = [
    build,
    Check("part-1", 1, "echo part-1 >> target/ran; test ! -e target/fail", needs=(build,)),
    Check("part-2", 1, "echo part-2 >> target/ran", needs=(build,)),
]
SOAK = [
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
        self.sh("git init -q; mkdir target; echo target > .gitignore; git add .")
        self.sh("git -c user.name=test -c user.email=test@example.org commit -qm test")

    def sh(self, script):
        return subprocess.check_output(["sh", "-ec", script], cwd=self.root, text=True).strip()

    def check(self, arguments, code, ran=""):
        self.sh(": > target/ran")
        done = subprocess.run(
            [*self.command, *arguments.split()], capture_output=True, text=True, timeout=120, check=False
        )
        self.assertEqual((done.returncode, self.sh("xargs < target/ran")), (code, ran), done)
        return done.stdout + done.stderr

    def test_every_run_repeats_its_checks_and_their_builds(self):
        self.check("gate", 0, "build part-1 part-2")
        self.check("part-2", 0, "build part-2")

    def test_failed_build_stops_the_checks_that_need_it(self):
        self.sh("touch target/fail-build")
        self.assertRegex(self.check("gate", 1, "build"), r"`part-2`.*Not run")

    def test_retry_hides_no_failure(self):
        self.sh("touch target/fail")
        self.check("gate", 1, "build part-1 part-2")
        self.sh("rm target/fail")
        self.check("part-1", 0, "build part-1")
        self.assertRegex(self.sh("grep part-1 target/release-checks/results.md"), r"Failed.*\n.*Passed")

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
            self.assertRegex(process.communicate(timeout=120)[0], r"(?s)0 of 2 .*`daemon`.*Interrupted")
        self.assertFalse(Path("/proc", daemon).exists())


if __name__ == "__main__":
    unittest.main()
