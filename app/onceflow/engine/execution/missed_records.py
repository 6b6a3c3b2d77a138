"""Knows which records of a partition a stream would lack if it were opened now."""

from __future__ import annotations


class MissedRecords:
    """The offset of the first record that each reader of one partition has not received.

    A reader is the name of an agent, or "" for all streams outside agents. Only the records that
    this worker has delivered since it got the partition count.
    """

    def __init__(self) -> None:
        # The key None stands for the readers that have never had a subscription.
        self._first: dict[str | None, int | None] = {None: None}

    def on_delivered(self, offset: int) -> None:
        """Note that the current subscriptions have received the records from ``offset`` on."""
        for reader, first in self._first.items():
            if first is None:
                self._first[reader] = offset

    def on_unsubscribed(self, reader: str, unread_offset: int | None) -> None:
        """Note the end of a subscription, which may leave records unread."""
        self._first[reader] = unread_offset

    def on_rewound(self, offset: int) -> None:
        """Note that the records from ``offset`` on will be delivered again."""
        for reader, first in self._first.items():
            if first is not None and first >= offset:
                self._first[reader] = None

    def has_missed(self, reader: str) -> bool:
        """Return whether a new subscription of ``reader`` would lack a record."""
        return self._first.get(reader, self._first[None]) is not None
