"""Scans and watches."""

from typing import Any

from ._errors import Advice, ClosedError
from ._handle import Handle
from ._types import Event, Row, Time
from ._waiting import wait


class Scan(Handle):
    """An iterator over rows, which fetches them page by page. After `Advice.RETRY`, it goes on where it was."""

    def __iter__(self) -> "Scan":
        return self

    def __next__(self) -> Row:
        fields = self._native.pop()
        if fields is None:
            wait(self._native.fetch())
            fields = self._native.pop()
        if fields is None:
            raise StopIteration
        return Row(*fields)


def to_events(batch: list[Any] | None) -> list[Event]:
    if batch is None:
        error = ClosedError("the watch is closed; start a new one with its cursor")
        error.advice = Advice.START_OVER
        raise error
    return [Event(*fields) for fields in batch]


class Watch(Handle):
    """An iterator that waits for each `Event`, and a context manager that closes it.

    Each write is reported once, in order within its shard, also across failovers and outages. Each error is
    final. `CompactedError` means that the next changes are no longer kept.
    """

    @property
    def cursor(self) -> str:
        """The position after the last returned event. Save it once that is handled, and pass it to a later watch."""
        return str(self._native.cursor())

    @property
    def is_behind(self) -> bool:
        """Whether a shard has not answered for the client's timeout. It changes only while the watch is read."""
        return bool(self._native.is_behind())

    def next_batch(self, *, timeout: Time | None = None) -> list[Event]:
        """Waits for the next events. The list is empty at the timeout, and if only `cursor` or `is_behind` changes."""
        return to_events(wait(self._native.next_batch(timeout), is_item=True))

    def close(self) -> None:
        """Ends the iteration, also one that waits in another thread or task."""
        self._native.close()

    def __iter__(self) -> "Watch":
        return self

    def __next__(self) -> Event:
        fields = wait(self._native.next_event(), is_item=True)
        if fields is None:
            raise StopIteration
        return Event(*fields)

    def __enter__(self) -> "Watch":
        return self

    def __exit__(self, *exception: object) -> None:
        self.close()
