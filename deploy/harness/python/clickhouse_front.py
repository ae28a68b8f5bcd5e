"""Serves the ClickHouse engine (chDB) through an imitation of ClickHouse's HTTP interface.

Usage: clickhouse_front.py DIRECTORY PORT USER PASSWORD

POST /fault?text=T&code=N&when=before|after[&status=S] makes the next statement that contains T
fail with the exception code N, before or after it has run.
"""

import base64
import re
import sys
import threading
from dataclasses import dataclass
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from urllib.parse import parse_qsl, urlsplit

import chdb

AUTHENTICATION_FAILED = 516
STD_EXCEPTION = 1001

# ClickHouse responds with 500 to most other codes.
STATUS_BY_CODE = {
    36: 400,
    53: 400,
    62: 400,
    117: 400,
    60: 404,
    81: 404,
    115: 404,
    159: 408,
    516: 403,
}

# The URL parameters that are not settings.
PARAMETERS = {"query", "default_format", "wait_end_of_query"}

INSERT = re.compile(r"(INSERT INTO .*) FORMAT (\w+)\s*", re.DOTALL)


class ServerError(Exception):
    """An exception in ClickHouse's words."""

    def __init__(self, code: int, text: str, status: int | None = None) -> None:
        super().__init__(f"Code: {code}. DB::Exception: {text}\n")
        self.code = code
        self.status = status or STATUS_BY_CODE.get(code, 500)


@dataclass
class Fault:
    """A failure of the next statement that contains `text`."""

    text: str
    is_after: bool
    error: ServerError


class Engine:
    """Runs one statement at a time."""

    def __init__(self, directory: str) -> None:
        self.connection = chdb.connect(directory)
        self.lock = threading.Lock()
        self.settings: dict[str, str] = {}
        self.fault: Fault | None = None

    def run(self, parameters: dict[str, str], body: bytes) -> bytes:
        """Runs the statement in the parameter `query` and the body, and returns its output."""
        statement = parameters.get("query", "")
        if not INSERT.fullmatch(statement):
            statement, body = f"{statement}\n{body.decode()}".strip(), b""
        with self.lock:
            fault = self.fault if self.fault and self.fault.text in statement else None
            if fault:
                self.fault = None
                if not fault.is_after:
                    raise fault.error
            try:
                self._set(
                    {
                        name: it
                        for name, it in parameters.items()
                        if name not in PARAMETERS
                    }
                )
                output = self._execute(
                    statement, body, parameters.get("default_format", "TabSeparated")
                )
            except RuntimeError as error:
                found = re.search(
                    r"Code: (\d+)\. (?:DB::\w+: )?(.*)", str(error), re.DOTALL
                )
                if found:
                    raise ServerError(int(found[1]), found[2]) from error
                raise ServerError(STD_EXCEPTION, str(error)) from error
            if fault:
                raise fault.error
            return output

    def _set(self, settings: dict[str, str]) -> None:
        # A setting of chDB lasts for the session, and one in a URL only for its request.
        if settings != self.settings:
            changes = [
                f"{name} = DEFAULT" for name in self.settings if name not in settings
            ]
            changes += [f"{name} = '{value}'" for name, value in settings.items()]
            self.connection.query("SET " + ", ".join(changes))
            self.settings = settings

    def _execute(self, statement: str, data: bytes, output_format: str) -> bytes:
        insert = INSERT.fullmatch(statement)
        if not insert:
            return bytes(self.connection.query(statement, output_format).bytes())
        with self.connection.send_insert(insert[1], insert[2]) as inserter:
            inserter.append(data)
            inserter.finish()
        return b""


def serve(engine: Engine, port: int, credentials: str) -> None:
    """Serves requests until the process is killed."""

    class Handler(BaseHTTPRequestHandler):
        protocol_version = "HTTP/1.1"
        disable_nagle_algorithm = True

        def do_GET(self) -> None:
            self._respond(200, b"Ok.\n")

        def do_POST(self) -> None:
            url = urlsplit(self.path)
            parameters = dict(parse_qsl(url.query))
            length = int(self.headers.get("Content-Length", "0"))
            body = self.rfile.read(length)
            if len(body) < length:
                self.close_connection = True
                return
            try:
                self._authenticate()
                if url.path == "/fault":
                    status = int(parameters.get("status", "0"))
                    error = ServerError(
                        int(parameters["code"]), "Injected. (INJECTED)", status
                    )
                    engine.fault = Fault(
                        parameters["text"], parameters["when"] == "after", error
                    )
                    self._respond(200, b"")
                else:
                    self._respond(200, engine.run(parameters, body))
            except ServerError as error:
                # After status 200 has been sent, only the body can report an exception.
                self._respond(
                    error.status,
                    str(error).encode(),
                    None if error.status == 200 else error.code,
                )

        def _authenticate(self) -> None:
            given = f"{self.headers.get('X-ClickHouse-User', 'default')}:{self.headers.get('X-ClickHouse-Key', '')}"
            if basic := self.headers.get("Authorization"):
                given = base64.b64decode(basic.removeprefix("Basic ")).decode()
            if given != credentials:
                raise ServerError(
                    AUTHENTICATION_FAILED,
                    "Authentication failed. (AUTHENTICATION_FAILED)",
                )

        def _respond(self, status: int, body: bytes, code: int | None = None) -> None:
            self.send_response(status)
            self.send_header("X-ClickHouse-Summary", "{}")
            if code is not None:
                self.send_header("X-ClickHouse-Exception-Code", str(code))
            self.send_header("Content-Length", str(len(body)))
            self.end_headers()
            self.wfile.write(body)

        def log_request(self, code: int | str = "-", size: int | str = "-") -> None:
            """Logs nothing, because a chaos test sends many requests."""

    ThreadingHTTPServer(("127.0.0.1", port), Handler).serve_forever()


if __name__ == "__main__":
    serve(Engine(sys.argv[1]), int(sys.argv[2]), f"{sys.argv[3]}:{sys.argv[4]}")
