"""Clusters of real nodes with TLS, and the sources, consumers and webhook targets that the tests attach to them."""

import json
import os
import threading
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any

import psycopg
from pgcapture import Client, Consumer
from servers import BINARY, reserved_port

from support import eventually, run, spawn, wait_for_status

# Long timeouts, so that a busy machine causes no failovers. A killed node is still detected at once.
RELAXED_RAFT = '[raft]\nheartbeat = "300ms"\nelection = "1500ms"\nlease = "8s"\nnode_timeout = "9s"\n'


class Node:
    def __init__(self, name: str, directory: Path, port: int, metrics_port: int) -> None:
        self.name = name
        self.address = f"127.0.0.1:{port}"
        self.metrics = f"127.0.0.1:{metrics_port}"
        self.data = directory / name
        self.config = directory / f"{name}.toml"

    def start(self, *flags: str) -> None:
        self._process = spawn([BINARY, "start", "-c", self.config, *flags], self.config.with_suffix(".log"))

    def wait_until_ready(self) -> None:
        wait_for_status(f"http://{self.metrics}/readyz")

    def kill(self) -> None:
        self._process.kill()
        self._process.wait()

    def restart(self, *flags: str) -> None:
        self.kill()
        self.start(*flags)
        self.wait_until_ready()


class Cluster:
    def __init__(self, job: str, directory: Path, nodes: list[Node]) -> None:
        self.job = job
        self.directory = directory
        self.nodes = nodes
        self.env = {
            "PATH": f"{BINARY.parent}:{os.environ['PGCAPTURE_PG_BIN']}:{os.environ['PATH']}",
            "PGCAPTURE_ENDPOINT": ",".join(node.address for node in nodes),
            "PGCAPTURE_CA": f"{directory}/certs/ca.crt",
            "PGCAPTURE_CERT": f"{directory}/certs/operator.crt",
            "PGCAPTURE_KEY": f"{directory}/certs/operator.key",
            "PGCAPTURE_TIMEOUT": "60s",
        }

    def run(self, *arguments: str) -> str:
        return run(BINARY, *arguments, env=self.env, cwd=self.directory)

    def json(self, *arguments: str) -> Any:
        return json.loads(self.run(*arguments, "-o", "json"))

    def node(self, name: str) -> Node:
        return next(node for node in self.nodes if node.name == name)

    def leader(self) -> Node:
        def find() -> Node:
            name = self.json("cluster", "status")["leader"]
            assert name, "the cluster has no leader"
            return self.node(name)

        return eventually(find)

    def owner(self, source: str) -> Node:
        return self.node(self.json("source", "show", source)["owner"])

    def move(self, source: str) -> Node:
        """Moves a source to another node, and returns that node."""
        before = self.owner(source)
        after = next(node for node in self.nodes if node is not before)
        self.run("slot", "move", source, after.name)
        return after

    def wait_until_up(self) -> None:
        def check() -> None:
            assert [member["state"] for member in self.json("cluster", "members")] == ["alive"] * len(self.nodes)

        eventually(check)

    @contextmanager
    def consuming(self, uri: str, start: str = "earliest", stalls: bool = False) -> Iterator[None]:
        """Acknowledges every change in the background, or stalls at the first one."""
        files = {f"{key}_file": self.env[f"PGCAPTURE_{key.upper()}"] for key in ("ca", "cert", "key")}
        stopped = threading.Event()
        with Consumer(Client(self.env["PGCAPTURE_ENDPOINT"], **files), uri, start=start) as consumer:

            def consume() -> None:
                for _ in consumer:
                    if stalls:
                        stopped.wait()

            thread = threading.Thread(target=consume)
            thread.start()
            try:
                yield
            finally:
                consumer.stop()
                stopped.set()
                thread.join()


@contextmanager
def run_cluster(job: str, directory: Path, size: int, config: str = "") -> Iterator[Cluster]:
    """Starts the nodes n1, n2 and so on, but does not wait for them. They share the certificate `n1`."""
    for arguments in ("init", "issue n1 --host n1.internal", "issue operator --client"):
        run(BINARY, "cert", *arguments.split(), cwd=directory)
    with ExitStack() as stack:
        ports = [(stack.enter_context(reserved_port()), stack.enter_context(reserved_port())) for _ in range(size)]
        nodes = [Node(f"n{number}", directory, *pair) for number, pair in enumerate(ports, 1)]
        peers = [node.address for node in nodes] if size > 1 else []
        for node in nodes:
            node.config.write_text(f"""
                [node]
                name = "{node.name}"
                data_dir = "{node.data}"
                listen = "{node.address}"
                metrics = "{node.metrics}"
                peers = {json.dumps(peers)}
                secrets = ["{directory}/webhook.secret"]
                [tls]
                cert = "{directory}/certs/n1.crt"
                key = "{directory}/certs/n1.key"
                client_ca = "{directory}/certs/ca.crt"
                [agent]
                probe_interval = "1s"
                [sinks]
                allow = ["http://127.0.0.1:*"]
                {RELAXED_RAFT}
                {config}
            """)
            node.start()
            stack.callback(node.kill)
        (directory / "webhook.secret").write_text("whsec_" + "A" * 43 + "=")
        yield Cluster(job, directory, nodes)


class Database:
    def __init__(self, server: str, name: str) -> None:
        self.url = f"{server}/{name}"
        with psycopg.connect(server, autocommit=True) as connection:
            connection.execute(f"CREATE DATABASE {name}")

    def sql(self, statements: str) -> list[tuple[Any, ...]]:
        with psycopg.connect(self.url, autocommit=True) as connection:
            cursor = connection.execute(statements)
            return cursor.fetchall() if cursor.description else []


class Source(Database):
    """A captured database with the table `orders`, which has one row."""

    def __init__(self, server: str, cluster: Cluster, name: str, *flags: str) -> None:
        super().__init__(server, name)
        self.name = name
        self._cluster = cluster
        self.sql(
            "CREATE TABLE orders (id serial PRIMARY KEY, note text); ALTER TABLE orders ALTER note SET STORAGE EXTERNAL"
        )
        cluster.run("source", "add", name, "--url", self.url, *flags)
        self.insert()

    def insert(self, count: int = 1, size: int = 10) -> None:
        self.sql(f"INSERT INTO orders (note) SELECT repeat('x', {size}) FROM generate_series(1, {count})")

    @contextmanager
    def inserting(self, size: int = 10) -> Iterator[None]:
        """Inserts five rows a second in the background."""
        stop = threading.Event()

        def insert() -> None:
            with psycopg.connect(self.url, autocommit=True) as connection:
                while not stop.wait(0.2):
                    connection.execute("INSERT INTO orders (note) VALUES (repeat('x', %s))", (size,))

        thread = threading.Thread(target=insert)
        thread.start()
        try:
            yield
        finally:
            stop.set()
            thread.join()

    def write_wal(self, segments: int) -> None:
        """Commits one small transaction that spans 16 MiB of WAL per segment."""
        self.sql("INSERT INTO orders DEFAULT VALUES; SELECT pg_switch_wal();" * segments)

    def add_dump_source(self, url: str = "") -> None:
        self._cluster.run(
            "replica", "add", f"{self.name}_itself", f"--source={self.name}", "--kind=source", "--url", url or self.url
        )

    def add_sink(self, name: str, target: Webhook, *flags: str) -> None:
        secret = f"--secret=file:{self._cluster.directory}/webhook.secret"
        self._cluster.run("sink", "add", name, f"--source={self.name}", f"--to={target.url}", secret, *flags)

    def add_replica(self, name: str, server: str) -> Database:
        copy = Database(server, name)
        self._cluster.run("replica", "add", name, f"--source={self.name}", "--follow", "--url", copy.url)
        return copy


class Webhook(ThreadingHTTPServer):
    """Responds to every request with `status`."""

    status = 204

    @property
    def url(self) -> str:
        return f"http://127.0.0.1:{self.server_port}/"


class _WebhookHandler(BaseHTTPRequestHandler):
    server: Webhook

    def do_POST(self) -> None:
        self.rfile.read(int(self.headers.get("content-length", 0)))
        self.send_response(self.server.status)
        self.end_headers()

    do_HEAD = do_POST

    def log_message(self, format: str, *args: object) -> None:
        pass


@contextmanager
def run_webhook() -> Iterator[Webhook]:
    with Webhook(("127.0.0.1", 0), _WebhookHandler) as server:
        threading.Thread(target=server.serve_forever, args=(0.1,), daemon=True).start()
        try:
            yield server
        finally:
            server.shutdown()
