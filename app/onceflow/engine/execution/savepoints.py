"""Rolls back a failed record's writes and sends without aborting the whole transaction.

An agent with a bug may fail on every record, and each abort discards the work of all agents. After
an agent has failed, the engine therefore takes savepoints for a while. A savepoint saves the state
of a table partition or of the producer before a record first changes it.

A savepoint is valid only until the agent suspends at an ``await``. Other agents can then run. They
may read the entries that the record wrote, or send records of their own. From then on, only an
abort can undo the record's effects.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, NamedTuple, TypeVar

from onceflow.environment import env

_Changed = TypeVar("_Changed")


class Savepoint(NamedTuple):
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
    """Holds the savepoints that can undo the table writes and sends of one record.

    The log belongs to an agent instance, and covers one record at a time. When another record
    writes or sends, the savepoints of the previous record are discarded.

    While a record's changes can be undone, its ``has_effects`` attribute refers to this log.
    """

    __slots__ = ("_record", "_savepoints")

    def __init__(self) -> None:
        self._record: Any = None
        self._savepoints: dict[Any, Savepoint] = {}

    def take_savepoint_before_write(
        self, record: Any, changed: _Changed, savepoint_of: Callable[[_Changed], Savepoint | None]
    ) -> RecordUndoLog | bool:
        """Take a savepoint of a table partition or producer before ``record`` first changes it.

        Args:
            record: the input record whose processing causes the write or send.
            changed: the table partition or producer that is about to change.
            savepoint_of: takes the savepoint, or returns None if that is not possible.

        Returns:
            The value that the caller must assign to ``record.has_effects``. It is this log if
            the savepoints can undo all of the record's writes and sends. It is True if only a
            transaction abort can undo them.
        """
        if record is not self._record:
            self.make_final()
            self._record = record
            record.has_effects = self if record.has_no_sends_or_writes else True
        if record.has_effects is self and changed not in self._savepoints:
            savepoint = savepoint_of(changed)
            # A change without a savepoint rules out a rollback, which would miss that change.
            if savepoint is None:
                return True
            self._savepoints[changed] = savepoint
        return record.has_effects

    def release(self) -> None:
        """Stop tracking changes, because the agent instance is at an ``await`` or has ended.

        The changes that were made so far can still be rolled back.
        """
        for savepoint in self._savepoints.values():
            if savepoint.release is not None:
                savepoint.release()

    def make_final(self) -> None:
        """Discard the savepoints of the current record.

        After this call, the record's writes and sends can be undone only by aborting the whole
        transaction.
        """
        if self._record is not None:
            self.release()
            self._record.has_effects, self._record = True, None
            self._savepoints.clear()

    def roll_back(self) -> None:
        """Undo the record's table writes and sends.

        If some of them cannot be undone, the record's ``has_effects`` stays true. The caller must
        then abort the transaction.
        """
        env.reach("savepoint_rollback")
        record, savepoints = self._record, [*self._savepoints.values()]
        self.make_final()
        record.has_effects = not all(savepoint.roll_back() for savepoint in savepoints)
