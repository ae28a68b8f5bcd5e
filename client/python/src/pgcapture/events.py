"""The events that a consumer receives. Table names are written as in SQL: `public.orders`, `"my.app"."Items"`."""

from dataclasses import dataclass, field
from datetime import datetime
from typing import Any

type Version = tuple[int, int]
"""The commit LSN and the position in the transaction. A later state of a row has a higher version."""


@dataclass(slots=True)
class Insert[Row]:
    table: str
    new: Row
    version: Version = field(default=(0, 0), compare=False)
    commit_time: datetime | None = field(default=None, compare=False)


@dataclass(slots=True)
class Update[Row]:
    """`old` has the former key if the key changed, or the non-NULL columns under REPLICA IDENTITY FULL."""

    table: str
    new: Row
    old: dict[str, Any]
    version: Version = field(default=(0, 0), compare=False)
    commit_time: datetime | None = field(default=None, compare=False)


@dataclass(slots=True)
class Delete:
    """`old` has the key, or the non-NULL columns under REPLICA IDENTITY FULL."""

    table: str
    old: dict[str, Any]
    version: Version = field(default=(0, 0), compare=False)
    commit_time: datetime | None = field(default=None, compare=False)


@dataclass(slots=True)
class Truncate:
    tables: tuple[str, ...]
    version: Version = field(default=(0, 0), compare=False)
    commit_time: datetime | None = field(default=None, compare=False)


@dataclass(slots=True)
class DumpRow[Row]:
    """An existing row. Upsert it by its key."""

    table: str
    new: Row
    version: Version = field(default=(0, 0), compare=False)


@dataclass(slots=True)
class DumpBegin:
    """Precedes a table's dump rows. It is repeated after a reconnect, although the dump does not restart."""

    table: str
    dump_id: str


@dataclass(slots=True)
class DumpEnd:
    """Follows a table's dump rows, and is repeated after a reconnect.

    If `complete` is set, rows whose LSN is less than `position` no longer exist.
    """

    table: str
    dump_id: str
    position: int
    complete: bool
    partitions: tuple[str, ...]


@dataclass(slots=True)
class TableStale:
    """The table has rows that the stream lacks, for example after a rewrite. A dump delivers them."""

    table: str


@dataclass(slots=True)
class Gap:
    """Changes between two LSNs may be missing. With the reason `history_diverged`, delivered changes were undone."""

    reason: str
    detail: str
    from_lsn: int
    to_lsn: int | None
    undone_transactions: int | None


type Event[Row] = Insert[Row] | Update[Row] | Delete | Truncate | DumpRow[Row] | DumpBegin | DumpEnd | TableStale | Gap
