"""Takes back what a record wrote and sent before its agent raised, so that no epoch is aborted.

An agent with a bug may fail on every record, and each abort costs all agents the work of an epoch.
So for a while after a failure, each record of that agent takes a savepoint of a table's partition,
or of the producer, before it first changes it.

Savepoints last only while the agent runs without a pause. As soon as it waits for something, other
agents may read its rows and send behind its records; then only an abort takes its effects back.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, NamedTuple, TypeVar

from onceflow.environment import env

_Changed = TypeVar("_Changed")


class Savepoint(NamedTuple):
    """A state to which a partition of a table, or a producer, can go back.

    Fields:
        roll_back: goes back; returns False if that is no longer possible.
        release: ends the bookkeeping of changes. `roll_back` still undoes those made before.
    """

    roll_back: Callable[[], bool]
    release: Callable[[], None] | None = None


class Undo:
    """The savepoints of the last record for which an actor wrote or sent.

    While they hold, the record's ``has_effects`` is this object. Whatever has an effect without a
    savepoint sets it to True, so an effect that knows nothing of this module is never left behind.
    """

    __slots__ = ("_record", "_savepoints")

    def __init__(self) -> None:
        self._record: Any = None
        self._savepoints: dict[Any, Savepoint] = {}

    def before(
        self, record: Any, changed: _Changed, savepoint_of: Callable[[_Changed], Savepoint | None]
    ) -> Undo | bool:
        """Prepare for an effect of a record; return the record's ``has_effects`` from then on.

        ``savepoint_of`` returns None if the effect cannot be taken back.
        """
        if record is not self._record:
            self.keep()
            self._record = record
            record.has_effects = self if record.is_untouched else True
        if record.has_effects is self and changed not in self._savepoints:
            savepoint = savepoint_of(changed)
            if savepoint is None:
                return True
            self._savepoints[changed] = savepoint
        return record.has_effects

    def release(self) -> None:
        """End the bookkeeping, because the actor has stopped."""
        for savepoint in self._savepoints.values():
            if savepoint.release is not None:
                savepoint.release()

    def keep(self) -> None:
        """Make the effects so far final: only an abort takes them back."""
        if self._record is not None:
            self.release()
            self._record.has_effects, self._record = True, None
            self._savepoints.clear()

    def roll_back(self) -> None:
        """Take the record's effects back. If it is still touched then, abort the epoch."""
        env.reach("savepoint_rollback")
        record, savepoints = self._record, [*self._savepoints.values()]
        self.keep()
        record.has_effects = not all(savepoint.roll_back() for savepoint in savepoints)
