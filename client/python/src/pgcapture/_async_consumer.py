"""The asyncio consumer."""

import asyncio
from collections.abc import AsyncIterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from typing import Any, Self, Unpack, overload

from ._client import Client
from ._options import OptionArguments, Options
from ._subscription import Subscription
from .events import Event


class AsyncConsumer[Row]:
    """Like `Consumer`, for `async with` and `async for`. It receives and decodes on a thread of its own."""

    @overload
    def __init__(
        self: AsyncConsumer[dict[str, Any]],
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
        # With a single thread, closing runs only after a cancelled read has returned.
        self._thread = ThreadPoolExecutor(1, "pgcapture")

    async def __aenter__(self) -> Self:
        opening = self._thread.submit(self._subscription.open)
        try:
            await asyncio.wrap_future(opening)
        except BaseException:
            await self.__aexit__()
            raise
        return self

    async def __aexit__(self, *_: object) -> None:
        self._subscription.stop()
        closing = self._thread.submit(self._subscription.close)
        self._thread.shutdown(wait=False)
        await asyncio.shield(asyncio.wrap_future(closing))

    async def __aiter__(self) -> AsyncIterator[Event[Row]]:
        self._subscription.begin_iteration()
        while await self._advance():
            for event in self._subscription.events():
                yield event

    async def batches(self) -> AsyncIterator[list[Event[Row]]]:
        """Yields non-empty lists of events. A list is acknowledged when the loop asks for the next one."""
        self._subscription.begin_iteration()
        while await self._advance():
            yield self._subscription.all_events()
            self._subscription.ack()

    def ack(self) -> None:
        """Acknowledges every event that the loop has received, including the current one. Call it inside the loop."""
        self._subscription.ack()

    def stop(self) -> None:
        """Ends the loop after the current iteration. Any thread or signal handler may call this."""
        self._subscription.stop()

    async def _advance(self) -> bool:
        return await asyncio.wrap_future(self._thread.submit(self._subscription.advance))
