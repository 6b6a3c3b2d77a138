"""The interface of outbox sinks whose messages may hold the rows of several input records."""

from __future__ import annotations

from abc import abstractmethod
from collections.abc import Iterable, Sequence

from onceflow.sinks.outbox import OutboxSink


class MergingSink(OutboxSink):
    """An outbox sink whose small messages are merged before they are sent to Kafka.

    It must have ``on_error="stop"``: a dead letter would take valid rows with it.
    """

    @abstractmethod
    def merge_messages(self, messages: Sequence[bytes]) -> Iterable[bytes]:
        """Return messages with the same rows in the same order, and no more bytes in all.

        Args:
            messages: Consecutive messages of one outbox partition.
        """

    def may_be_merged(self, message: bytes) -> bool:
        """Return whether a message may hold the rows of several yields.

        Args:
            message: A committed outbox message.
        """
        del message
        return True

    @abstractmethod
    def remove_rejected_rows(self, message: bytes) -> tuple[bytes, list[str]]:
        """Return a message without the rows that the target rejects, and these rows as text.

        Args:
            message: A committed outbox message that `may_be_merged`.
        """
