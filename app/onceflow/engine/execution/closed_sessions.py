"""Holds the sessions that ``close()`` has deleted, until their callbacks have run.

No callback runs while a record is in progress. So such a session waits in memory for the next pause
between two records (see `engine.punctuation.punctuation`), or for the commit. An abort discards it,
together with its deletion.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Any

from onceflow.ids import TaskId


@dataclass(slots=True, eq=False)
class ClosedSessions:
    """The sessions of one transaction that await their callbacks.

    Fields:
        waiting: The table, table partition and `DueCall` of each session, in the order of closing.
        closers: The cursors whose records have closed them, each with the record's task.
            They remain until the last callback has ended.
    """

    waiting: list[tuple[Any, Any, Any]] = field(default_factory=list[Any])
    closers: dict[tuple[Any, TaskId], None] = field(default_factory=dict[Any, None])

    def clear(self) -> None:
        self.waiting.clear()
        self.closers.clear()
