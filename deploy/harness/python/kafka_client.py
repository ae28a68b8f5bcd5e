"""An independent Kafka client for the tests.

Usage: kafka_client.py BROKER COMMAND ARGUMENTS, where ARGUMENTS is a JSON object.
Prints the command's result as JSON.
"""

import json
import sys
import time
from collections.abc import Callable
from typing import Any

from confluent_kafka import (
    OFFSET_BEGINNING,
    Consumer,
    KafkaError,
    KafkaException,
    Producer,
    TopicPartition,
)
from confluent_kafka.admin import (  # type: ignore[attr-defined]
    AclBinding,
    AclBindingFilter,
    AclOperation,
    AclPermissionType,
    AdminClient,
    AlterConfigOpType,
    ConfigEntry,
    ConfigResource,
    ResourcePatternType,
    ResourceType,
)
from confluent_kafka.cimpl import NewTopic

TIMEOUT_S = 30


def text(value: bytes | str | None) -> str | None:
    return value.decode() if isinstance(value, bytes) else value


def topics(broker: str) -> list[str]:
    admin = AdminClient({"bootstrap.servers": broker, "reconnect.backoff.max.ms": 200})
    return sorted(admin.list_topics(timeout=TIMEOUT_S).topics)


def read(broker: str, topic: str, committed: bool) -> list[dict[str, Any]]:
    """Returns the records by partition and offset, up to the end at the isolation level."""
    consumer = Consumer(
        {
            "bootstrap.servers": broker,
            "group.id": "tests",
            "isolation.level": "read_committed" if committed else "read_uncommitted",
            "enable.auto.commit": False,
            "enable.partition.eof": True,
            "auto.offset.reset": "earliest",
            "fetch.wait.max.ms": 10,
            "fetch.queue.backoff.ms": 10,
        }
    )
    unread = set(consumer.list_topics(topic, TIMEOUT_S).topics[topic].partitions)
    consumer.assign([TopicPartition(topic, it, OFFSET_BEGINNING) for it in unread])
    records: list[dict[str, Any]] = []
    while unread:
        message = consumer.poll(TIMEOUT_S)
        if message is None:
            raise TimeoutError(f"partitions {unread} of {topic} did not end")
        error = message.error()
        if error is None:
            headers = dict(message.headers() or [])
            records.append(
                {
                    "partition": message.partition(),
                    "key": text(message.key()),
                    "value": text(message.value()),
                    "headers": {name: text(value) for name, value in headers.items()},
                }
            )
        elif error.code() == KafkaError._PARTITION_EOF:
            unread -= {message.partition()}
        else:
            raise KafkaException(error)
    consumer.close()
    return sorted(records, key=lambda record: record["partition"])


def await_setting(admin: AdminClient, topic: str, name: str, value: str) -> None:
    """Waits for the broker, which learns of a change after the controller has confirmed it."""
    deadline = time.monotonic() + TIMEOUT_S
    while time.monotonic() < deadline:
        resource = ConfigResource(ResourceType.TOPIC, topic)
        future = admin.describe_configs([resource])[resource]
        if future.exception() is None and future.result()[name].value == value:
            return
    raise TimeoutError(f"{name} of {topic} did not become {value}")


def create(broker: str, topic: str, partitions: int, settings: dict[str, str]) -> None:
    admin = AdminClient({"bootstrap.servers": broker})
    settings = {"cleanup.policy": "delete", **settings}
    request = NewTopic(topic, partitions, 1, config=settings)
    admin.create_topics([request])[topic].result()
    await_setting(admin, topic, "cleanup.policy", settings["cleanup.policy"])


def delete(broker: str, topic: str) -> None:
    admin = AdminClient({"bootstrap.servers": broker})
    admin.delete_topics([topic])[topic].result()
    deadline = time.monotonic() + TIMEOUT_S
    while topic in admin.list_topics(timeout=TIMEOUT_S).topics:
        if time.monotonic() > deadline:
            raise TimeoutError(f"the broker still has {topic}")


def configure(broker: str, topic: str, name: str, value: str) -> None:
    admin = AdminClient({"bootstrap.servers": broker})
    entry = ConfigEntry(name, value, incremental_operation=AlterConfigOpType.SET)
    resource = ConfigResource(ResourceType.TOPIC, topic, incremental_configs=[entry])
    admin.incremental_alter_configs([resource])[resource].result()
    await_setting(admin, topic, name, value)


def produce(broker: str, topic: str, partition: int, key: str, value: str) -> None:
    errors: list[KafkaError | None] = []
    producer = Producer({"bootstrap.servers": broker})
    producer.list_topics(topic, TIMEOUT_S)
    producer.produce(
        topic, value, key, partition, on_delivery=lambda error, _: errors.append(error)
    )
    producer.flush(TIMEOUT_S)
    if errors != [None]:
        raise RuntimeError(f"the record was not delivered: {errors}")


def allow(
    broker: str, user: str, resource: str, prefix: str, operations: list[str]
) -> None:
    admin = AdminClient({"bootstrap.servers": broker})
    bindings = [
        AclBinding(
            ResourceType[resource],
            prefix,
            ResourcePatternType.PREFIXED,
            f"User:{user}",
            "*",
            AclOperation[operation],
            AclPermissionType.ALLOW,
        )
        for operation in operations
    ]
    for future in admin.create_acls(bindings).values():
        future.result()
    granted = AclBindingFilter(
        ResourceType[resource],
        prefix,
        ResourcePatternType.PREFIXED,
        f"User:{user}",
        "*",
        AclOperation.ANY,
        AclPermissionType.ALLOW,
    )
    deadline = time.monotonic() + TIMEOUT_S
    while not set(bindings) <= set(admin.describe_acls(granted).result()):
        if time.monotonic() > deadline:
            raise TimeoutError("the broker did not apply the ACLs")


COMMANDS: list[Callable[..., object]] = [
    topics,
    read,
    create,
    delete,
    configure,
    produce,
    allow,
]

if __name__ == "__main__":
    command = {it.__name__: it for it in COMMANDS}[sys.argv[2]]
    json.dump(command(sys.argv[1], **json.loads(sys.argv[3])), sys.stdout)
