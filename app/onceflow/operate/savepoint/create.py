"""Implements ``onceflow savepoint create``: finds a cut, and writes the state at it to files.

The command writes only a probe and requests that expire. So it can be killed at any time.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterator, Mapping, Sequence
from contextlib import closing
from dataclasses import dataclass
from itertools import chain
from typing import Any, Final

from msgspec.structs import replace

from onceflow.decisions.rescale_plan import RescaleStage
from onceflow.decisions.upgrade.table_manifest import TableDefinition
from onceflow.engine.calls.earlier_offsets import is_earlier_offset
from onceflow.engine.calls.finished_marks import compute_mark
from onceflow.engine.clients.changelog_inspection import DELETE_RETENTION_MS
from onceflow.engine.clients.rescale_state_storage import encode_rescale_state
from onceflow.engine.execution.batch_slicing import filter_record_run
from onceflow.engine.metadata.fates import select_saved_records
from onceflow.engine.metadata.stored_facts import CURRENT_RELEASE
from onceflow.engine.metadata.upgrade_records import describe_stored_tables
from onceflow.engine.ordering.sort_buffer import to_rows
from onceflow.engine.runtime.runtime import EngineRuntime, get_runtime
from onceflow.environment import env
from onceflow.errors import ConfigError, OnceflowError
from onceflow.ids import Partition
from onceflow.kafka.changelog_reader import LOG_START
from onceflow.kafka.records import RecordRun
from onceflow.operate.progress_reporting import PrintLine, create_progress_reporter, pluralize
from onceflow.operate.repair.changelog_check import survey_changelogs
from onceflow.operate.replay.finished_records import list_key_orders
from onceflow.operate.savepoint.anchors import read_anchors
from onceflow.operate.savepoint.cut import Cut, CutFinder
from onceflow.operate.savepoint.files import SavepointWriter
from onceflow.operate.savepoint.follower import StateFollower
from onceflow.operate.savepoint.idempotency_keys import keep_pending_records
from onceflow.operate.savepoint.manifest import (
    InputKind,
    Manifest,
    SavedInput,
    SavedOutput,
    SavedTable,
)
from onceflow.operate.savepoint.settled_letters import read_settled_letters
from onceflow.operate.savepoint.sink_delivery import wait_for_sinks
from onceflow.operate.savepoint.sources import (
    SavepointSources,
    build_refusal,
    describe_inputs,
    fetch_latest_offsets,
    find_first_unprocessed,
    find_sources,
    parse_position,
)
from onceflow.operate.state.changelog_rows import ChangelogRowAccessor
from onceflow.operate.state.scratch_store import RowBatch, ScratchStore

_STARTS_MAX: Final = 3
"""How often the command starts, if the application's topics change while it reads them."""

_REPORTED_ROWS: Final = 500_000


@dataclass(frozen=True, slots=True)
class CreateOptions:
    """The longest hold, and how long to wait for each sink."""

    max_pause_s: float = 8.0
    timeout_s: float = 120.0


async def create_savepoint(
    app: Any, location: str, options: CreateOptions, report: PrintLine
) -> Manifest:
    """Create a savepoint of a running or stopped application, and return its manifest."""
    runtime = get_runtime(app)
    if not await runtime.clients.admin.describe_topics([runtime.offset_backup.topic]):
        raise ConfigError(
            f"The topic {runtime.offset_backup.topic} does not exist. No savepoint was created. "
            "Start a worker, which creates it, or check the application id and the broker address."
        )
    await app.tables.add_leftover_outer_join_timers(runtime.clients.admin)
    writer = await asyncio.to_thread(SavepointWriter, location)
    for _ in range(_STARTS_MAX):
        with ScratchStore() as scratch:
            manifest = await _try_create(runtime, writer, scratch, options, report)
        if manifest is not None:
            await asyncio.to_thread(writer.complete, manifest)
            return manifest
        report("the application's topics have changed while they were read")
    raise OnceflowError(
        "The application's tables or topics keep changing. No savepoint was created. Run the "
        "command again when the deployment has finished."
    )


async def _try_create(
    runtime: EngineRuntime,
    writer: SavepointWriter,
    scratch: ScratchStore,
    options: CreateOptions,
    report: PrintLine,
) -> Manifest | None:
    """Write all files but the manifest; return None if the cut does not cover the right topics."""
    rescale = await _read_finished_rescale(runtime)
    sources = await find_sources(runtime, await runtime.offset_backup.read_stable_metadata())
    with closing(await _start_follower(runtime, sources, scratch, report)) as follower:
        generations, began_s = await _check_changelogs(runtime), env.monotonic()
        await keep_pending_records(runtime, sources, report)  # It writes, so refusals come first.
        report(f"reading the changelogs of {pluralize(len(sources.tables), 'table')}")
        finder = CutFinder(runtime, sources, follower, report)
        cut = await finder.find_cut(options.max_pause_s)
    await _check_tombstone_retention(runtime, sources, env.monotonic() - began_s)
    if (
        rescale != await _read_finished_rescale(runtime)
        or sources != await find_sources(runtime, follower.metadata)
        or generations != await _check_changelogs(runtime)
    ):
        return None
    inputs = describe_inputs(sources, cut.committed, follower.metadata)
    inputs = await asyncio.to_thread(_add_anchors, runtime, inputs)
    if rescale is not None:
        ends = await runtime.clients.admin.fetch_end_offsets([each.partition for each in inputs])
        inputs = [replace(each, high_watermark=ends[each.partition]) for each in inputs]
    await wait_for_sinks(runtime, inputs, cut.ends, options.timeout_s, report)
    marks = {str(e.topic): e.finished.changelog_topic_name for e in list_key_orders(runtime.app)}
    saver = _StateSaver(writer, follower, cut, marks, report)
    obsolete = await read_settled_letters(runtime, inputs, cut)
    return Manifest(
        app_id=runtime.app.conf.id,
        cluster_id=await runtime.clients.admin.fetch_cluster_id(),
        release=CURRENT_RELEASE,
        created_ms=cut.at_ms,
        pauses_ms=tuple(finder.pauses_ms),
        inputs=tuple([await asyncio.to_thread(saver.save_in_flight, each) for each in inputs]),
        tables={
            name: await asyncio.to_thread(saver.save_table, name, definition)
            for name, definition in sources.tables.items()
        },
        outputs=tuple(
            SavedOutput(*p, sources.topic_ids[p.topic], cut.ends[p], p not in cut.unsettled)
            for p in sources.list_partitions(sources.outputs)
        ),
        metadata_records=tuple(
            (key.decode(), value.decode())
            for key, value in obsolete | select_saved_records(follower.metadata)
            if value is not None
        ),
        rescale=rescale,
    )


async def _read_finished_rescale(runtime: EngineRuntime) -> str | None:
    rescale = await runtime.offset_backup.read_rescale_state()
    if rescale is not None and rescale.stage is not RescaleStage.DONE:
        raise build_refusal("A rescale is in progress", "Finish it first")
    return rescale and encode_rescale_state(rescale).decode()


async def _check_changelogs(runtime: EngineRuntime) -> dict[Partition, int]:
    """Refuse changelogs that have lost records, and return their generations."""
    survey = await survey_changelogs(runtime.app)
    survey.require_complete(runtime.app.conf.id)
    return {partition: at.generation for partition, at in survey.statuses.items()}


async def _check_tombstone_retention(
    runtime: EngineRuntime, sources: SavepointSources, took_s: float
) -> None:
    configs = await runtime.clients.features.fetch_topic_configs(sources.changelogs)
    for topic, config in configs.items():
        retention_ms = int(config.get("delete.retention.ms", DELETE_RETENTION_MS))
        if "compact" in config.get("cleanup.policy", "") and took_s * 1000 >= retention_ms:
            raise ConfigError(
                f"Reading took {took_s:.1f} s, but {topic} keeps tombstones for only "
                f"{retention_ms} ms, so deleted entries could reappear. No savepoint was created. "
                "Raise the topic's delete.retention.ms."
            )


async def _start_follower(
    runtime: EngineRuntime, sources: SavepointSources, scratch: ScratchStore, report: PrintLine
) -> StateFollower:
    committed = await fetch_latest_offsets(runtime, sources.list_partitions(sources.inputs))
    starts = dict.fromkeys(sources.list_partitions(sources.changelogs), LOG_START)
    for each in describe_inputs(sources, committed, runtime.offset_backup.store.snapshot):
        if each.kind is not InputKind.EXTERNAL:
            starts[each.partition] = find_first_unprocessed(each) or LOG_START
    tables = map(ChangelogRowAccessor.for_source, runtime.state_registry.list_state_sources())
    config, on_progress = runtime.clients.config, create_progress_reporter("reading", report)
    return await asyncio.to_thread(
        StateFollower, config, scratch, tables, sources.backup_topic, starts, on_progress
    )


def _add_anchors(runtime: EngineRuntime, inputs: Sequence[SavedInput]) -> list[SavedInput]:
    mirrorable = [each for each in inputs if each.kind is not InputKind.INTERNAL]
    offsets = {each.partition: each.offset for each in mirrorable if each.offset is not None}
    anchors = read_anchors(runtime.clients.config, offsets)
    return [replace(each, anchor=anchors.get(each.partition)) for each in inputs]


@dataclass(frozen=True, slots=True)
class _StateSaver:
    """Writes what the follower has read to files, with blocking I/O.

    ``marks`` maps each pending topic to the changelog that marks its finished records. Marks refer
    to offsets, which a restore changes. So neither they nor their records are saved, but only the
    table's `earlier_offsets`.
    """

    writer: SavepointWriter
    follower: StateFollower
    cut: Cut
    marks: Mapping[str, str]
    report: PrintLine

    def save_table(self, name: str, definition: TableDefinition) -> SavedTable:
        self.report(f"writing {name}")
        table = self.follower.tables[definition.changelog]
        metadata = [dict[bytes, bytes]() for _ in range(definition.partitions)]
        files = tuple(
            self.writer.write_rows(
                name, number, table.shape, self._iter_entries(table, number, own)
            )
            for number, own in enumerate(metadata)
        )
        rows = tuple(tuple(e.items()) for e in metadata)
        fed_with = describe_stored_tables(self.follower.metadata).get_table_inputs(name)
        return SavedTable(definition, table.layout.name, files, rows, fed_with)

    def _iter_entries(
        self, table: ChangelogRowAccessor, number: int, metadata: dict[bytes, bytes]
    ) -> Iterator[RowBatch[bytes]]:
        """Yield the rows of a partition, but put its metadata rows into ``metadata``."""
        if table.topic in self.marks.values():
            for batch in self.follower.rows[Partition(table.topic, number)].iter_batches():
                rows = zip(batch.keys, batch.values, strict=True)
                if kept := {k: v for k, v in rows if is_earlier_offset(table.shape.format_key(k))}:
                    yield RowBatch([*kept], [*kept.values()])
            return
        metadata_keys, count = table.get_metadata_keys(), 0
        for batch in self.follower.rows[Partition(table.topic, number)].iter_batches():
            if metadata_keys and (found := metadata_keys.intersection(batch.keys)):
                rows = dict(zip(batch.keys, batch.values, strict=True))
                metadata.update({key: rows.pop(key) for key in sorted(found)})
                yield RowBatch([*rows], [*rows.values()])
            else:
                yield batch
            count += len(batch.keys)
            if count % _REPORTED_ROWS < len(batch.keys) < count:
                self.report(f"writing {table.table}[{number}]: {pluralize(count, 'row')}")

    def save_in_flight(self, saved: SavedInput) -> SavedInput:
        if saved.kind is InputKind.EXTERNAL:
            return saved
        runs = self._iter_unprocessed(saved)
        first = next(runs, None)
        file = (
            None
            if first is None
            else self.writer.write_in_flight(saved.partition, chain([first], runs))
        )
        return replace(saved, end=self.cut.ends[saved.partition], in_flight=file)

    def _iter_unprocessed(self, saved: SavedInput) -> Iterator[RecordRun]:
        partition, start = saved.partition, find_first_unprocessed(saved)
        if start is not None and start < self.follower.starts[partition]:
            raise build_refusal(
                f"Records of {saved.topic}[{saved.number}] were deleted before they were processed",
                "Start a worker, and follow the advice in its error",
            )
        offsets = range(start or 0, self.cut.ends[partition])
        sort, finished = parse_position(saved).sort_state, self._read_marks(partition)
        for run in self.follower.iter_records(partition):
            mask = [
                offset in offsets
                and not (sort and sort.is_done(sort_key, offset))
                and not (finished and compute_mark(run, index) in finished)
                for index, (sort_key, offset, *_) in enumerate(to_rows(run))
            ]
            if any(mask):
                yield filter_record_run(run, mask)

    def _read_marks(self, pending: Partition) -> set[tuple[str, int]]:
        changelog = Partition(self.marks.get(pending.topic, ""), pending.number)
        if changelog not in self.follower.rows:
            return set()
        decoder = self.follower.tables[changelog.topic].shape
        return {
            (decoder.format_key(key), int(value))
            for batch in self.follower.rows[changelog].iter_batches()
            for key, value in zip(batch.keys, batch.values, strict=True)
        }
