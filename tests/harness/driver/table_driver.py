"""Drives tables of an app without a broker: records, seals, aborts and a changelog in memory.

The app, its tables and its stores are the real ones; one list per changelog partition replaces the
broker.
"""

from __future__ import annotations

import asyncio
from contextlib import contextmanager

import faust

from harness.driver.intents import CHOSEN_PARTITIONS
from harness.state.task_stores import BUDGET_BYTES, TRUSTED_FOR_MS
from onceflow.engine.event_time.window_and_timer_callbacks import (
    FailedCallbackTracker,
    WindowAndTimerCallbackRunner,
)
from onceflow.engine.execution.record_event import (
    CurrentRecordWeakRef,
    RecordEvent,
    current_event_ref,
)
from onceflow.engine.execution.stream_reader import InFlightBatch
from onceflow.engine.punctuation.window_closing import close_due_entries
from onceflow.engine.runtime.runtime import get_runtime
from onceflow.engine.stores.task import Task
from onceflow.ids import AttemptId, Partition, TaskId
from onceflow.kafka.records import RecordRun
from onceflow.state.restore import RestoreLoader
from onceflow.state.rocksdb_database import StoreMemoryBudget
from onceflow.state.task_store import StoreIdentity, TableChanges, TaskStore

PARTITIONS = 2
SOURCE = "source"


def make_app(**options):
    """Create an app that never connects to a broker.

    Its records have no keys: a test chooses the partition of each, and so of every entry.
    """
    ignored = tuple(options.pop("ignore_diagnostics", CHOSEN_PARTITIONS))
    options = {"topic_partitions": PARTITIONS, "web_enabled": False, **options}
    app = faust.App("tables", broker="onceflow://localhost:1", **options)
    app.finalize()
    context = get_runtime(app).context
    # A faust.App does not take onceflow's settings.
    context.settings = context.settings.model_copy(update={"ignore_diagnostics": ignored})
    context.topology.set_partition_count(SOURCE, PARTITIONS)
    return app


class TableDriver:
    """Runs epochs on the tables of one app.

    Attributes:
        changelogs: the (key, value) records of each (table, partition).
    """

    def __init__(self, app, directory):
        self.app = app
        self.runtime = get_runtime(app)
        self.directory = directory
        self.changelogs = {}
        self.budget = StoreMemoryBudget(BUDGET_BYTES)
        self.stores = {}
        self.now_ms = 1_000
        self.topic = app.topic(SOURCE)

    @property
    def tables(self):
        return list(self.app.tables.values())

    def open(self, *numbers):
        """Open and restore tasks."""
        names = [table.name for table in self.tables]
        identity = StoreIdentity("tables", "cluster", {name: f"id-{name}" for name in names})
        for number in numbers or range(PARTITIONS):
            store = TaskStore.open(
                self.directory / f"{PARTITIONS}-{number}",
                identity,
                names,
                self.budget,
                now_ms=self.now_ms,
                trusted_for_ms=TRUSTED_FOR_MS,
            )
            self.stores[number] = store
            task = TaskId(PARTITIONS, number)
            self.runtime.tasks.open[task] = Task(task, frozenset({Partition(SOURCE, number)}))
            for table in self.tables:
                self._restore(store, table, number)
                table.open_part(number, store)
        return self

    def _restore(self, store, table, number):
        records = self.changelogs.get((table.name, number), [])
        position = store.changelog_position(table.name) or 0
        rest = records[position:]
        loader = RestoreLoader(store, table.name, table.layout)
        offsets = range(position, len(records))
        pieces = loader.write_changelog_in_chunks(
            [key for key, _ in rest], [value for _, value in rest], offsets, now_ms=self.now_ms
        )
        for _ in pieces:
            pass

    def close(self, *numbers):
        """Close tasks, as when their partitions are revoked."""
        for number in numbers or list(self.stores):
            for table in self.tables:
                table.close_part(number)
            self.stores.pop(number).close()

    @contextmanager
    def record(self, number=0, *, timestamp=0.0, key=None, value=None):
        """Run the block as if an agent were processing a record of this partition."""
        run = RecordRun(
            Partition(SOURCE, number), [0], [key], [None], [int(timestamp * 1000)], None, 0, 0
        )
        event = RecordEvent(
            self.topic, InFlightBatch(run, self.runtime.gate.attempt_id, 1), 0, value
        )
        token = current_event_ref.set(CurrentRecordWeakRef(event))
        try:
            yield event
            if event.held_values:
                event.held_values.store_changes(event)
        finally:
            event.live = False
            current_event_ref.reset(token)

    async def commit(self):
        """Seal, commit and apply an epoch; returns its changelog records by (table, partition)."""
        produced = {}
        runtime = self.runtime
        callbacks = WindowAndTimerCallbackRunner(
            runtime.context,
            runtime.state_registry,
            runtime.sender,
            runtime.tasks.open,
            FailedCallbackTracker(frozenset()),
        )
        await close_due_entries(callbacks, self.runtime.tasks.watermarks)
        changes = {}
        for table in self.tables:
            for number, rows in table.seal().items():
                where = (table.name, number)
                records = list(zip(rows.changelog_keys, rows.get_changelog_values(), strict=True))
                produced[where] = records
                self.changelogs.setdefault(where, []).extend(records)
                changes.setdefault(number, {})[table.name] = _changes(
                    rows, len(self.changelogs[where])
                )
        for number, by_table in changes.items():
            self.stores[number].apply(by_table, now_ms=self.now_ms)
        for table in self.tables:
            table.on_commit()
        return produced

    def commit_now(self):
        """As `commit`, for tests without a loop."""
        return asyncio.run(self.commit())

    def abort(self):
        """Abort the current attempt and discard its table writes."""
        stamp = self.runtime.gate.attempt_id
        self.runtime.gate.attempt_id = AttemptId(stamp.assignment, stamp.attempt + 1)
        for table in self.tables:
            table.on_abort()


def _changes(rows, position):
    pairs = list(zip(rows.store_keys, rows.values, strict=True))
    return TableChanges(pairs, tuple(rows.deleted_ranges), position)
