"""Runs the commands of a page against PostgreSQL and Kafka. bin/docker stands in for Docker."""

import os
import re
import shutil
import signal
import socket
import subprocess
import time
import unittest
from contextlib import ExitStack, suppress
from pathlib import Path
from tempfile import TemporaryDirectory

from database import scratch_database

ROOT = Path(__file__).resolve().parents[3]
# The listeners in docker-compose.yml, and the examples' HTTP server.
PORTS = (9092, 9093, 19092, 8080)
TIMEOUT = 300


def find_free_ports(count):
    with ExitStack() as stack:
        listeners = [stack.enter_context(socket.create_server(("127.0.0.1", 0))) for _ in range(count)]
        return [listener.getsockname()[1] for listener in listeners]


class PageTest(unittest.TestCase):
    """An empty project, and a copy of docker-compose.yml with private ports."""

    def setUp(self):
        self.resources = ExitStack()
        self.addCleanup(self.resources.close)
        self.database = self.resources.enter_context(scratch_database())
        self.ports = dict(zip(PORTS, find_free_ports(len(PORTS))))
        root = Path(self.resources.enter_context(TemporaryDirectory()))
        self.project = root / "project"
        self.project.mkdir()
        self.log = root / "log"
        self.log.touch()

        compose = (ROOT / "docker-compose.yml").read_text()
        for setting in ("POSTGRES_DB: shop", "POSTGRES_PASSWORD: postgres", ":5432:5432", ":9092:9092"):
            self.assertIn(setting, compose, "the pages depend on this setting")
        (root / "docker-compose.yml").write_text(self.localize(compose))
        overrides = ("TOA_", "KAFKA_BROKERS", "DATABASE_URL")
        self.env = {
            **{name: value for name, value in os.environ.items() if not name.startswith(overrides)},
            "PATH": f"{Path(__file__).parent / 'bin'}:{os.environ['PATH']}",
            "COMPOSE_FILE": str(root / "docker-compose.yml"),
            "COMPOSE_DATABASE": self.database.url,
        }

    def localize(self, text):
        """Replaces the documented addresses with those of this test."""
        url = self.database.parts
        addresses = {**{str(old): str(new) for old, new in self.ports.items()}, "5432/shop": f"{url.port}{url.path}"}
        return re.sub(rf"\b({'|'.join(addresses)})\b", lambda match: addresses[match[0]], text)

    def blocks(self, page, language):
        text = self.localize((ROOT / page).read_text())
        return re.findall(rf"^```{language}\n(.*?)^```", text, flags=re.DOTALL | re.MULTILINE)

    def copy_project(self, source):
        shutil.copytree(ROOT / source, self.project, ignore=shutil.ignore_patterns("target"), dirs_exist_ok=True)
        for path in self.project.rglob("*"):
            if path.suffix in (".go", ".properties", ".toml"):
                path.write_text(self.localize(path.read_text()))

    def start(self, script, stdout=None):
        """Starts a script. Its process group is killed at the end of the test."""
        with self.log.open("a") as log:
            options = {"stdin": subprocess.DEVNULL, "stdout": stdout or log, "stderr": log, "start_new_session": True}
            shell = subprocess.Popen(["bash", "-ec", script], cwd=self.project, env=self.env, **options)
        self.resources.callback(self.kill, shell)
        return shell

    def kill(self, shell):
        with suppress(ProcessLookupError):
            os.killpg(shell.pid, signal.SIGKILL)
        shell.wait()

    def sh(self, script):
        """Runs a script that must succeed, and returns its standard output."""
        output = self.log.with_name("stdout")
        with output.open("w") as file:
            shell = self.start(script, file)
        self.wait_for(f"this ends: {script}", lambda: shell.poll() is not None)
        self.assertEqual(shell.returncode, 0, script + output.read_text() + self.log.read_text())
        return output.read_text()

    def wait_for(self, description, condition):
        deadline = time.monotonic() + TIMEOUT
        while not condition():
            if time.monotonic() > deadline:
                self.fail(f"timed out waiting until {description}:\n{self.log.read_text()}")
            time.sleep(0.1)
