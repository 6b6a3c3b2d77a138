"""Breaks a run on purpose, because a verdict that cannot fail means nothing.

Dropped and doubled records are the result of an application whose offsets and effects do not commit
together: ``app`` of this module is the ordinary application with such records. A stale row is the
trace of a worker that Kafka took for dead, and that goes on writing. A new version that takes over
too early, or forgets what the old one has sent, sends it again. One that skips changelog
records while it copies a carried table has wrong state.
"""

from __future__ import annotations

import asyncio
import os
from collections.abc import AsyncIterator, Callable, Iterable
from enum import StrEnum
from importlib import import_module
from typing import Any, cast

from onceflow.decisions.upgrade.cutover import Closed
from onceflow.demo.names import PARTITIONS, REPORTS, changelog
from onceflow.demo.verify import committed_runs
from onceflow.engine.clients.upgrade_role import Muted
from onceflow.ids import Partition
from onceflow.kafka.configuration import ClientConfig
from onceflow.kafka.idempotent_producer import PlainProducer

VARIABLE = "ONCEFLOW_DEMO_BREAK"
"""Environment variable that says how a worker's process breaks the run."""

_EVERY = 1_000
"""One flight in so many is dropped or doubled: rare errors are hard to notice."""

_STALE_ROWS = 3
_DAY_MS = 24 * 3_600_000


class Breakage(StrEnum):
    """How a run is broken."""

    DROP = "drop"
    DOUBLE = "double"
    STALE = "stale"
    MISPLACE = "misplace"
    EARLY = "early"
    TWICE = "twice"
    MISCOPY = "miscopy"


_COPIES = {Breakage.DROP: 0, Breakage.DOUBLE: 2}
"""How often an affected flight reaches the application."""


def break_agent(agent: Any, breakage: Breakage) -> None:
    """Drop or repeat some of the flights that an agent gets."""
    copies = _COPIES[breakage]
    work = cast("Callable[[Any], AsyncIterator[Any]]", agent.fun)

    async def broken(flights: Any) -> AsyncIterator[Any]:
        async for row in work(_altered(flights, copies)):
            yield row

    agent.fun = broken


async def _altered(flights: Any, copies: int) -> AsyncIterator[Any]:
    async for flight in flights:
        for _ in range(copies if flight.id % _EVERY == 0 else 1):
            yield flight


async def write_stale_rows(config: ClientConfig) -> int:
    """Write old values of some aircraft again, as a worker would that was not fenced.

    Returns:
        Number of stale rows.
    """
    loop = asyncio.get_running_loop()
    stale = await loop.run_in_executor(None, _older_rows, config)
    producer = PlainProducer(config)
    try:
        for (partition, key), value in stale.items():
            await producer.send(partition.topic, value, key, partition.number)
    finally:
        await producer.stop()
    return len(stale)


def _older_rows(config: ClientConfig) -> dict[tuple[Partition, bytes], bytes]:
    first: dict[tuple[Partition, bytes], bytes] = {}
    last: dict[tuple[Partition, bytes], bytes] = {}
    for run in committed_runs(config, changelog("aircraft")):
        for key, value in zip(run.keys, run.values, strict=True):
            if key is not None and value is not None:
                first.setdefault((run.partition, key), value)
                last[run.partition, key] = value
    changed = [place for place, value in last.items() if first[place] != value]
    return {place: first[place] for place in changed[:_STALE_ROWS]}


def misplace() -> None:
    """Let rows that leave their partition all go into one, where only some of them belong."""
    rows: Any = import_module(
        "onceflow.operate.rescale.row_migration"
    )  # as the command will have it
    right = rows.partitions_for

    def wrong(keys: Iterable[bytes], count: int) -> list[int]:
        found = right(keys, count)
        return [each if each < PARTITIONS else each % PARTITIONS + PARTITIONS for each in found]

    rows.partitions_for = wrong


def speak_early() -> None:
    """Let a new version speak while it is silent: it sends one flight."""
    silent: Any = Muted
    drop, sent = Muted.produce, list[str]()

    def produce(self: Any, topic: str, *arguments: Any, **options: Any) -> None:
        if topic == REPORTS and not sent:
            sent.append(topic)
            self.behind.produce(topic, *arguments, **options)
        else:
            drop(self, topic, *arguments, **options)

    silent.produce = produce


def forget_windows() -> None:
    """Let a new version forget that the old one has sent the windows of the last day."""
    closed: Any = Closed
    right = Closed.bound_ms

    def earlier(self: Any, *arguments: Any) -> int | None:
        bound_ms = right(self, *arguments)
        return None if bound_ms is None else bound_ms - _DAY_MS

    closed.bound_ms = earlier


def skip_copied_records() -> None:
    """Let a new version skip the first records of the carried table ``hourly``."""
    copies: Any = import_module("onceflow.engine.tasks.upgrade_table_copies")
    right, skipped = copies._rows, list[Any]()  # noqa: SLF001 - the fault is injected here

    def incomplete(copy: Any, runs: list[Any]) -> Any:
        if copy.table == "hourly" and not skipped:
            skipped.extend(runs)
            runs = []
        return right(copy, runs)

    copies._rows = incomplete  # noqa: SLF001 - the fault is injected here


_ENGINE: dict[Breakage, Callable[[], None]] = {
    Breakage.EARLY: speak_early,
    Breakage.TWICE: forget_windows,
    Breakage.MISCOPY: skip_copied_records,
}


def __getattr__(name: str) -> Any:
    """The broken application, made when a worker asks for ``app``."""
    if name != "app":
        raise AttributeError(name)
    ordinary: Any = import_module("onceflow.demo.app")
    breakage = Breakage(os.environ[VARIABLE])
    if breakage in _ENGINE:
        _ENGINE[breakage]()
    else:
        for agent in (ordinary.delays_per_hour, ordinary.delays_by_weather):
            break_agent(agent, breakage)
    globals()["app"] = ordinary.app
    return ordinary.app
