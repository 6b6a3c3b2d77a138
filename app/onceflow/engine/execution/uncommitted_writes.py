"""Lets ``lookup()`` in an ``ahead=`` function see what the earlier records of its key wrote.

Waiting for their commit would limit a key to one record per commit. So the lookup reads a copy of
the uncommitted entries, which is taken between two records. If the epoch does not commit, the
call's result stays valid only if its lookups give the same answers during reprocessing.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field
from http import HTTPStatus

from onceflow.errors import Unanswered

type UncommittedRows = dict[bytes, bytes | None]
"""Maps the store keys of a table partition to encoded values, or to None for deletions."""


@dataclass(eq=False)
class UncommittedWrites:
    """What one epoch has written to the tables that an agent's calls for one partition look up.

    Fields:
        number: the partition number.
        keys: the record keys whose calls have not waited for the commit.
        rows: the copied entries, by table.
    """

    number: int
    request_commit: Callable[[], None]
    keys: set[bytes] = field(default_factory=set[bytes])
    rows: dict[str, UncommittedRows] = field(default_factory=dict[str, UncommittedRows])
    is_committed: bool = False
    ended: asyncio.Event = field(default_factory=asyncio.Event)

    def set_rows(self, table: str, rows: UncommittedRows) -> None:
        """Replace a table's entries in place, because running queries refer to them."""
        known = self.rows.setdefault(table, {})
        known.clear()
        known.update(rows)

    def end(self, *, is_committed: bool) -> None:
        self.is_committed = is_committed
        for table in self.rows if is_committed else ():
            self.set_rows(table, {})
        self.ended.set()

    async def wait_for_commit(self) -> None:
        """Have the epoch committed now, for a lookup that the copy cannot answer."""
        if not self.ended.is_set():
            self.request_commit()
            await self.ended.wait()
        if not self.is_committed:
            message = "The earlier records of the key are being reprocessed."
            raise Unanswered(HTTPStatus.SERVICE_UNAVAILABLE, message)


type Lookup = Callable[[UncommittedWrites | None], Awaitable[object]]


@dataclass(eq=False)
class SpeculativeLookups:
    """The lookups of a call that began before the earlier records of its key were committed."""

    writes: UncommittedWrites
    answers: list[tuple[Lookup, object]] = field(default_factory=list[tuple[Lookup, object]])

    async def are_still_right(self, writes: UncommittedWrites | None) -> bool:
        """Return whether each lookup gives the same answer after reprocessing."""
        try:
            for look_up, answer in () if self.writes.is_committed else self.answers:
                if await look_up(writes) != answer:
                    return False
        except Unanswered:
            return False
        return True

    def rebase(self, writes: UncommittedWrites | None) -> SpeculativeLookups | None:
        """Return the lookups as they depend on another epoch, or None if they depend on none."""
        if writes is None or self.writes.is_committed:
            return None
        return SpeculativeLookups(writes, self.answers)
