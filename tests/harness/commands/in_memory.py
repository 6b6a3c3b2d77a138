"""``onceflow reset`` and ``dlq replay`` without a broker: on the log of the topology driver."""

from __future__ import annotations

import json
from contextlib import nullcontext
from types import SimpleNamespace
from typing import TYPE_CHECKING

import onceflow
from onceflow.engine.runtime.runtime import runtime_of
from onceflow.engine.tables.row_layouts import shape_of
from onceflow.kafka import changelog_reader
from onceflow.kafka.offsets import Committed
from onceflow.kafka.producer import OutgoingRows
from onceflow.operate import lag
from onceflow.operate.dlq import redrive
from onceflow.operate.dlq.dead_letters import LetterBox, Replayed, find_late
from onceflow.operate.dlq.redrive import Readiness
from onceflow.operate.reset import execute
from onceflow.operate.reset.planning import GUARD, plan_reset, refuse
from onceflow.operate.state import table_reader
from onceflow.operate.state.table_reader import StateSource, read_state
from onceflow.testing import TopologyDriver
from onceflow.testing.memory_clients import Entry, MemoryAdmin, MemoryOffsets, MemoryReader

if TYPE_CHECKING:
    from onceflow.ids import Partition
    from onceflow.testing.memory_clients import MemoryLog


class Admin(MemoryAdmin):
    """What the command asks besides."""

    async def offsets_for_times(
        self, times_ms: dict[Partition, int]
    ) -> dict[Partition, int | None]:
        """Return the first offset at a time of each partition."""
        found = {}
        for partition, at_ms in times_ms.items():
            run = self._log.read(partition, 0, 10**9, 0)
            stamps = [] if run is None else run.kafka_timestamps
            found[partition] = next((n for n, each in enumerate(stamps) if each >= at_ms), None)
        return found


class Offsets(MemoryOffsets):
    """Committed offsets, also for who blocks."""

    def read(self, _group, partitions, *_how):
        """Return them."""
        return {each: self._log.committed(each) for each in partitions}


class Writer:
    """The tool's writer; nobody else has its id."""

    holds_id = False

    def __init__(self, log: MemoryLog) -> None:
        self._log = log

    def __enter__(self):
        return self

    def __exit__(self, *_: object) -> None:
        pass

    def take_over(self) -> None:
        """Hold the id."""
        self.holds_id = True

    def write(self, records) -> None:
        """Commit records."""
        self._log.add([Entry(*record) for record in _ordered(records)], {})


def _ordered(records):
    """Yield the fields of records as the log has them."""
    for each in records:
        if isinstance(each, OutgoingRows):
            for key, value in zip(each.keys, each.values, strict=True):
                yield each.topic, key, value, each.number, None, None
        else:
            yield each.topic, each.key, each.value, each.number, each.timestamp_ms, each.headers


async def reset(app, log, directory, monkeypatch, wish, *, killed_in=None):
    """Reset a stopped application, and return the plan.

    Args:
        app: made anew, and not started.
        log: what it had.
        directory: its stores.
        monkeypatch: of the test.
        wish: options of the reset.
        killed_in: the step of `reset_doing` at which the command dies; of its commits the last one.
    """

    def commit(_config, _group, offsets):
        is_guard = all(metadata.startswith(GUARD) for _, metadata in offsets.values())
        if killed_in == "commit_from_outside" and not is_guard:
            killed()
        log.add([], {partition: Committed(*at) for partition, at in offsets.items()})

    def killed(*_):
        raise KeyboardInterrupt

    async def nobody(*_):
        return SimpleNamespace(members=())

    app.conf.datadir = directory
    log.on_change = lambda: None  # nobody reads
    with monkeypatch.context() as memory:
        memory.setattr(
            changelog_reader, "ChangelogReader", lambda _, at, **_how: MemoryReader(log, at)
        )
        memory.setattr(lag, "Admin", lambda *_: Admin(log))
        memory.setattr(execute, "describe_group", nobody)
        for module in (lag, execute):
            memory.setattr(module, "CommittedOffsets", lambda _: Offsets(log))
        memory.setattr(execute, "fence", lambda *_: None)
        memory.setattr(execute, "ToolWriter", lambda *_: Writer(log))
        memory.setattr(execute, "commit_from_outside", commit)
        plan = plan_reset(app.conf.id, wish, await execute.look(app, wish, []))
        refuse(plan)
        if killed_in not in {None, "commit_from_outside"}:
            memory.setattr(execute, killed_in, killed)
        execute.do_reset(app, plan, lambda _: None)
    return plan


def ready_letters(log, app_id):
    """Return the dead letters, and those of them that can be sent back."""
    dead, notes = f"{app_id}-dead-letter", f"{app_id}-dead-letter-replayed"
    log.create(notes, 1, {})
    box = LetterBox(app_id, None, dead, f"id-{dead}", 1, notes, has_notes=True)
    letters = list(box.letters(None, lambda *_: None))
    counts = {p.topic: 1 + p.number for p in sorted(log.all_partitions())}
    plan = redrive.plan_replay(letters, box.notes(), counts, lambda _: True)
    return box, [each.letter for each in plan if each.standing is Readiness.READY]


class World:
    """A program that lives again and again, over the same log and stores."""

    def __init__(self, directory, monkeypatch, declare):
        self.directory, self.monkeypatch, self.declare = directory, monkeypatch, declare
        self.log = None

    def make_app(self, declare=None):
        app = onceflow.App("shop", topic_partitions=1)
        (declare or self.declare)(app)
        return app

    def start(self, declare=None):
        driver = TopologyDriver(self.make_app(declare), self.directory)
        driver._log = self.log = self.log or driver._log
        return driver

    async def live(self, *records, declare=None, advance=0):
        """Process records, given as topic, value and time, and all that comes of them."""
        async with self.start(declare) as driver:
            await feed(driver, records)
            await driver.advance(advance)
            return driver

    async def die(self, *records):
        """Process records, and be killed before what they send to the program itself is read."""
        async with self.start() as driver:
            await feed(driver, records)
            await driver._process()
            await driver._end_epoch()
            driver._left(RuntimeError("killed"), 9)

    async def reset(self, wish, **options):
        app = self.make_app()
        return await reset(app, self.log, self.directory, self.monkeypatch, wish, **options)

    def replay(self, time_ms=None):
        """Send all dead letters back; return how many."""
        log = self.log
        with self.monkeypatch.context() as memory:
            memory.setattr(
                changelog_reader, "ChangelogReader", lambda _, at, **_how: MemoryReader(log, at)
            )
            memory.setattr(redrive, "ToolWriter", lambda *_: Writer(log))
            box, ready = ready_letters(log, "shop")
            note = Replayed(0, "me")
            return redrive.replay_letters(box, ready, note, lambda *_: None, time_ms)

    async def late(self, time_ms=None):
        """Return which dead letters would be late if they were sent back."""
        log = self.log
        with self.monkeypatch.context() as memory:
            memory.setattr(
                changelog_reader, "ChangelogReader", lambda _, at, **_how: MemoryReader(log, at)
            )
            memory.setattr(lag, "Admin", lambda *_: Admin(log))
            memory.setattr(lag, "CommittedOffsets", lambda _: Offsets(log))
            return await find_late(self.make_app(), ready_letters(log, "shop")[1], time_ms)

    def values(self, topic):
        return [json.loads(record.value) for record in self.log.records(topic)]


async def feed(driver, records):
    for topic, value, at in records:
        await driver.feed(topic, value, key="a", timestamp=at)


def topic(app, name):
    return app.topic(name, key_type=str, value_serializer="json")


def state(world, name, wish):
    """Return the rows that the command would show of a table."""
    [source] = [
        each for each in runtime_of(world.make_app()).state_registry.sources() if each.name == name
    ]
    numbers = tuple(each.number for each in world.log.partitions(source.changelog_topic_name))
    found = StateSource(name, source.changelog_topic_name, shape_of(source), numbers)
    with world.monkeypatch.context() as memory:
        memory.setattr(
            changelog_reader, "ChangelogReader", lambda _, at, **_how: MemoryReader(world.log, at)
        )
        memory.setattr(table_reader, "reader_pool", nullcontext)
        return read_state(None, found, wish, 100, lambda *_: None).rows
