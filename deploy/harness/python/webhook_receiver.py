"""A webhook receiver that verifies requests with the official Standard Webhooks library.

Usage: webhook_receiver.py PORT DIRECTORY

The files in DIRECTORY:

- rules.json is read for each request: the secret, and which bodies to refuse.
- statuses.json, if it exists, has the statuses of the next verified requests, and is consumed.
- attempts.jsonl gets one line per POST, which is synced before the response is sent.
"""

import json
import os
import sys
import threading
import time
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

from standardwebhooks.webhooks import Webhook, WebhookVerificationError


class Store:
    """Decides the status of each request and records it."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.lock = threading.Lock()
        self.statuses: list[int] = []
        self.log = (directory / "attempts.jsonl").open("a+b")
        # A kill can leave a partial line, whose request was never acknowledged.
        self.log.seek(0)
        self.log.truncate(sum(len(line) for line in self.log if line.endswith(b"\n")))

    def status(self, headers: dict[str, str], body: bytes) -> int:
        rules = json.loads((self.directory / "rules.json").read_bytes())
        try:
            events = Webhook(rules["secret"]).verify(body, headers)
        except WebhookVerificationError:
            return 401
        if not isinstance(events, list) or not events:
            return 415
        script = self.directory / "statuses.json"
        if script.exists():
            self.statuses = json.loads(
                script.replace(script.with_suffix(".taken")).read_bytes()
            )
        if self.statuses:
            return self.statuses.pop(0)
        if rules["max_body_bytes"] is not None and len(body) > rules["max_body_bytes"]:
            return 413
        if rules["refused_text"] is not None and rules["refused_text"].encode() in body:
            return 422
        return 204

    def receive(self, path: str, headers: dict[str, str], body: bytes) -> int:
        received_micros = time.time_ns() // 1000
        with self.lock:
            status = self.status(headers, body)
            attempt = {
                "id": headers.get("webhook-id", ""),
                "path": path,
                "status": status,
                "received_micros": received_micros,
                "body": body.decode(),
            }
            self.log.write(json.dumps(attempt).encode() + b"\n")
            self.log.flush()
            os.fsync(self.log.fileno())
        return status


def main() -> None:
    store = Store(Path(sys.argv[2]))

    class Handler(BaseHTTPRequestHandler):
        protocol_version = "HTTP/1.1"
        disable_nagle_algorithm = True

        def do_POST(self) -> None:
            length = int(self.headers["content-length"])
            body = self.rfile.read(length)
            if len(body) < length:
                # The sender was killed in the middle of the request.
                self.close_connection = True
                return
            headers = {name.lower(): value for name, value in self.headers.items()}
            self.send_response(store.receive(self.path, headers, body))
            self.send_header("content-length", "0")
            self.end_headers()

        def log_request(self, code: int | str = "-", size: int | str = "-") -> None:
            """Logs nothing, because attempts.jsonl has every request."""

    ThreadingHTTPServer(("127.0.0.1", int(sys.argv[1])), Handler).serve_forever()


if __name__ == "__main__":
    main()
