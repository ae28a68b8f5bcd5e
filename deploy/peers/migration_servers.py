"""Temporary servers for migration_test.py. All listen on 127.0.0.1 and end with their Sandbox."""

import json
import os
import pwd
import shutil
import signal
import socket
import subprocess
import tempfile
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import ExitStack
from pathlib import Path
from typing import Any

TIMEOUT_S = 180
POLL_INTERVAL_S = 0.3
PARTITIONS = 4
JAVA = [
    "java",
    "-Xmx384m",
    "-XX:+UseSerialGC",
    "-XX:TieredStopAtLevel=1",
    "-XX:-UsePerfData",
    "-Dorg.slf4j.simpleLogger.defaultLogLevel=warn",
    # The compression libraries unpack themselves there, and stay after SIGKILL.
    "-Djava.io.tmpdir=.",
]

Process = subprocess.Popen[str]


class Failure(Exception):
    """The test could not be carried out."""


def until(description: str, condition: Callable[[], object]) -> None:
    deadline = time.monotonic() + TIMEOUT_S
    while not condition():
        if time.monotonic() > deadline:
            raise Failure(f"waited {TIMEOUT_S} s for {description}")
        time.sleep(POLL_INTERVAL_S)


def is_listening(port: int) -> bool:
    with socket.socket() as client:
        return client.connect_ex(("127.0.0.1", port)) == 0


def stop(process: Process, how: signal.Signals) -> None:
    process.send_signal(how)
    try:
        process.wait(TIMEOUT_S)
    except subprocess.TimeoutExpired:
        process.kill()
        raise


class Sandbox(ExitStack):
    """Owns temporary directories and processes, and removes them on exit."""

    def __init__(self) -> None:
        super().__init__()
        self.path = self.directory()
        # No PGHOST, PGCAPTURE_ENDPOINT or proxy may direct a command to another server.
        self.environment = {"PATH": os.environ["PATH"], "HOME": str(self.path)}

    def directory(self) -> Path:
        path = Path(tempfile.mkdtemp(prefix="pgcapture-migration-"))
        self.callback(shutil.rmtree, path)
        return path

    def port(self) -> int:
        """Reserves a port. A server can bind it with SO_REUSEADDR, but no client is given it."""
        holder = self.enter_context(socket.socket())
        holder.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        holder.bind(("127.0.0.1", 0))
        return int(holder.getsockname()[1])

    def properties(self, name: str, settings: Mapping[str, object]) -> str:
        lines = [f"{key}={value}\n" for key, value in settings.items()]
        (self.path / name).write_text("".join(lines))
        return name

    def run(self, command: Sequence[str], **options: Any) -> str:
        result = subprocess.run(
            command,
            check=False,
            capture_output=True,
            text=True,
            timeout=TIMEOUT_S,
            **{"cwd": self.path, "env": self.environment, **options},
        )
        if result.returncode != 0:
            raise Failure(f"{' '.join(command)}:\n{result.stdout}{result.stderr}")
        return str(result.stdout)

    def spawn(
        self,
        name: str,
        command: Sequence[str],
        stop_signal: signal.Signals = signal.SIGKILL,
        **options: Any,
    ) -> Process:
        with (self.path / f"{name}.log").open("a") as log:
            process = subprocess.Popen(
                command,
                stdout=log,
                stderr=log,
                text=True,
                **{"cwd": self.path, "env": self.environment, **options},
            )
        self.callback(stop, process, stop_signal)
        return process

    def wait_for_port(self, name: str, process: Process, port: int) -> None:
        until(name, lambda: process.poll() is not None or is_listening(port))
        if process.poll() is not None:
            raise Failure(f"{name} has exited")

    def log_tails(self) -> str:
        tails = []
        for log in sorted(self.path.glob("*.log")):
            lines = log.read_text(errors="replace").splitlines()
            lines = [line[:400] for line in lines if not line.startswith("\tat ")]
            tails += [f"--- {log.name}", *lines[-15:]]
        return "\n".join(tails)


class Postgres:
    """A server with the database `shop` and the superuser `debezium`."""

    def __init__(self, sandbox: Sandbox) -> None:
        self.sandbox = sandbox
        self.port = sandbox.port()
        self.url = f"postgres://debezium@127.0.0.1:{self.port}/shop"
        self.bin = Path(sandbox.run(["pg_config", "--bindir"]).strip())
        data = sandbox.directory()
        options: dict[str, Any] = {"cwd": data}
        if os.geteuid() == 0:
            # PostgreSQL refuses to run as root.
            user = pwd.getpwnam("nobody")
            os.chown(data, user.pw_uid, user.pw_gid)
            options.update(user=user.pw_uid, group=user.pw_gid, extra_groups=[])
        initdb = [str(self.bin / "initdb"), "-N", "-A", "trust", "-E", "UTF8"]
        sandbox.run([*initdb, "-U", "debezium", str(data)], **options)
        server = [str(self.bin / "postgres"), "-D", str(data), "-p", str(self.port)]
        server += ["-h", "127.0.0.1", "-k", "", "-F", "-c", "wal_level=logical"]
        process = sandbox.spawn("postgres", server, signal.SIGQUIT, **options)
        sandbox.wait_for_port("PostgreSQL", process, self.port)
        address = ["-h", "127.0.0.1", "-p", str(self.port), "-U", "debezium"]
        probe = [str(self.bin / "pg_isready"), "-q", "-d", "postgres", *address]
        until(
            "PostgreSQL to accept connections",
            lambda: subprocess.call(probe, env=sandbox.environment) == 0,
        )
        sandbox.run([str(self.bin / "createdb"), *address, "shop"])
        self.psql = [str(self.bin / "psql"), "-XqAt", "-vON_ERROR_STOP=1", self.url]

    def query(self, sql: str) -> str:
        return self.sandbox.run([*self.psql, "-c", sql]).strip()

    def rows(self, sql: str) -> list[dict[str, Any]]:
        rows = self.query(f"SELECT coalesce(json_agg(r), '[]') FROM ({sql}) r")
        return list(json.loads(rows))


def start_kafka(sandbox: Sandbox, jars: Path) -> str:
    """Starts a single broker, and returns its address."""
    port = sandbox.port()
    broker, controller = f"127.0.0.1:{port}", f"127.0.0.1:{sandbox.port()}"
    settings = {
        "process.roles": "broker,controller",
        "node.id": 1,
        "log.dirs": "kafka",
        "listeners": f"PLAINTEXT://{broker},CONTROLLER://{controller}",
        "advertised.listeners": f"PLAINTEXT://{broker}",
        "controller.listener.names": "CONTROLLER",
        "controller.quorum.voters": f"1@{controller}",
        "num.partitions": PARTITIONS,
        "offsets.topic.num.partitions": 1,
        "offsets.topic.replication.factor": 1,
        "transaction.state.log.num.partitions": 1,
        "transaction.state.log.replication.factor": 1,
        "transaction.state.log.min.isr": 1,
        "log.cleaner.dedupe.buffer.size": 4 << 20,
    }
    file = sandbox.properties("kafka.properties", settings)
    java = [*JAVA, "-cp", str(jars / "*")]
    storage = ["kafka.tools.StorageTool", "format", "-t", "cGdjYXB0dXJlLXRlc3RzAA"]
    sandbox.run([*java, *storage, "-c", file])
    process = sandbox.spawn("kafka", [*java, "kafka.Kafka", file])
    sandbox.wait_for_port("Kafka", process, port)
    return broker


class Connect:
    """A standalone Kafka Connect worker that runs Debezium with default settings."""

    def __init__(
        self, sandbox: Sandbox, jars: Path, broker: str, postgres: Postgres
    ) -> None:
        self.port = sandbox.port()
        worker = {
            "bootstrap.servers": broker,
            "listeners": f"http://127.0.0.1:{self.port}",
            "key.converter": "org.apache.kafka.connect.json.JsonConverter",
            "value.converter": "org.apache.kafka.connect.json.JsonConverter",
            "offset.storage.file.filename": "connect.offsets",
            # The default is a minute. Debezium must advance the slot during the test.
            "offset.flush.interval.ms": 3000,
            "plugin.discovery": "service_load",
        }
        connector = {
            "name": "shop-connector",
            "connector.class": "io.debezium.connector.postgresql.PostgresConnector",
            "plugin.name": "pgoutput",
            "database.hostname": "127.0.0.1",
            "database.port": postgres.port,
            "database.user": "debezium",
            "database.dbname": "shop",
            "topic.prefix": "shop",
        }
        command = [*JAVA, "-cp", str(jars / "*")]
        command += [
            "org.apache.kafka.connect.cli.ConnectStandalone",
            sandbox.properties("worker.properties", worker),
            sandbox.properties("connector.properties", connector),
        ]
        self.process = sandbox.spawn("connect", command)
        sandbox.wait_for_port("Kafka Connect", self.process, self.port)


def start_node(sandbox: Sandbox, binary: Path, configuration: str) -> None:
    """Starts a node, and makes it the endpoint of the sandbox's commands."""
    port = sandbox.port()
    (sandbox.path / "node.toml").write_text(configuration)
    command = [str(binary), "start", "-c", "node.toml", "--data-dir", "node"]
    command += ["--listen", f"127.0.0.1:{port}"]
    command += ["--metrics", f"127.0.0.1:{sandbox.port()}"]
    sandbox.wait_for_port("pgcapture", sandbox.spawn("node", command), port)
    sandbox.environment["PGCAPTURE_ENDPOINT"] = f"127.0.0.1:{port}"
