"""Keeps a commit from passing an input record whose at-least-once sends are still on their way.

Such sends are outside the transaction, so its flush does not cover them. If the input offset were
committed first, a crash would lose the queued record, and nothing would send it again.
"""

from __future__ import annotations

import asyncio
from typing import Any

from onceflow.errors import ConfigError, OnceflowError, SerializationError, Unreachable
from onceflow.kafka.errors import CorruptedInTransit


class UnacknowledgedSends:
    """The at-least-once sends of the current epoch that are not known to be in Kafka."""

    def __init__(self) -> None:
        self._topics: dict[asyncio.Future[Any], str] = {}
        self.was_used = False

    def __bool__(self) -> bool:
        return bool(self._topics)

    def add(self, topic: str, sent: asyncio.Future[Any]) -> None:
        """Track a send until the broker acknowledges it, or the program learns that it failed."""
        self._topics[sent], self.was_used = topic, True
        sent.add_done_callback(self._forget_unless_lost)

    def _forget_unless_lost(self, sent: asyncio.Future[Any]) -> None:
        if not has_unseen_error(sent):
            self.forget(sent)

    def forget(self, sent: Any) -> None:
        """Let commits go ahead without a send."""
        self._topics.pop(sent, None)

    def clear(self) -> None:
        """Forget the sends of an aborted epoch. Reprocessing repeats them."""
        self._topics.clear()

    async def wait(self, timeout_s: float) -> None:
        """Wait until the epoch may be committed.

        Raises:
            Unreachable: a send timed out or failed, and may succeed if the epoch is reprocessed.
            SerializationError, ConfigError: Kafka rejects a send, and would do so again.
        """
        # A send that is added meanwhile belongs to no record of this commit.
        due = {**self._topics}
        if due:
            await asyncio.wait(due, timeout=timeout_s)
        for sent, topic in due.items():
            what = f"A send to {topic} with delivery='at_least_once'"
            if not sent.done():
                raise Unreachable(f"{what} was not acknowledged within {timeout_s:g} s.")
            if has_unseen_error(sent):
                raise _explain_failure(what, sent.exception())
            self.forget(sent)


def has_unseen_error(sent: asyncio.Future[Any]) -> bool:
    """Return whether a send has failed, and the program has not retrieved the error."""
    return sent._log_traceback  # noqa: SLF001 - asyncio has no public way to ask  # pyright: ignore[reportPrivateUsage]


def _explain_failure(what: str, error: BaseException | None) -> OnceflowError:
    if (isinstance(error, SerializationError) and not isinstance(error, CorruptedInTransit)) or (
        isinstance(error, ConfigError) and error.is_lasting
    ):
        return type(error)(
            f"{what} was rejected, so its input record is not committed. Remove the cause, or "
            f"await the result of the send and handle the error. Cause: {error}"
        )
    return Unreachable(f"{what} failed: {error}")
