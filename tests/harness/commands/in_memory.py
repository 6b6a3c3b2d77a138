"""``onceflow reset`` and ``dlq replay`` without a broker: on the log of the topology driver."""

from __future__ import annotations

import json
from contextlib import nullcontext
from types import SimpleNamespace
from typing import TYPE_CHECKING

import onceflow
from onceflow.engine.runtime.runtime import get_runtime
from onceflow.engine.tables.row_decoders import create_row_decoder
from onceflow.kafka import changelog_reader
from onceflow.kafka.cli_transaction_writer import OutgoingPartitionBatch
from onceflow.kafka.committed_offsets import OffsetAndMetadata
from onceflow.kafka.configuration import ClientConfig
from onceflow.operate import lag
from onceflow.operate.dlq import redrive
from onceflow.operate.dlq.dead_letters import (
    DeadLetterQueue,
    RedriveReceipt,
)
from onceflow.operate.dlq.failure_index import FailureIndex
from onceflow.operate.dlq.late_records import LateRedriveSearch
from onceflow.operate.dlq.redrive import RedriveStatus
from onceflow.operate.dlq.replay_paths import ReplayPaths
from onceflow.operate.reset import execute
from onceflow.operate.reset.planning import check_reset_allowed, plan_reset
from onceflow.operate.state import table_reader
from onceflow.operate.state.changelog_entries import TableChangelogSource
from onceflow.operate.state.table_reader import read_state_from_changelog
from onceflow.operate.stopped_app import fencing, inspection, lockout
from onceflow.operate.stopped_app.guards import RESET_GUARD
from onceflow.testing import TopologyDriver
from onceflow.testing.memory_clients import (
    MemoryAdmin,
    MemoryOffsetReader,
    MemoryReader,
    PendingRecord,
)

if TYPE_CHECKING:
    from onceflow.ids import Partition
    from onceflow.testing.memory_clients import MemoryLog


class CommandAdmin(MemoryAdmin):
    """An in-memory admin client with the additional call that the commands need."""

    async def offsets_for_times(
        self, times_ms: dict[Partition, int]
    ) -> dict[Partition, int | None]:
        """Return each partition's first offset at or after the given timestamp."""
        found = {}
        for partition, at_ms in times_ms.items():
            run = self._log.read(partition, 0, 10**9, 0)
            stamps = [] if run is None else run.kafka_timestamps
            found[partition] = next((n for n, each in enumerate(stamps) if each >= at_ms), None)
        return found


class BlockingOffsets(MemoryOffsetReader):
    """In-memory committed offsets, with a blocking read."""

    def read_blocking(self, _group, partitions, *_how):
        """Return the committed offsets of the partitions."""
        return {each: self._log.committed(each) for each in partitions}


class MemoryToolWriter:
    """An in-memory `CliTransactionWriter`; no other producer shares its transactional id."""

    holds_transactional_id = False

    def __init__(self, log: MemoryLog) -> None:
        self._log = log

    def __enter__(self):
        return self

    def __exit__(self, *_: object) -> None:
        pass

    def take_over(self) -> None:
        """Take over the transactional id."""
        self.holds_transactional_id = True

    def write(self, records) -> None:
        """Commit records."""
        self._log.add([PendingRecord(*record) for record in _to_entry_fields(records)], {})


def _to_entry_fields(records):
    """Yield the fields of each record in the order of a log entry."""
    for each in records:
        if isinstance(each, OutgoingPartitionBatch):
            for key, value in zip(each.keys, each.values, strict=True):
                yield each.topic, key, value, each.number, None, None
        else:
            yield each.topic, each.key, each.value, each.number, each.timestamp_ms, each.headers


async def reset(app, log, directory, monkeypatch, wish, *, killed_in=None):
    """Reset a stopped application, and return the plan.

    Args:
        app: a new instance that has not been started.
        log: the application's topics and offsets.
        directory: the directory of its state stores.
        monkeypatch: the test's fixture.
        wish: options of the reset.
        killed_in: the step of the reset in which the command is killed. For
            ``commit_as_non_member`` this is the last commit.
    """

    def commit(_config, _group, offsets):
        is_guard = all(metadata.startswith(RESET_GUARD) for _, metadata in offsets.values())
        if killed_in == "commit_as_non_member" and not is_guard:
            killed()
        log.add([], {partition: OffsetAndMetadata(*at) for partition, at in offsets.items()})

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
        memory.setattr(lag, "KafkaAdmin", lambda *_: CommandAdmin(log))
        memory.setattr(execute, "open_reader_pool", nullcontext)
        memory.setattr(inspection, "describe_group", nobody)
        for module in (lag, lockout):
            memory.setattr(module, "CommittedOffsetReader", lambda _: BlockingOffsets(log))
        memory.setattr(fencing, "fence_transactional_id", lambda *_: None)
        memory.setattr(lockout, "CliTransactionWriter", lambda *_: MemoryToolWriter(log))
        memory.setattr(lockout, "commit_as_non_member", commit)
        plan = plan_reset(app.conf.id, wish, await execute.collect_app_state(app, wish, []))
        check_reset_allowed(plan)
        if killed_in not in {None, "commit_as_non_member"}:
            memory.setattr(execute if killed_in in vars(execute) else lockout, killed_in, killed)
        execute.execute_reset(app, plan, lambda _: None)
    return plan


def find_ready_dead_letters(log, app_id):
    """Return the dead-letter queue and its records that are ready for replay."""
    dead, notes = f"{app_id}-dead-letter", f"{app_id}-dead-letter-replayed"
    log.create(notes, 1, {})
    config = ClientConfig("memory:1")
    box = DeadLetterQueue(app_id, config, dead, f"id-{dead}", 1, notes, has_notes=True)
    letters = list(box.read_dead_letters(None, lambda *_: None))
    counts = {p.topic: 1 + p.number for p in sorted(log.all_partitions())}
    plan = redrive.plan_redrive(letters, box.read_receipts(), counts, lambda _: True)
    return box, [each.letter for each in plan if each.standing is RedriveStatus.READY]


class RestartableApp:
    """An application that is started repeatedly on the same log and state stores."""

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
        """Run the application on (topic, value, timestamp) records and all records they cause."""
        async with self.start(declare) as driver:
            await feed(driver, records)
            await driver.advance(advance)
            return driver

    async def die(self, *records):
        """Process records, then crash before reading what the application sent to itself."""
        async with self.start() as driver:
            await feed(driver, records)
            await driver._wait_for_processing()
            await driver._commit_current_epoch()
            driver._on_worker_exit(RuntimeError("killed"), 9)

    async def reset(self, wish, **options):
        app = self.make_app()
        return await reset(app, self.log, self.directory, self.monkeypatch, wish, **options)

    def replay(self, time_ms=None):
        """Replay all dead letters that are ready; return their number."""
        log = self.log
        with self.monkeypatch.context() as memory:
            memory.setattr(
                changelog_reader, "ChangelogReader", lambda _, at, **_how: MemoryReader(log, at)
            )
            memory.setattr(redrive, "CliTransactionWriter", lambda *_: MemoryToolWriter(log))
            box, ready = find_ready_dead_letters(log, "shop")
            note = RedriveReceipt(0, "me")
            return redrive.redrive_dead_letters(box, ready, note, lambda *_: None, time_ms)

    async def late(self, time_ms=None):
        """Return the dead letters that would be late if they were replayed."""
        log = self.log
        with self.monkeypatch.context() as memory:
            memory.setattr(
                changelog_reader, "ChangelogReader", lambda _, at, **_how: MemoryReader(log, at)
            )
            memory.setattr(lag, "KafkaAdmin", lambda *_: CommandAdmin(log))
            memory.setattr(lag, "CommittedOffsetReader", lambda _: BlockingOffsets(log))
            queue, letters = find_ready_dead_letters(log, "shop")
            runtime = get_runtime(self.make_app())
            failures = FailureIndex(queue, lambda *_: None)
            search = LateRedriveSearch(runtime, queue, ReplayPaths(runtime), failures, {})
            return await search.run(letters, time_ms)

    def values(self, topic):
        return [json.loads(record.value) for record in self.log.records(topic)]


async def feed(driver, records):
    for topic, value, at in records:
        await driver.feed(topic, value, key="a", timestamp=at)


def topic(app, name):
    return app.topic(name, key_type=str, value_serializer="json")


def read_table_entries(world, name, wish):
    """Return the entries of a table as the command would print them."""
    [source] = [
        each
        for each in get_runtime(world.make_app()).state_registry.list_state_sources()
        if each.name == name
    ]
    numbers = tuple(each.number for each in world.log.partitions(source.changelog_topic_name))
    found = TableChangelogSource(
        name, source.changelog_topic_name, create_row_decoder(source), numbers
    )
    with world.monkeypatch.context() as memory:
        memory.setattr(
            changelog_reader, "ChangelogReader", lambda _, at, **_how: MemoryReader(world.log, at)
        )
        memory.setattr(table_reader, "open_reader_pool", nullcontext)
        return read_state_from_changelog(None, found, wish, 100, lambda *_: None).rows
