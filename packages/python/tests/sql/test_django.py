"""Runs Django's own commands on `django_project`."""

import os
import subprocess
import sys
import unittest
from pathlib import Path

from drivers import DIALECT, connect, run

from toa_outbox import reset
from toa_outbox.sql import emit

HERE = Path(__file__).parent

# Neither `mail.outbox`, which the locmem backend creates, nor a database named test_* shows a test run.
PRODUCTION = """
from django.core import mail, management
management.call_command("migrate")
management.call_command("flush", interactive=False)
mail.outbox = []
management.call_command("flush", interactive=False)
"""


class Commands(unittest.TestCase):
    def setUp(self):
        self.db = connect()
        self.addCleanup(self.db.close)
        reset(self.db)

    def manage(self, *arguments, **env):
        env["PYTHONPATH"] = os.pathsep.join([str(HERE), *sys.path])
        command = [sys.executable, "-m", "django", *arguments, "--settings", "settings"]
        options = {"cwd": HERE / "django_project", "env": {**os.environ, **env}, "capture_output": True, "text": True}
        result = subprocess.run(command, check=False, **options)
        self.assertEqual(result.returncode, 0, result.stderr)
        return result.stderr

    def test_no_test_case_leaks_rows(self):
        options = ["--keepdb"] if DIALECT == "postgres" else ["--noinput"]
        self.assertIn("Ran 6 tests", self.manage("test", "shop", *options, WITH_SHOP="1"))

    def test_migrate_and_flush_keep_events_in_production(self):
        emit(self.db, "undelivered")
        self.db.commit()
        self.manage("shell", "--command", PRODUCTION)
        self.assertEqual(run(self.db, "SELECT name FROM outbox"), [("undelivered",)])
