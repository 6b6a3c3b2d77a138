"""Breaks a run on purpose, because a verification that cannot fail means nothing.

Dropped and duplicated records are what an application produces if its offsets and effects do not
commit together: ``app`` in this module is the ordinary application with such records. A stale row
is left by a zombie worker that keeps writing. A new version that emits too early, or forgets which
windows the old version emitted, produces duplicates. A new version that skips changelog records
while it copies a carried table has wrong state.
"""

from __future__ import annotations

import asyncio
import os
from collections.abc import AsyncIterator, Callable, Iterable
from enum import StrEnum
from importlib import import_module
from typing import Any, cast

from onceflow.decisions.upgrade.cutover import WindowClosingProgress
from onceflow.demo.result_verification import read_committed_record_batches
from onceflow.demo.topic_and_table_names import PARTITIONS, REPORTS, changelog_topic_name
from onceflow.engine.clients.upgrade_role import ShadowProducer
from onceflow.ids import Partition
from onceflow.kafka.configuration import ClientConfig
from onceflow.kafka.idempotent_producer import NonTransactionalProducer

FAULT_VARIABLE = "ONCEFLOW_DEMO_BREAK"
"""The environment variable that selects the `InjectedFault` of a worker process."""

_FAULT_INTERVAL = 1_000
"""The distance, in flights, between two flights that are dropped or duplicated.

The fault is rare on purpose, because rare errors are the hardest to notice.
"""

_STALE_ROWS = 3
_DAY_MS = 24 * 3_600_000


class InjectedFault(StrEnum):
    """The faults that can be injected into a demo run."""

    DROP = "drop"
    DOUBLE = "double"
    STALE = "stale"
    MISPLACE = "misplace"
    EARLY = "early"
    TWICE = "twice"
    MISCOPY = "miscopy"


_COPIES = {InjectedFault.DROP: 0, InjectedFault.DOUBLE: 2}
"""The number of times that an affected flight reaches the application, per fault."""


def inject_record_fault_into_agent(agent: Any, fault: InjectedFault) -> None:
    """Wrap an agent so that some of its input flights are dropped or duplicated."""
    copies = _COPIES[fault]
    work = cast("Callable[[Any], AsyncIterator[Any]]", agent.fun)

    async def faulty_agent(flights: Any) -> AsyncIterator[Any]:
        async for row in work(_drop_or_duplicate_flights(flights, copies)):
            yield row

    agent.fun = faulty_agent


async def _drop_or_duplicate_flights(flights: Any, copies: int) -> AsyncIterator[Any]:
    async for flight in flights:
        for _ in range(copies if flight.id % _FAULT_INTERVAL == 0 else 1):
            yield flight


async def write_stale_rows(config: ClientConfig) -> int:
    """Write outdated values to the ``aircraft`` changelog, as a zombie worker would.

    Returns:
        Number of stale rows.
    """
    loop = asyncio.get_running_loop()
    stale = await loop.run_in_executor(None, _find_outdated_rows, config)
    producer = NonTransactionalProducer(config)
    try:
        for (partition, key), value in stale.items():
            await producer.send(partition.topic, value, key, partition.number)
    finally:
        await producer.stop()
    return len(stale)


def _find_outdated_rows(config: ClientConfig) -> dict[tuple[Partition, bytes], bytes]:
    first: dict[tuple[Partition, bytes], bytes] = {}
    last: dict[tuple[Partition, bytes], bytes] = {}
    for run in read_committed_record_batches(config, changelog_topic_name("aircraft")):
        for key, value in zip(run.keys, run.values, strict=True):
            if key is not None and value is not None:
                first.setdefault((run.partition, key), value)
                last[run.partition, key] = value
    changed = [location for location, value in last.items() if first[location] != value]
    return {location: first[location] for location in changed[:_STALE_ROWS]}


def misplace() -> None:
    """Make a rescale move some rows to the wrong new partition."""
    rows: Any = import_module(
        "onceflow.operate.rescale.row_migration"
    )  # the same module object that the command uses
    right = rows.partitions_for

    def choose_wrong_partitions(keys: Iterable[bytes], count: int) -> list[int]:
        found = right(keys, count)
        return [each if each < PARTITIONS else each % PARTITIONS + PARTITIONS for each in found]

    rows.partitions_for = choose_wrong_partitions


def emit_in_shadow_mode() -> None:
    """Make a new version emit one report while it is in shadow mode."""
    shadow_producer: Any = ShadowProducer
    drop, sent = ShadowProducer.produce, list[str]()

    def produce(self: Any, topic: str, *arguments: Any, **options: Any) -> None:
        if topic == REPORTS and not sent:
            sent.append(topic)
            self.wrapped.produce(topic, *arguments, **options)
        else:
            drop(self, topic, *arguments, **options)

    shadow_producer.produce = produce


def forget_emitted_windows() -> None:
    """Inject a fault: the new version emits the last day's windows a second time.

    The old version has already emitted these windows.
    """
    closed: Any = WindowClosingProgress
    right = WindowClosingProgress.watermark_limit_ms

    def limit_one_day_earlier(self: Any, *arguments: Any) -> int | None:
        bound_ms = right(self, *arguments)
        return None if bound_ms is None else bound_ms - _DAY_MS

    closed.watermark_limit_ms = limit_one_day_earlier


def skip_copied_records() -> None:
    """Inject a fault: the new version skips records while it copies the table ``hourly``.

    Only the first records of the copy are skipped.
    """
    copies: Any = import_module("onceflow.engine.tasks.upgrade_table_copier")
    right, skipped = copies._build_sealed_rows, list[Any]()  # noqa: SLF001 - the fault is injected here

    def copy_without_first_records(copy: Any, runs: list[Any]) -> Any:
        if copy.table == "hourly" and not skipped:
            skipped.extend(runs)
            runs = []
        return right(copy, runs)

    copies._build_sealed_rows = copy_without_first_records  # noqa: SLF001 - the fault is injected here


_ENGINE_FAULTS: dict[InjectedFault, Callable[[], None]] = {
    InjectedFault.EARLY: emit_in_shadow_mode,
    InjectedFault.TWICE: forget_emitted_windows,
    InjectedFault.MISCOPY: skip_copied_records,
}


def __getattr__(name: str) -> Any:
    """Create the faulty application when a worker first accesses ``app``."""
    if name != "app":
        raise AttributeError(name)
    ordinary: Any = import_module("onceflow.demo.app")
    fault = InjectedFault(os.environ[FAULT_VARIABLE])
    if fault in _ENGINE_FAULTS:
        _ENGINE_FAULTS[fault]()
    else:
        for agent in (ordinary.delays_per_hour, ordinary.delays_by_weather):
            inject_record_fault_into_agent(agent, fault)
    globals()["app"] = ordinary.app
    return ordinary.app
