"""Checks tables: earlier ones, and the records since then, have to make the present ones."""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import AsyncIterator, Callable, Iterable, Mapping
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Any

from onceflow.decisions.replay_checkpoints import start_at
from onceflow.engine.runtime.runtime import runtime_of
from onceflow.operate.replay.runner import Replay, Wish
from onceflow.operate.replay.state_comparison import Difference, compare, left_behind, rows_of
from onceflow.operate.replay.state_history import Past


@dataclass(frozen=True, slots=True)
class Audit:
    """What an audit has found.

    Attributes:
        from_ms, until_ms: the part of the past that was checked.
        rows: how many changed rows each table has.
        differences: rows that are not what the records make.
        unsteady: tables with rows that depend on the order of several inputs, or differ with each
            run, or come from a topic of which compaction removes records, or from a callback that
            was due but had not yet run; they are not compared.
    """

    from_ms: int
    until_ms: int
    rows: Mapping[str, int]
    differences: tuple[Difference, ...]
    unsteady: tuple[str, ...] = ()

    def beside(self, again: Iterable[Mapping[str, Any]]) -> Audit:
        """Return the audit without the tables of which another run has made other rows."""
        made = {_place(each): each["replayed"] for each in again}
        own = {_place(each.document()): each.replayed for each in self.differences}
        places = {place for place in made.keys() | own.keys() if made.get(place) != own.get(place)}
        unsteady = {*self.unsteady, *[place[0] for place in places]}
        kept = tuple(each for each in self.differences if each.table not in unsteady)
        return Audit(self.from_ms, self.until_ms, self.rows, kept, tuple(sorted(unsteady)))


def _place(difference: Mapping[str, Any]) -> tuple[str, int, str]:
    key = f"{difference['key']} {difference['window']}"
    return difference["table"], difference["partition"], key


def document_of(audit: Audit) -> dict[str, Any]:
    """Return an audit as JSON can have it; its fields are an interface."""
    return asdict(audit) | {"differences": [each.document() for each in audit.differences]}


Telling = Callable[[Replay, Wish], AsyncIterator[Any]]


async def audit(app: Any, folder: Path, past: Past, wish: Wish, telling: Telling) -> Audit:
    """Replay a part of the past, and compare the rows that it changes.

    ``telling`` yields the results of the replay, and shows how far it is.
    """
    end = start_at(past.notes, wish.until_ms)
    async with Replay(app, folder, past, wish) as replay:
        async for _ in telling(replay, wish):
            pass
        compared = await asyncio.to_thread(compare, app, replay, end.tables, wish.until_ms)
        found = (*compared.differences, *await asyncio.to_thread(list, left_behind(app, replay)))
        uncertain = _compacted(app, replay) | compared.unfinished
        unsteady = tuple(sorted({each.table for each in found} & uncertain))
        found = tuple(each for each in found if each.table not in unsteady)
        rows = dict(Counter(row.table for row in rows_of(app, replay.log.changed)))
    return Audit(wish.from_ms, wish.until_ms, rows, found, unsteady)


def _compacted(app: Any, replay: Replay) -> set[str]:
    """Return the tables with input of which compaction may have removed records."""
    runtime, lossy = runtime_of(app), replay.compacted_inputs()
    return {
        each.name for each in runtime.state_registry.sources() if runtime.graph.feeds(each) & lossy
    }
