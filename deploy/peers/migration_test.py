"""Tests docs/debezium.md with Debezium, Kafka Connect, Kafka and PostgreSQL under load.

The commands and the node's configuration are read from the page. Only addresses are replaced.
CONTRIBUTING.md describes how to run this program.
"""

import argparse
import json
import os
import re
import shlex
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path

from migration_checks import SCHEMA, WORKLOAD, Report, Topics, compare
from migration_servers import (
    TIMEOUT_S,
    Connect,
    Failure,
    Postgres,
    Process,
    Sandbox,
    start_kafka,
    start_node,
    stop,
    until,
)

PAGE = Path(__file__).resolve().parents[2] / "docs" / "debezium.md"
TEXT = PAGE.read_text(encoding="utf-8")
CHANGES_PER_PHASE = 300
# Debezium's records in other partitions can arrive after its last change.
SETTLE_S = 10


def blocks(heading: str, language: str) -> list[str]:
    """Returns the code blocks between a heading of the page and the next heading."""
    sections = re.split(r"^#+ (?:\d+\. )?(.*)\n", TEXT, flags=re.MULTILINE)
    text = dict(zip(sections[1::2], sections[2::2], strict=True)).get(heading, "")
    found = re.findall(rf"```{language}\n(.*?)```", text, flags=re.DOTALL)
    if not found:
        raise Failure(f"{PAGE} has no {language} block under '{heading}'")
    return found


class Migration:
    """A database under load that Debezium captures, and a node without a source."""

    def __init__(self, sandbox: Sandbox, arguments: argparse.Namespace) -> None:
        self.sandbox = sandbox
        self.binary: Path = arguments.binary.resolve()
        self.is_verbose: bool = arguments.verbose
        self.postgres = Postgres(sandbox)
        self.postgres.query(SCHEMA)
        broker = start_kafka(sandbox, arguments.kafka_jars.resolve())
        jars = arguments.debezium_jars.resolve()
        self.connect = Connect(sandbox, jars, broker, self.postgres)
        self.addresses = {
            "db.internal": f"127.0.0.1:{self.postgres.port}",
            "broker.internal:9092": broker,
            "connect.internal:8083": f"127.0.0.1:{self.connect.port}",
        }
        configuration = self.localize(blocks("Prerequisites", "toml")[0])
        start_node(sandbox, self.binary, configuration)
        self.topics = Topics(broker)
        sandbox.callback(self.topics.consumer.close)
        until("Debezium's snapshot", self.topics.exist)
        self.topics.assign()
        self.markers = 0
        (sandbox.path / "workload.sql").write_text(WORKLOAD, encoding="utf-8")
        self.load = self.start_load()
        self.wait_for_delivery()
        first = self.slot("confirmed_flush_lsn")
        until(
            "Debezium to advance the slot",
            lambda: self.slot("confirmed_flush_lsn") != first,
        )
        self.wait_for_changes()
        self.wait_for_delivery()

    def start_load(self) -> Process:
        pgbench = [str(self.postgres.bin / "pgbench"), "-n", "-c4", "-R40", "-T3600"]
        pgbench += ["-f", "workload.sql", self.postgres.url]
        return self.sandbox.spawn("pgbench", pgbench)

    def stop_load(self) -> None:
        stop(self.load, signal.SIGTERM)
        clients = "SELECT 1 FROM pg_stat_activity WHERE application_name = 'pgbench'"
        until("the workload to end", lambda: not self.postgres.query(clients))

    def localize(self, text: str) -> str:
        for example, address in self.addresses.items():
            text = text.replace(example, address)
        for host in re.findall(r"://(?:\w+@)?([^/\s\"]+)", text):
            if host not in self.addresses.values():
                raise Failure(f"the test has no server for {host}")
        return text

    def commands(self, heading: str) -> list[list[str]]:
        script = self.localize("".join(blocks(heading, "sh"))).replace("\\\n", " ")
        # An indented line continues a command.
        return [shlex.split(it) for it in re.split(r"\n(?=\S)", script.strip())]

    def run(self, command: list[str]) -> str:
        program = {"pgcapture": str(self.binary), "curl": "curl"}[command[0]]
        output = self.sandbox.run([program, *command[1:]])
        if self.is_verbose:
            print(f"$ {shlex.join(command)}\n{output}", flush=True)
        return output

    def follow(self, heading: str) -> None:
        for command in self.commands(heading):
            self.run(command)

    def slot(self, column: str) -> str:
        return self.postgres.query(f"SELECT {column} FROM pg_replication_slots")

    def wait_for_changes(self) -> None:
        """Waits until the workload has committed further changes."""

        def count() -> int:
            if self.load.poll() is not None:
                raise Failure("pgbench has exited")
            return int(self.postgres.query("SELECT count(*) FROM audit"))

        target = count() + CHANGES_PER_PHASE
        until("the workload", lambda: count() >= target)

    def marker(self) -> tuple[str, int]:
        """Returns an INSERT of a row that the workload does not touch, and the row's id."""
        self.markers += 1
        values = f"{-self.markers}, 'marker', nextval('revisions')"
        return f"INSERT INTO orders VALUES ({values});", -self.markers

    def wait_for_delivery(self) -> None:
        """Commits a change, and waits until Kafka has it."""
        insert, order = self.marker()
        self.postgres.query(insert)
        until(
            "a new change to reach Kafka",
            lambda: any(it.key == ("orders", order) for it in self.topics.read()),
        )

    @contextmanager
    def open_transaction(self, last_statement: str = "") -> Iterator[None]:
        """Writes a row before the block. Runs the statement and commits after the block."""
        psql = self.sandbox.spawn("psql", self.postgres.psql, stdin=subprocess.PIPE)
        assert psql.stdin is not None
        psql.stdin.write(f"BEGIN; {self.marker()[0]} SELECT pg_advisory_lock(1);\n")
        psql.stdin.flush()
        locks = "SELECT 1 FROM pg_locks WHERE locktype = 'advisory' AND objid = 1"
        until("the transaction to begin", lambda: self.postgres.query(locks))
        yield
        psql.communicate(f"{last_statement}; COMMIT;\n", TIMEOUT_S)
        if psql.returncode != 0:
            raise Failure("the long transaction failed")

    def stop_connector(self) -> None:
        request, show = self.commands("Stop the connector")
        self.run(request)

        def has_stopped() -> bool:
            status = json.loads(self.run(show))
            return status["connector"]["state"] == "STOPPED" and not status["tasks"]

        until("the connector to stop", has_stopped)

    def kill_connector(self) -> None:
        stop(self.connect.process, signal.SIGKILL)

    def switch(self, stop_debezium: Callable[[], None], omit_start: bool) -> None:
        """Follows the page's steps. Changes are committed between all of them."""
        with self.open_transaction():
            self.wait_for_changes()
            stop_debezium()
            query = blocks("Stop the connector", "sql")[0]
            until("an inactive slot", lambda: self.postgres.query(query) == "f")
            self.wait_for_changes()
            self.follow("Take over the slot")
            self.wait_for_changes()
            for command in self.commands("Add the sink"):
                if omit_start:
                    start = command.index("--start")
                    del command[start : start + 2]
                self.run(command)
            self.wait_for_changes()
        self.wait_for_delivery()
        self.follow("Verify")

    def go_back(self) -> None:
        # As after a longer time, the slot must no longer have the WAL at Debezium's offset.
        released = f"restart_lsn > '{self.slot('confirmed_flush_lsn')}'"

        def has_released_wal() -> bool:
            self.postgres.query("CHECKPOINT")
            return self.slot(released) == "t"

        until("the slot to release WAL", has_released_wal)
        pause, show = self.commands("Drain the sink")
        with self.open_transaction():
            # The page relies on the lag of a sink whose source is paused, so cause some.
            self.run(["pgcapture", "sink", "pause", "events"])
            self.wait_for_changes()
            self.run(pause)
            until("an inactive slot", lambda: self.slot("active") == "f")
            if self.is_drained(show):
                raise Failure("the sink reports no lag, although it has a backlog")
            self.run(["pgcapture", "sink", "resume", "events"])
            until("the sink to drain", lambda: self.is_drained(show))
            self.wait_for_changes()
            self.return_slot()
            self.wait_for_changes()
        self.wait_for_delivery()

    def go_back_idle(self) -> None:
        """Goes back when the second row of a transaction is at exactly the slot's position."""
        self.stop_load()
        pause, show = self.commands("Drain the sink")
        at_end = "confirmed_flush_lsn = pg_current_wal_insert_lsn()"
        # Unlike nextval, a constant revision writes no WAL before the row.
        with self.open_transaction("INSERT INTO orders VALUES (0, 'second', 0)"):
            self.wait_for_delivery()
            until("the slot to reach the end", lambda: self.slot(at_end) == "t")
            self.run(pause)
        until("the sink to drain", lambda: self.is_drained(show))
        self.load = self.start_load()
        self.wait_for_changes()
        self.return_slot()
        self.wait_for_delivery()

    def return_slot(self) -> None:
        remove, *others = self.commands("Return the slot")
        self.run(remove)
        position = self.postgres.query(blocks("Return the slot", "sql")[0])
        for command in others:
            self.run([word.replace("POSITION", position) for word in command])

    def is_drained(self, show: list[str]) -> bool:
        status = json.loads(self.run([*show, "-o", "json"]))
        return bool(status["state"] == "running" and status["lag_bytes"] == 0)

    def finish(self) -> Report:
        self.wait_for_changes()
        self.stop_load()
        self.wait_for_delivery()
        deadline = time.monotonic() + SETTLE_S
        while True:
            report = compare(self.topics.read(), self.postgres)
            if not report.problems or time.monotonic() > deadline:
                return report


def run_scenario(name: str, arguments: argparse.Namespace) -> bool:
    with Sandbox() as sandbox:
        try:
            test = Migration(sandbox, arguments)
            stop_debezium = (
                test.kill_connector if name == "kill" else test.stop_connector
            )
            test.switch(stop_debezium, omit_start=name == "no-start")
            if name == "back":
                test.go_back()
            if name == "back-idle":
                test.go_back_idle()
            report = test.finish()
            if arguments.verbose:
                print(sorted(test.topics.all_names()), sandbox.log_tails(), sep="\n")
        except (Failure, subprocess.TimeoutExpired) as error:
            print(f"{name}: FAILED: {error}\n{sandbox.log_tails()}", flush=True)
            return False
    if name == "no-start":
        passed = "missing changes" in report.problems
    else:
        passed = not report.problems
    print(f"{name}: {'ok' if passed else 'FAILED'}: {report.summary}", flush=True)
    for problem in report.problems.values():
        print(f"  {'as expected, ' if passed else ''}{problem}", flush=True)
    return passed


def main() -> int:
    scenarios = ["stop", "kill", "back", "back-idle", "no-start"]
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("binary", type=Path, help="the pgcapture binary")
    parser.add_argument("--scenario", action="append", choices=scenarios)
    parser.add_argument("--verbose", action="store_true", help="print each command")
    for flag, variable in [
        ("--kafka-jars", "PGCAPTURE_KAFKA_LIBS"),
        ("--debezium-jars", "PGCAPTURE_DEBEZIUM_JARS"),
    ]:
        default = os.environ.get(variable)
        parser.add_argument(
            flag, type=Path, default=default, required=not default, help=f"${variable}"
        )
    arguments = parser.parse_args()
    # Unwind on SIGTERM as on Ctrl-C, so that the servers are stopped.
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    results = [run_scenario(it, arguments) for it in arguments.scenario or scenarios]
    return 0 if all(results) else 1


if __name__ == "__main__":
    sys.exit(main())
