"""Rolls back a failed record's writes and sends without aborting the whole transaction.

An agent with a bug may fail on every record, and each abort discards the work of all agents. After
an agent has failed, the engine therefore takes rollback points for a while. A rollback point saves
the state of a table partition or of the producer before a record first changes it.

A rollback point is valid only until the agent suspends at an ``await``. Other agents can then run.
They may read the entries that the record wrote, or send records of their own. From then on, only an
abort can undo the record's effects.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, NamedTuple

from onceflow.environment import env


class RollbackPoint(NamedTuple):
    """A saved state to which a table partition or a producer can be rolled back.

    Fields:
        roll_back: a function that restores the saved state. It returns False if that is no
            longer possible.
        release: an optional function that stops recording changes for the rollback. After
            that call, `roll_back` can still undo the changes that were made before the call.
    """

    roll_back: Callable[[], bool]
    release: Callable[[], None] | None = None


class RecordUndoLog:
    """Holds the rollback points that can undo the table writes and sends of one record.

    The log belongs to an agent instance, and covers one record at a time. When another record
    writes or sends, the rollback points of the previous record are discarded.

    While a record's changes can be undone, its ``has_effects`` attribute refers to this log.
    """

    __slots__ = ("_points", "_record")

    def __init__(self) -> None:
        self._record: Any = None
        self._points: dict[Any, RollbackPoint] = {}

    def save_before_write[Changed](
        self,
        record: Any,
        changed: Changed,
        create_point: Callable[[Changed], RollbackPoint | None],
    ) -> RecordUndoLog | bool:
        """Save the state of a table partition or producer before ``record`` first changes it.

        Args:
            record: the input record whose processing causes the write or send.
            changed: the table partition or producer that is about to change.
            create_point: takes the rollback point, or returns None if that is not possible.

        Returns:
            The value that the caller must assign to ``record.has_effects``. It is this log if
            the rollback points can undo all of the record's writes and sends. It is True if only a
            transaction abort can undo them.
        """
        if record is not self._record:
            self.make_final()
            self._record = record
            record.has_effects = self if record.has_no_sends_or_writes else True
        if record.has_effects is self and changed not in self._points:
            point = create_point(changed)
            # A change without a rollback point rules out a rollback, which would miss that change.
            if point is None:
                return True
            self._points[changed] = point
        return record.has_effects

    def release(self) -> None:
        """Stop tracking changes, because the agent instance is at an ``await`` or has ended.

        The changes that were made so far can still be rolled back.
        """
        for point in self._points.values():
            if point.release is not None:
                point.release()

    def make_final(self) -> None:
        """Discard the rollback points of the current record.

        After this call, the record's writes and sends can be undone only by aborting the whole
        transaction.
        """
        if self._record is not None:
            self.release()
            self._record.has_effects, self._record = True, None
            self._points.clear()

    def roll_back(self) -> None:
        """Undo the record's table writes and sends.

        If some of them cannot be undone, the record's ``has_effects`` stays true. The caller must
        then abort the transaction.
        """
        env.reach("record_rollback")
        record, points = self._record, [*self._points.values()]
        self.make_final()
        record.has_effects = not all(point.roll_back() for point in points)
