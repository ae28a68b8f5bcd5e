"""The blocking consumer."""

from collections.abc import Iterator, Mapping, Sequence
from typing import Any, Self, Unpack, overload

from ._client import Client
from ._options import OptionArguments, Options
from ._subscription import Subscription
from .events import Event


class Consumer[Row]:
    """Reads the subscription `uri` (STREAM/NAME) in order, and reconnects after an interruption.

    `tables` lists names or patterns, or maps each table's name to a dataclass or `dict`. An event counts as handled
    when the loop asks for the next one. An exception or a `break` leaves the current event unacknowledged.
    """

    @overload
    def __init__(
        self: Consumer[dict[str, Any]],
        client: Client,
        uri: str,
        *,
        tables: Sequence[str] | None = None,
        **options: Unpack[OptionArguments],
    ) -> None: ...

    @overload
    def __init__(
        self, client: Client, uri: str, *, tables: Mapping[str, type[Row]], **options: Unpack[OptionArguments]
    ) -> None: ...

    def __init__(
        self,
        client: Client,
        uri: str,
        *,
        tables: Sequence[str] | Mapping[str, type] | None = None,
        **options: Unpack[OptionArguments],
    ) -> None:
        self._subscription = Subscription(client, Options(uri, tables, **options))

    def __enter__(self) -> Self:
        try:
            self._subscription.open()
        except BaseException:
            self._subscription.close()
            raise
        return self

    def __exit__(self, *_: object) -> None:
        self._subscription.close()

    def __iter__(self) -> Iterator[Event[Row]]:
        self._subscription.begin_iteration()
        while self._subscription.advance():
            yield from self._subscription.events()

    def batches(self) -> Iterator[list[Event[Row]]]:
        """Yields non-empty lists of events. A list is acknowledged when the loop asks for the next one."""
        self._subscription.begin_iteration()
        while self._subscription.advance():
            yield self._subscription.all_events()
            self._subscription.ack()

    def ack(self) -> None:
        """Acknowledges every event that the loop has received, including the current one. Call it inside the loop."""
        self._subscription.ack()

    def stop(self) -> None:
        """Ends the loop after the current iteration. Any thread or signal handler may call this."""
        self._subscription.stop()
