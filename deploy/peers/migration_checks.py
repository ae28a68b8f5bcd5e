"""The workload of migration_test.py, and the comparison of Kafka's topics with PostgreSQL."""

import json
from collections import Counter, defaultdict
from dataclasses import dataclass
from typing import Any

from confluent_kafka import (
    OFFSET_BEGINNING,
    Consumer,
    KafkaError,
    KafkaException,
    TopicPartition,
)
from migration_servers import PARTITIONS, TIMEOUT_S, Failure, Postgres

KEY_COLUMNS = {"orders": ("id",), "stock": ("region", "item")}

# Every version of a row has a unique revision, and no order id is used twice. Triggers record
# each committed change in `audit`, which is unlogged and therefore in no publication.
SCHEMA = """
CREATE SEQUENCE revisions;
CREATE SEQUENCE order_ids START 1000;
CREATE TABLE orders (id bigint PRIMARY KEY, note text, revision bigint NOT NULL);
CREATE TABLE stock (region text, item int, revision bigint NOT NULL, PRIMARY KEY (region, item));
ALTER TABLE stock REPLICA IDENTITY FULL;
CREATE UNLOGGED TABLE audit (name text, op text, content jsonb);
CREATE FUNCTION audit() RETURNS trigger LANGUAGE plpgsql AS $$
DECLARE
    moves boolean := TG_OP = 'UPDATE' AND to_jsonb(OLD)->'id' IS DISTINCT FROM to_jsonb(NEW)->'id';
BEGIN
    IF TG_OP = 'DELETE' OR moves THEN
        INSERT INTO audit VALUES (TG_TABLE_NAME, 'd', to_jsonb(OLD));
    END IF;
    IF TG_OP = 'INSERT' OR moves THEN
        INSERT INTO audit VALUES (TG_TABLE_NAME, 'c', to_jsonb(NEW));
    ELSIF TG_OP = 'UPDATE' THEN
        INSERT INTO audit VALUES (TG_TABLE_NAME, 'u', to_jsonb(NEW));
    END IF;
    RETURN NULL;
END $$;
CREATE TRIGGER audit AFTER INSERT OR UPDATE OR DELETE ON orders
    FOR EACH ROW EXECUTE FUNCTION audit();
CREATE TRIGGER audit AFTER INSERT OR UPDATE OR DELETE ON stock
    FOR EACH ROW EXECUTE FUNCTION audit();
INSERT INTO orders SELECT id, 'snapshot', nextval('revisions') FROM generate_series(1, 200) id;
INSERT INTO stock VALUES ('snapshot', 0, nextval('revisions'));
"""

# A pgbench script. The pause makes transactions overlap. Clients lock disjoint or unlocked rows.
WORKLOAD = r"""
\set item random(1, 20)
\set other random(1, 20)
\set skip random(0, 150)
BEGIN;
INSERT INTO orders VALUES (nextval('order_ids'), NULL, nextval('revisions'));
INSERT INTO stock VALUES ('Zürich "' || :client_id || '"', :item, nextval('revisions'))
    ON CONFLICT (region, item) DO UPDATE SET revision = excluded.revision;
\sleep 40 ms
UPDATE orders SET note = md5(random()::text), revision = nextval('revisions')
    WHERE id = (SELECT id FROM orders WHERE id > :skip ORDER BY id LIMIT 1 FOR UPDATE SKIP LOCKED);
\if :item <= 5
DELETE FROM stock WHERE region = 'Zürich "' || :client_id || '"' AND item = :other;
DELETE FROM orders
    WHERE id = (SELECT id FROM orders WHERE id > 150 ORDER BY id LIMIT 1 FOR UPDATE SKIP LOCKED);
\elif :item <= 7
UPDATE orders SET id = nextval('order_ids'), revision = nextval('revisions')
    WHERE id = (SELECT id FROM orders WHERE id > 150 ORDER BY id LIMIT 1 FOR UPDATE SKIP LOCKED);
\endif
\if :item = 20
ROLLBACK;
\else
COMMIT;
\endif
"""

Row = dict[str, Any]
Key = tuple[object, ...]
Change = tuple[Key, str, int | None]


@dataclass(frozen=True)
class Record:
    table: str
    partition: int
    key_bytes: bytes
    key: Key
    payload: Row | None
    """None in a tombstone."""
    is_from_pgcapture: bool


@dataclass(frozen=True)
class Report:
    problems: dict[str, str]
    """A description for the name of each check that failed."""
    summary: str


def key_of(table: str, row: Row) -> Key:
    return (table, *(row[column] for column in KEY_COLUMNS[table]))


def change_of(table: str, op: str, row: Row) -> Change:
    # The delete event of an order has only the key.
    revision = None if (table, op) == ("orders", "d") else row["revision"]
    return key_of(table, row), "c" if op == "r" else op, revision


class Topics:
    """Follows the tables' topics as a read_committed consumer."""

    def __init__(self, broker: str) -> None:
        self.records: list[Record] = []
        self.consumer = Consumer(
            {
                "bootstrap.servers": broker,
                "group.id": "migration-test",
                "isolation.level": "read_committed",
                "enable.auto.commit": False,
                "topic.metadata.refresh.interval.ms": 1000,
                "log_level": 2,
            }
        )
        self.names = {f"shop.public.{table}": table for table in KEY_COLUMNS}

    def exist(self) -> bool:
        return self.names.keys() <= self.all_names()

    def all_names(self) -> set[str]:
        return set(self.consumer.list_topics(timeout=TIMEOUT_S).topics)

    def assign(self) -> None:
        self.consumer.assign(
            [
                TopicPartition(topic, partition, OFFSET_BEGINNING)
                for topic in self.names
                for partition in range(PARTITIONS)
            ]
        )

    def read(self) -> list[Record]:
        """Returns all records so far. Those of one partition are in offset order."""
        for message in self.consumer.consume(100_000, 0.2):
            error: KafkaError | None = message.error()
            if error is not None:
                raise KafkaException(error)
            table = self.names[str(message.topic())]
            key, value, partition = message.key(), message.value(), message.partition()
            if key is None or partition is None:
                raise Failure(f"a record of {table} has no key")
            record = Record(
                table=table,
                partition=partition,
                key_bytes=key,
                key=key_of(table, json.loads(key)["payload"]),
                payload=None if value is None else json.loads(value)["payload"],
                is_from_pgcapture="pgcapture.version" in dict(message.headers() or []),
            )
            self.records.append(record)
        return self.records


def compare(records: list[Record], postgres: Postgres) -> Report:
    """Compares the records with the database, which must no longer change."""
    audit = postgres.rows("TABLE audit")
    committed = {change_of(row["name"], row["op"], row["content"]) for row in audit}
    source = {
        key_of(table, row): row
        for table in KEY_COLUMNS
        for row in postgres.rows(f"TABLE {table}")
    }
    written: Counter[Change] = Counter()
    by_pgcapture: Counter[Change] = Counter()
    by_key: dict[Key, list[Record]] = defaultdict(list)
    for record in records:
        by_key[record.key].append(record)
        if record.payload is not None:
            row = record.payload["after"] or record.payload["before"]
            change = change_of(record.table, record.payload["op"], row)
            written[change] += 1
            by_pgcapture[change] += record.is_from_pgcapture
    # A deleted row must end with a tombstone.
    last = {key: it[-1].payload for key, it in by_key.items()}
    rows = {key: it["after"] for key, it in last.items() if it is not None}
    shared = [
        it for it in by_key.values() if len({r.is_from_pgcapture for r in it}) > 1
    ]
    covered = {(it[0].table, it[0].partition) for it in shared}
    offenders: dict[str, list[Any]] = {
        "missing changes": list(committed - written.keys()),
        "changes that were not committed": list(written.keys() - committed),
        "changes that pgcapture wrote twice": [
            change for change, count in by_pgcapture.items() if count > 1
        ],
        "keys in several partitions": [
            key for key, it in by_key.items() if len({r.partition for r in it}) > 1
        ],
        "keys with different bytes": [
            key for key, it in by_key.items() if len({r.key_bytes for r in it}) > 1
        ],
        "keys whose last record differs from the source": [
            key
            for key in source.keys() | rows.keys()
            if key not in source or source[key] != rows.get(key)
        ],
        "partitions without a key that both programs wrote": [
            (table, partition)
            for table in KEY_COLUMNS
            for partition in range(PARTITIONS)
            if (table, partition) not in covered
        ],
    }
    problems = {
        name: f"{len(found)} {name}, such as {found[0]}"
        for name, found in offenders.items()
        if found
    }
    summary = (
        f"{len(committed)} changes committed, {by_pgcapture.total()} written by pgcapture, "
        f"{written.total() - len(written)} repeated, {len(shared)} keys written by both"
    )
    return Report(problems, summary)
