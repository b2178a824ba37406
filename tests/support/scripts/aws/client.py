"""Makes boto3 calls for the tests. Usage: client.py PORT ENDPOINT

Each connection carries one JSON line, `{"service", "operation", "arguments"}`, and gets one back,
`{"ok": response}` or `{"error": message}`. Bytes in a response become Base64.
"""

import base64
import functools
import json
import socketserver
import sys
import threading

import boto3
import botocore.config

PORT, ENDPOINT = sys.argv[1:]
# A retried `receive_message` would hide the messages of the first attempt.
CONFIG = botocore.config.Config(retries={"total_max_attempts": 1}, proxies={})

SESSION = boto3.Session(aws_access_key_id="test", aws_secret_access_key="test", region_name="us-east-1")
# Clients are thread-safe, but sessions are not.
SESSION_LOCK = threading.Lock()


@functools.cache
def client(service):
    with SESSION_LOCK:
        return SESSION.client(service, endpoint_url=ENDPOINT, config=CONFIG)


def encode(value):
    return base64.b64encode(value).decode() if isinstance(value, bytes) else str(value)


class Handler(socketserver.StreamRequestHandler):
    def handle(self):
        try:
            request = json.loads(self.rfile.readline())
            operation = getattr(client(request["service"]), request["operation"])
            response = {"ok": operation(**(request["arguments"] or {}))}
        except Exception as error:  # noqa: BLE001 - the test that made the call reports it
            response = {"error": f"{type(error).__name__}: {error}"}

        self.wfile.write(json.dumps(response, default=encode).encode() + b"\n")


class Server(socketserver.ThreadingTCPServer):
    allow_reuse_address = True
    request_queue_size = 128


Server(("127.0.0.1", int(PORT)), Handler).serve_forever()
