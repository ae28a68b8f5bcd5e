"""Observes a topic for `pgcapture bench sink`, as a read_committed consumer.

Usage: kafka_observer.py BROKER TOPIC COMMAND ARGUMENTS, where ARGUMENTS is a JSON object.
Prints one line of JSON when it is connected, and one for each result of the command.
"""

import json
import re
import sys
import time
from collections.abc import Callable, Iterator
from datetime import datetime

from confluent_kafka import Consumer, KafkaError, KafkaException, TopicPartition

# A topic that gets no record for this long has lost rows, or its writer has failed.
STALL_S = 120
POLL_INTERVAL_S = 0.01

CHANGED_AT = re.compile(rb'"changed_at":"([^"]+)"')


class Topic:
    """All partitions of a topic."""

    def __init__(self, broker: str, name: str) -> None:
        self.name = name
        self.consumer = Consumer(
            {
                "bootstrap.servers": broker,
                "group.id": "bench",
                "isolation.level": "read_committed",
                "enable.auto.commit": False,
                "enable.partition.eof": True,
                "auto.offset.reset": "error",
                "fetch.wait.max.ms": 100,
                "fetch.queue.backoff.ms": 1,
            }
        )
        metadata = self.consumer.list_topics(name, STALL_S)
        self.partition_count = len(metadata.topics[name].partitions)

    def ends(self) -> list[int]:
        """Returns the offsets after the last committed records or transaction markers."""
        return [
            self.consumer.get_watermark_offsets(TopicPartition(self.name, it), STALL_S)[1]
            for it in range(self.partition_count)
        ]

    def await_end(self, offset: int) -> None:
        """Waits until the ends add up to `offset`."""
        seen, since = 0, time.monotonic()
        while (end := sum(self.ends())) < offset:
            if end > seen:
                seen, since = end, time.monotonic()
            if time.monotonic() - since > STALL_S:
                raise TimeoutError(f"{self.name} ends at {end} instead of {offset}")
            time.sleep(POLL_INTERVAL_S * self.partition_count)

    def read(
        self, follows: bool, offsets: list[int] | None = None
    ) -> Iterator[tuple[bytes, bytes]]:
        """Yields keys and values from each partition's offset on, or from the start."""
        starts = enumerate(offsets or [0] * self.partition_count)
        self.consumer.assign([TopicPartition(self.name, *start) for start in starts])
        ended: set[int | None] = set()
        while follows or len(ended) < self.partition_count:
            message = self.consumer.poll(STALL_S)
            if message is None:
                raise TimeoutError(f"{self.name} got no record for {STALL_S} s")
            error = message.error()
            if error is None:
                yield message.key() or b"", message.value() or b""
            elif error.code() == KafkaError._PARTITION_EOF:
                ended.add(message.partition())
            else:
                raise KafkaException(error)


def respond(value: object) -> None:
    print(json.dumps(value), flush=True)


def watch(topic: Topic, count: int, last_id: int) -> None:
    """Responds at the first committed record, and at the last. Reads only the topic's end."""
    topic.await_end(1)
    respond(None)
    topic.await_end(count)
    # Transaction markers have offsets too. The last record is before a final marker, or still to come.
    offsets = [max(end - 2, 0) for end in topic.ends()]
    for key, _ in topic.read(follows=True, offsets=offsets):
        if b'"id":%d}' % last_id in key:
            break
    respond(None)


def totals(topic: Topic) -> None:
    """Responds with the number of records, of distinct keys, and of uncompressed bytes."""
    keys, count, size = set(), 0, 0
    for key, value in topic.read(follows=False):
        keys.add(hash(key))
        count += 1
        size += len(key) + len(value)
    respond([count, len(keys), size])


def latency(topic: Topic, count: int, skipped: int) -> None:
    """Responds with the p50, p99 and maximum age of the rows on arrival, in milliseconds."""
    ages: list[float] = []
    for _, value in topic.read(follows=True):
        now = time.time()
        found = CHANGED_AT.search(value, value.rfind(b'"after":'))
        if found is None:
            raise ValueError(f"a record has no changed_at: {value!r}")
        ages.append(now - datetime.fromisoformat(found[1].decode()).timestamp())
        if len(ages) == count:
            break
    ages = sorted(ages[skipped:])
    respond([1000 * ages[(len(ages) - 1) * it // 100] for it in (50, 99, 100)])


COMMANDS: list[Callable[..., None]] = [watch, totals, latency]

if __name__ == "__main__":
    observed = Topic(sys.argv[1], sys.argv[2])
    respond(observed.ends())
    {it.__name__: it for it in COMMANDS}[sys.argv[3]](
        observed, **json.loads(sys.argv[4])
    )
    observed.consumer.close()
