"""Runs a section of docs/guides/migration-tools.md in a temporary project."""

import json
import os
import re
import subprocess
import unittest
from contextlib import ExitStack
from itertools import islice
from pathlib import Path
from tempfile import TemporaryDirectory

from database import DIALECT, scratch_database

ROOT = Path(__file__).resolve().parents[3]
TOOLS = ROOT / ".servers/examples"
TABLES = {"outbox", "outbox_deliveries", "outbox_keys", "outbox_meta", "inbox"}
if DIALECT == "sqlite":
    TABLES.add("outbox_usage")


def snippets(heading):
    """Returns the code blocks of a section of the page."""
    page = (ROOT / "docs/guides/migration-tools.md").read_text()
    section = page.split(f"\n## {heading}\n")[1].split("\n## ")[0]
    return re.findall(r"^```\w+\n(.*?)^```", section, flags=re.DOTALL | re.MULTILINE)


class RecipeTest(unittest.TestCase):
    """A project with an empty database. Its application has the table `orders`."""

    def setUp(self):
        self.resources = ExitStack()
        self.addCleanup(self.resources.close)
        self.database = self.resources.enter_context(scratch_database())
        self.tables = TABLES
        self.project = Path(self.resources.enter_context(TemporaryDirectory()))
        (self.project / "node_modules").symlink_to(TOOLS / "node_modules")
        self.env = {
            **os.environ,
            "PATH": f"{TOOLS}/python/bin:{os.environ['PATH']}",
            "PYTHONPATH": f"{TOOLS}/python",
            "TOA_OUTBOX_STORE": self.database.url,
        }
        self.write("toa-outbox.toml", '[[sink]]\nname = "print"\nkind = "stdout"\norder = "key"\n')

    def write(self, path, text):
        (self.project / path).parent.mkdir(parents=True, exist_ok=True)
        (self.project / path).write_text(text)

    def find(self, pattern):
        (path,) = self.project.glob(pattern)
        return path

    def replace(self, pattern, old, new):
        path = self.find(pattern)
        self.assertIn(old, path.read_text())
        path.write_text(path.read_text().replace(old, new))

    def sh(self, script, *, status=0):
        """Runs a script that must exit with `status`. Returns its output."""
        env = dict(self.env)
        if "--dialect" in script:
            del env["TOA_OUTBOX_STORE"]
        process = subprocess.run(
            ["bash", "-ec", script.replace("--dialect postgres", f"--dialect {DIALECT}")],
            cwd=self.project,
            env=env,
            check=False,
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            timeout=300,
        )
        self.assertEqual(process.returncode, status, f"{script}\n{process.stdout}")
        return process.stdout

    def assert_outbox_works(self, *, undelivered):
        """Checks the schema and the events of earlier calls, then inserts another event."""
        self.assertLessEqual(self.tables, self.database.tables())
        self.database.query("INSERT INTO outbox (name, payload, msg_key) VALUES ('placed', '{}', 'k')")
        numbers = self.database.query("SELECT seq FROM outbox WHERE state = 0 ORDER BY id")
        self.assertEqual([seq for (seq,) in numbers], list(range(1, undelivered + 2)))
        self.assert_schema_is_valid()

    def assert_schema_is_valid(self):
        findings = [json.loads(line) for line in self.sh("toa-outbox check --json").splitlines()]
        self.assertIn("columns, indexes and rows are valid", [finding.get("message") for finding in findings])
        manifests = self.database.query("""SELECT body FROM outbox_meta WHERE name = '{"outbox":"outbox"}'""")
        self.assertEqual([json.loads(body)["name"] for (body,) in manifests], ["shop.orders"])

    def deliver(self, count):
        """Runs a relay that may not change the schema. Returns its first `count` messages."""
        command = "timeout 120 toa-outbox run --auto-migrate false --listen 127.0.0.1:0 --log-level warn"
        with subprocess.Popen(command.split(), cwd=self.project, env=self.env, stdout=subprocess.PIPE) as relay:
            messages = [json.loads(line) for line in islice(relay.stdout, count)]
            relay.terminate()
        return messages

    def assert_only_orders_changed(self):
        """Checks that `orders` got the column `note`, and that the outbox kept its event."""
        self.database.query("SELECT note FROM orders")
        self.assert_outbox_works(undelivered=1)
