"""The checkpoint of an outbox partition: Kafka's record of what the sink's database had.

The database's progress row alone decides where delivery continues. A checkpoint may lag behind that
row, but it survives when the database loses commits. It answers what the row cannot: whether the
database has lost rows, whether a missing row ever existed, and when each message was applied.

This module does no I/O and reads no clock.
"""

from __future__ import annotations

from dataclasses import dataclass, replace
from typing import Final, Self

_STEPS_PER_RETENTION: Final = 24
"""The resolution of the history. Messages outlive the retention by at most one step."""


@dataclass(frozen=True, slots=True)
class OutboxCheckpoint:
    """The last known progress of one outbox partition. The field names are stored.

    Attributes:
        scope: Identifies the application and its Kafka cluster.
        topic_id: The Kafka id of the outbox topic.
        identity: The id of the target database.
        offset: The next offset to apply.
        has_row: Whether the database had a progress row. If not, delivery begins at ``offset``.
        history: Pairs of a Unix time in ms and an offset, oldest first. The messages before the
            offset were applied no later than that time.
    """

    scope: str
    topic_id: str
    identity: str
    offset: int = 0
    has_row: bool = False
    history: tuple[tuple[int, int], ...] = ()

    def move_to(self, offset: int, now_ms: int, retention_ms: int) -> Self:
        """Return the checkpoint for a progress row that now has ``offset``.

        After a move backwards, the retention of the lost messages starts again with their next
        delivery.
        """
        history = [each for each in self.history if each[1] <= offset]
        if offset > (history[-1][1] if history else 0):
            step_ms = max(1, retention_ms // _STEPS_PER_RETENTION)
            if history and history[-1][0] // step_ms >= now_ms // step_ms:
                now_ms = max(now_ms, history.pop()[0])  # The last owner's clock may be ahead.
            history.append((now_ms, offset))
            while len(history) > 1 and history[1][0] <= now_ms - retention_ms:
                del history[0]
        return replace(self, offset=offset, has_row=True, history=tuple(history))

    def find_offset_applied_by(self, at_ms: int) -> int:
        """Return the offset before which all messages had been applied at a Unix time."""
        return max((offset for ms, offset in self.history if ms <= at_ms), default=0)
