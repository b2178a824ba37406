"""Runs examples/customer-webhooks with uvicorn and the sidecar, on SQLite."""

import json
import os
import re
import shutil
import socket
import subprocess
import sys
import tempfile
import threading
import unittest
from contextlib import closing
from http.client import HTTPConnection
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

from standardwebhooks import Webhook

from support import BINARY, wait_for
from toa_outbox import verify

EXAMPLE = Path(__file__).parents[3] / "examples/customer-webhooks"
TOKEN = "a-token-of-twenty-or-more-characters"


class Receiver(BaseHTTPRequestHandler):
    def do_POST(self):
        body = self.rfile.read(int(self.headers["content-length"]))
        status = self.server.status
        self.server.requests.append((self.path, dict(self.headers), body))

        self.send_response(status)
        self.end_headers()

    def log_message(self, *_):
        pass


@unittest.skipUnless(BINARY, "toa-outbox is missing")
class CustomerWebhooks(unittest.TestCase):
    def setUp(self):
        self.receiver = ThreadingHTTPServer(("127.0.0.1", 0), Receiver)
        self.receiver.status = 204
        self.receiver.requests = []
        threading.Thread(target=self.receiver.serve_forever, daemon=True).start()
        self.addCleanup(self.receiver.server_close)
        self.addCleanup(self.receiver.shutdown)

        self.directory = Path(tempfile.mkdtemp())
        self.addCleanup(shutil.rmtree, self.directory)
        shutil.copy(EXAMPLE / "toa-outbox.toml", self.directory)
        (self.directory / "tokens").write_text(f"shop write {TOKEN}\n")

        self.env = {name: value for name, value in os.environ.items() if not name.startswith("TOA_")}
        self.env.update(TOA_OUTBOX_STORE="sqlite:shop.db", CONSOLE_TOKEN=TOKEN, no_proxy="127.0.0.1")
        self.assertEqual(self.start("toa-outbox", "init", "--name", "shop.orders").wait(), 0)

        self.env["CONSOLE_URL"] = self.start_sidecar()
        with socket.create_server(("127.0.0.1", 0)) as listener:
            uvicorn = [sys.executable, "-m", "uvicorn", "app:app", "--app-dir", EXAMPLE, "--log-level", "warning"]
            self.start(*uvicorn, "--fd", str(listener.fileno()), pass_fds=[listener.fileno()])
            self.port = listener.getsockname()[1]

    def start(self, *command, **options):
        # --pdeathsig kills the process if the test process dies.
        command = ["setpriv", "--pdeathsig", "KILL", *command]
        process = subprocess.Popen(command, cwd=self.directory, env=self.env, stdout=subprocess.DEVNULL, **options)
        self.addCleanup(process.wait)
        self.addCleanup(process.kill)
        return process

    def start_sidecar(self):
        """Returns the URL of the console."""
        log = self.directory / "log"
        with log.open("w") as stderr:
            sidecar = self.start("toa-outbox", "run", "--listen", "127.0.0.1:0", stderr=stderr)

        def find_address():
            self.assertIsNone(sidecar.poll(), log.read_text())
            return re.search(r"127\.0\.0\.1:[1-9]\d*\b", log.read_text())

        return f"http://{wait_for(find_address, 'the console')[0]}"

    def request(self, customer, method, path, status, body=None):
        headers = {"content-type": "application/json", "x-api-key": f"{customer}-key"}
        with closing(HTTPConnection("127.0.0.1", self.port, timeout=120)) as http:
            http.request(method, path, body and json.dumps(body), headers)
            response = http.getresponse()
            text = response.read()

        self.assertEqual(response.status, status, text)
        return json.loads(text or "null")

    def register(self, customer):
        url = f"http://127.0.0.1:{self.receiver.server_port}/{customer}"
        webhook = self.request(customer, "POST", "/webhooks", 201, {"url": url})
        return f"/webhooks/{webhook['id']}", webhook["secret"]

    def place(self, customer):
        return self.request(customer, "POST", "/orders", 201, {"total_cents": 1250})

    def received(self, customer):
        return [(headers, body) for path, headers, body in self.receiver.requests if path == f"/{customer}"]

    def wait_for_delivery(self, customer, webhook, state):
        def find():
            page = self.request(customer, "GET", f"{webhook}/deliveries", 200)
            return [delivery for delivery in page["deliveries"] if delivery["state"] == state]

        (delivery,) = wait_for(find, f"a delivery that is {state}")
        return delivery

    def test_customer_gets_lists_and_redelivers_only_its_own_events(self):
        acme, secret = self.register("acme")
        globex, _ = self.register("globex")
        order = self.place("acme")
        other_order = self.place("globex")

        delivery = self.wait_for_delivery("acme", acme, "delivered")
        other = self.wait_for_delivery("globex", globex, "delivered")
        self.assertEqual(set(delivery), {"id", "event", "state", "delivered_at", "failed_attempts"})
        self.assertEqual((delivery["event"], delivery["failed_attempts"]), ("placed", 0))

        self.request("nobody", "GET", f"{globex}/deliveries", 401)
        self.request("acme", "GET", f"{globex}/deliveries", 404)
        self.request("acme", "DELETE", globex, 404)
        for webhook in acme, globex:
            self.request("acme", "POST", f"{webhook}/deliveries/{other['id']}/redeliver", 404)
        self.request("acme", "GET", f"{acme}/deliveries?after=nonsense", 400)
        self.request("acme", "POST", "/webhooks", 422, {"url": "not a URL"})

        self.request("acme", "POST", f"{acme}/deliveries/{delivery['id']}/redeliver", 202)
        wait_for(lambda: any(headers["toa-delivery"] == "replay" for headers, _ in self.received("acme")), "the replay")

        self.assertEqual(len({headers["webhook-id"] for headers, _ in self.received("acme")}), 1)
        for headers, body in self.received("acme"):
            self.assertEqual(Webhook(secret).verify(body, headers), order)
            verify(headers, body, secret)
        for headers, body in self.received("globex"):
            self.assertEqual(json.loads(body), other_order)
            self.assertNotEqual(headers["toa-delivery"], "replay")

        self.request("acme", "DELETE", acme, 204)
        self.request("acme", "GET", f"{acme}/deliveries", 404)

    def test_customer_redelivers_what_its_receiver_has_failed(self):
        for customer, status, state in ("acme", 500, "retrying"), ("globex", 410, "dead"):
            webhook, _ = self.register(customer)
            self.receiver.status = status
            self.place(customer)
            delivery = self.wait_for_delivery(customer, webhook, state)

            self.receiver.status = 204
            self.request(customer, "POST", f"{webhook}/deliveries/{delivery['id']}/redeliver", 202)
            self.assertEqual(self.wait_for_delivery(customer, webhook, "delivered")["id"], delivery["id"])


if __name__ == "__main__":
    unittest.main()
