"""Converts the messages of one session to events. This module does no I/O."""

from collections import defaultdict
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field
from datetime import datetime, timedelta
from itertools import repeat
from typing import Any

from ._codecs.times import EPOCH
from ._options import Options
from ._tables import Table, TableWithoutSchema, format_name
from ._wire import ChangeGroup, Changes, Response
from .errors import DecodeError, Error, GapError
from .events import Delete, DumpBegin, DumpEnd, DumpRow, Event, Gap, Insert, TableStale, Truncate, Update, Version
from .pb import pgcapture_pb2 as pb

# The node does not report dropped tables, so only a new session can free their schemas.
COLUMNS_MAX = 200_000

_INSERT, _UPDATE, _DELETE = pb.Change.INSERT, pb.Change.UPDATE, pb.Change.DELETE


@dataclass
class Batch:
    events: list[Event[Any]] = field(default_factory=list)
    # Entry N is the checkpoint to acknowledge once N events are handled. It also covers the messages without an
    # event that follow them. It may still be encoded.
    checkpoints: list[pb.Checkpoint | bytes | None] = field(default_factory=lambda: [None])
    # To be raised after the events. No checkpoint covers the message that caused it.
    error: Error | None = None


class Decoder:
    def __init__(self, options: Options) -> None:
        self._options = options
        self._tables: dict[tuple[str, str], Table] = {}
        self._column_count = 0

    @property
    def is_full(self) -> bool:
        return self._column_count > COLUMNS_MAX

    def decode(self, response: Response) -> Batch:
        if response.is_dump_mark:
            return Batch([_dump_mark(response.parse().dump_mark)], [None, None])
        batch = Batch()
        try:
            if changes := response.changes():
                self._fill_by_table(batch, changes)
            else:
                message = response.parse()
                self._fill(batch, message.batch.messages[:] if message.HasField("batch") else [message])
        except Error as error:
            batch.error = error
        return batch

    def _fill_by_table(self, batch: Batch, changes: Changes) -> None:
        """Has the same result as `_fill`, but decodes the changes of each table and operation together."""
        groups = defaultdict(list)
        for kind, change in zip(changes.kinds, changes.encoded, strict=True):
            groups[kind].append(change)
        times = {microseconds: _time(microseconds) for microseconds in set(changes.commit_times)}
        # The groups share these iterators. That works because the events are created lazily, in stream order.
        versions, commit_times = iter(changes.versions), map(times.__getitem__, changes.commit_times)
        events: dict[tuple[str, str, int], Iterator[Event[Any]]] = {}
        for kind, encoded in groups.items():
            name, operation = kind[:2], kind[2]
            table, group = self._tables.get(name) or self._add_table_without_schema(name), ChangeGroup(encoded)
            if changes.is_dump:
                events[kind] = map(DumpRow, repeat(table.name), table.new_rows(group), versions)
            else:
                events[kind] = _change_events(table, operation, group, versions, commit_times)
        try:
            for kind in changes.kinds:
                batch.events.append(next(events[kind]))
        finally:
            batch.checkpoints += changes.checkpoints[: len(batch.events)]

    def _fill(self, batch: Batch, messages: Iterable[pb.CaptureMessage]) -> None:
        transaction_lsn, commit_time = 0, None
        event: Event[Any] | None
        for message in messages:
            if message.schemas:
                self._add_schemas(message.schemas)
            checkpoint, change = message.checkpoint, message.change
            if (lsn := checkpoint.lsn) != transaction_lsn or commit_time is None:
                transaction_lsn, commit_time = lsn, _time(message.commit_time)
            table, operation = self._tables.get((change.schema, change.table)), change.op
            version = (lsn, checkpoint.seq)
            if table is None and change.table:
                table = self._add_table_without_schema((change.schema, change.table))
            if table is None:
                event = self._other_event(message)
            elif lsn == 0:
                event = DumpRow(table.name, table.new_row(change), (message.dump_position, 0))
            elif operation == _INSERT:
                event = Insert(table.name, table.new_row(change), version, commit_time)
            elif operation == _UPDATE:
                event = Update(table.name, table.new_row(change), table.values(change.old[:]), version, commit_time)
            elif operation == _DELETE:
                event = Delete(table.name, table.values(change.old[:]), version, commit_time)
            else:
                raise _unknown_operation(table, operation)
            if event is None:
                batch.checkpoints[-1] = checkpoint
            else:
                batch.events.append(event)
                batch.checkpoints.append(checkpoint)

    def _add_schemas(self, schemas: Iterable[pb.TableSchema]) -> None:
        for schema in schemas:
            name = (schema.schema, schema.table)
            if replaced := self._tables.get(name):
                self._column_count -= replaced.column_count + 1
            self._tables[name] = Table(schema, self._options.row_types.get(name, dict))
            self._column_count += len(schema.columns) + 1

    def _add_table_without_schema(self, name: tuple[str, str]) -> Table:
        schema = pb.TableSchema(schema=name[0], table=name[1])
        self._tables[name] = TableWithoutSchema(schema, self._options.row_types.get(name, dict))
        self._column_count += 1
        return self._tables[name]

    def _other_event(self, message: pb.CaptureMessage) -> Event[Any] | None:
        if message.HasField("truncate"):
            version = (message.checkpoint.lsn, message.checkpoint.seq)
            return Truncate(_names(message.truncate.relations), version, _time(message.commit_time))
        if message.HasField("gap"):
            if not self._options.deliver_gaps:
                raise GapError(_gap(message.gap))
            return _gap(message.gap)
        if message.logical.prefix == "pgcapture.table_stale":
            # Any role can emit this prefix, so malformed content must not stop the consumer.
            match message.logical.content.decode(errors="replace").split("\0"):
                case [schema, table, *_]:
                    return TableStale(format_name(schema, table))
        return None


def _change_events(
    table: Table, operation: int, group: ChangeGroup, versions: Iterator[Version], times: Iterator[datetime | None]
) -> Iterator[Event[Any]]:
    """Is a generator, so that an error is raised only after the events of all earlier changes."""
    name = repeat(table.name)
    if operation == _INSERT:
        yield from map(Insert, name, table.new_rows(group), versions, times, strict=False)
    elif operation == _UPDATE:
        yield from map(Update, name, table.new_rows(group), table.old_rows(group), versions, times, strict=False)
    elif operation == _DELETE:
        yield from map(Delete, name, table.old_rows(group), versions, times, strict=False)
    else:
        raise _unknown_operation(table, operation)


def _unknown_operation(table: Table, operation: int) -> DecodeError:
    return DecodeError(f"a change of {table.name} has the unknown operation {operation}")


def _time(microseconds: int) -> datetime | None:
    return EPOCH + timedelta(0, 0, microseconds) if microseconds else None


def _names(relations: Iterable[pb.Relation]) -> tuple[str, ...]:
    return tuple(format_name(relation.schema, relation.table) for relation in relations)


def _gap(gap: pb.Gap) -> Gap:
    undone = gap.undone_transactions if gap.HasField("undone_transactions") else None
    return Gap(gap.reason, gap.detail, gap.from_lsn, gap.to_lsn or None, undone)


def _dump_mark(mark: pb.DumpMark) -> DumpBegin | DumpEnd:
    table = format_name(mark.schema, mark.table)
    if mark.kind == pb.DumpMark.KIND_BEGIN:
        return DumpBegin(table, mark.dump_id)
    return DumpEnd(table, mark.dump_id, mark.position, mark.complete, _names(mark.partitions))
