"""Plans and executes ``onceflow savepoint restore``: a reset that fills the tables.

Planning changes nothing. The execution creates missing topics, and then runs under a reset's guard
(`lock_out_workers`), so workers refuse to start until its last step:

1. Make each changelog equal to the saved table, by appending rows and tombstones. State stores on
   other machines catch up as usual.
2. Append the records in flight to their topics.
3. Write the metadata records, and commit the offsets with the saved watermarks.

A rerun repeats every step. It reads the topics of step 2 from their new ends, and so skips the
records that an interrupted run has appended.
"""

from __future__ import annotations

import asyncio
from bisect import bisect_left
from collections.abc import Iterable, Iterator, Sequence
from contextlib import closing
from dataclasses import replace
from typing import Any

from onceflow.decisions.harms import list_accepted_harms
from onceflow.decisions.rescale_plan import RescaleStage
from onceflow.decisions.upgrade.cutover import SHADOW_STAGES, STANDALONE_ROLE, UpgradeStage
from onceflow.engine.clients.rescale_state_storage import (
    RESCALE_KEY,
    RESCALE_PARTITION,
    encode_rescale_state,
)
from onceflow.engine.context.worker_context import offset_backup_topic_name
from onceflow.engine.metadata import kinds
from onceflow.engine.metadata.store import NO_METADATA
from onceflow.engine.metadata.upgrade_records import find_role
from onceflow.engine.runtime.first_start import refuse_restore_of_dataclasses
from onceflow.engine.runtime.runtime import EngineRuntime, get_runtime
from onceflow.engine.runtime.topology_description import describe_topology
from onceflow.engine.tables.stream_join_table import StreamJoinBufferTable
from onceflow.errors import ConfigError
from onceflow.ids import Partition, is_same_topic
from onceflow.kafka.changelog_reader import LOG_END, ReaderPool, open_reader_pool
from onceflow.kafka.cli_transaction_writer import OutgoingRecord
from onceflow.kafka.committed_offsets import OffsetAndMetadata
from onceflow.operate.progress_reporting import PrintLine, pluralize
from onceflow.operate.repair.changelog_check import add_repairs_to_reset_plan
from onceflow.operate.replay.finished_records import list_key_orders
from onceflow.operate.reset.planning import plan_reset
from onceflow.operate.savepoint.files import Savepoint
from onceflow.operate.savepoint.idempotency_keys import iter_earlier_offset_rows
from onceflow.operate.savepoint.manifest import InputKind
from onceflow.operate.savepoint.restore_harms import find_stale_tables, iter_restore_harms
from onceflow.operate.savepoint.restore_matching import (
    describe_restored_tables,
    match_tables_and_topics,
)
from onceflow.operate.savepoint.restore_metadata import (
    build_offset_metadata,
    build_rescale_state,
    check_initial_loads,
    iter_metadata_records,
)
from onceflow.operate.savepoint.restore_offsets import StartOffsetChooser
from onceflow.operate.savepoint.restore_output import find_repeated_output, iter_output_warnings
from onceflow.operate.savepoint.restore_plan import (
    OffsetSource,
    RestorePlan,
    RestoreRequest,
    check_restore_allowed,
)
from onceflow.operate.savepoint.restore_records import RecordAdapter
from onceflow.operate.savepoint.restore_resent import plan_resent_records
from onceflow.operate.state.changelog_rows import ChangelogRowAccessor
from onceflow.operate.state.changelog_writer import ChangelogRowWriter
from onceflow.operate.state.scratch_store import ScratchStore
from onceflow.operate.stopped_app.guards import RESTORE_GUARD
from onceflow.operate.stopped_app.inspection import read_app_state
from onceflow.operate.stopped_app.lockout import GuardedWriter, lock_out_workers
from onceflow.operate.stopped_app.missing_topics import create_missing_topics
from onceflow.operate.stopped_app.state import OffsetBounds, StoppedAppState
from onceflow.operate.undelivered_rows import find_undelivered_rows
from onceflow.operate.upgrade_version_history import AppVersionFamily, read_version_family


async def plan_restore(
    app: Any,
    savepoint: Savepoint,
    request: RestoreRequest,
    in_doubt: Sequence[str] = (),
    report: PrintLine = lambda _: None,
) -> RestorePlan:
    """Verify a savepoint, and return what its restore would change, and what prevents it."""
    await asyncio.to_thread(savepoint.verify, report)
    runtime = get_runtime(app)
    cluster_id = await runtime.clients.admin.fetch_cluster_id()
    plan = RestorePlan(app.conf.id, savepoint, request, cluster_id == savepoint.manifest.cluster_id)
    if plan.is_beside_original:
        plan.original = (
            await runtime.history.read_metadata(savepoint.manifest.app_id) or NO_METADATA
        )
    await app.tables.add_leftover_outer_join_timers(runtime.clients.admin)
    await match_tables_and_topics(runtime, plan)
    plan.state = await _collect_state(runtime, plan, in_doubt)
    family = await read_version_family(runtime)
    plan.refusals += _iter_unfinished_changes(runtime, plan, family)
    saved = savepoint.manifest.metadata
    plan.refusals += refuse_restore_of_dataclasses(runtime, saved, plan.state.metadata)
    with open_reader_pool(runtime.clients.config) as pool:
        starts = await StartOffsetChooser(runtime, plan, pool, report).choose()
        plan.reset = plan_reset(plan.app_id, starts, plan.state, RESTORE_GUARD)
        await plan_resent_records(runtime, plan, family, pool, report)
        await asyncio.to_thread(check_initial_loads, plan, pool)
    plan.refusals[:0] = plan.reset.refusals
    await find_repeated_output(runtime, plan)
    plan.harms += await asyncio.to_thread(list, iter_restore_harms(runtime, plan))
    plan.harms += await find_stale_tables(runtime, plan)
    plan.harms += await find_undelivered_rows(runtime, plan.state, _find_first_rows(plan))
    plan.warnings += list_accepted_harms(plan.harms, request.accepted)
    plan.warnings += [*_iter_state_warnings(runtime, plan), *_iter_effect_warnings(runtime, plan)]
    return plan


def _find_first_rows(plan: RestorePlan) -> dict[Partition, int]:
    """Return the offsets from which rows are written again. Internal topics repeat from the cut."""
    starts = {partition: after for partition, _, after in plan.reset.moves}
    skipped = {p: at for p, at in plan.inputs.items() if at.source is OffsetSource.END}
    return starts | {p: at.saved.offset or 0 for p, at in skipped.items()}


async def _collect_state(
    runtime: EngineRuntime, plan: RestorePlan, in_doubt: Sequence[str]
) -> StoppedAppState:
    changelogs = {each.changelog_topic_name for each in runtime.state_registry.list_state_sources()}
    inputs = (plan.counts.keys() - changelogs) | {*plan.topics.values()}
    state = await read_app_state(runtime.app, in_doubt, inputs)
    partitions = [Partition(name, n) for name in inputs for n in range(plan.counts[name])]
    return replace(
        state,
        committed={**dict.fromkeys(partitions, OffsetAndMetadata(None, "")), **state.committed},
        bounds={**dict.fromkeys(partitions, OffsetBounds(0, 0)), **state.bounds},
    )


def _iter_unfinished_changes(
    runtime: EngineRuntime, plan: RestorePlan, family: AppVersionFamily
) -> Iterator[str]:
    role = find_role(plan.state.metadata)
    if role.stage in SHADOW_STAGES and family.active == plan.app_id:
        yield (
            f"{plan.app_id} is a standby of {role.other}, which no longer exists, so its workers "
            "cannot start: restore into an application with another id, such as a higher version=, "
            "and without upgrade_from= or after="
        )
    elif (predecessor := runtime.context.settings.predecessor) and role is STANDALONE_ROLE:
        yield (
            f"{plan.app_id} would start as a new version of {predecessor}, and replace the "
            "restored state: remove upgrade_from= or after= from its settings"
        )
    elif family.active != plan.app_id or role.stage is not UpgradeStage.ACTIVE:
        yield (
            f"{plan.app_id} is not the active version of its blue/green upgrade: finish the "
            "upgrade, and restore the active version"
        )
    if plan.state.rescale and plan.state.rescale.stage is not RescaleStage.DONE:
        yield "a rescale is in progress: finish it, and use a savepoint from after it"


def _iter_state_warnings(runtime: EngineRuntime, plan: RestorePlan) -> Iterator[str]:
    state, topology = plan.state, describe_topology(runtime)
    declared = {each.name for each in topology.tables}
    if empty := sorted(declared - {*plan.tables.values()} - plan.foreign_tables):
        yield f"These tables get nothing from the savepoint, and start empty: {', '.join(empty)}."
    added = (
        topology.read_topics
        - {e.name for e in topology.topics if e.is_own}
        - {*plan.topics.values()}
    )
    if added and plan.request.start_at is None:
        yield (
            f"The savepoint has no offsets for {', '.join(sorted(added))}, which count as new "
            "input."
        )
    known = state.metadata.scan(kinds.TOPIC)
    if not plan.is_same_cluster or any(
        not is_same_topic(known[name].topic_id, plan.topic_ids.get(name, "missing"))
        for name in known.keys() & plan.counts
    ):
        yield (
            "Topics were replaced, so start workers on other machines with empty data directories."
        )


def _iter_effect_warnings(runtime: EngineRuntime, plan: RestorePlan) -> Iterator[str]:
    yield from iter_output_warnings(runtime, plan)
    sinks = [e.called for e in describe_topology(runtime).sinks if e.delivery == "two_phase"]
    if sinks and not plan.is_same_cluster:
        yield (
            f"Workers of the old cluster may have left prepared transactions in "
            f"{', '.join(sinks)}, which lock their rows. See "
            "'onceflow docs disaster-recovery#a-lost-kafka-cluster'."
        )


async def execute_restore(app: Any, plan: RestorePlan, report: PrintLine) -> None:
    """Execute a restore plan.

    Raises:
        DataAtRisk: The plan has refusals, or the application has run since it was made.
        OutcomeUnknown, Unreachable: Kafka did not respond. Run the command again.
    """
    check_restore_allowed(plan)
    runtime = get_runtime(app)
    backup = runtime.offset_backup
    await create_missing_topics(app, plan.counts)
    if not backup.is_enabled and plan.savepoint.manifest.metadata:
        raise ConfigError(
            f"The topic {backup.topic} is not usable, so the savepoint's metadata cannot be "
            "restored. No state was changed. Run 'onceflow topology MODULE:APP --resources' to see "
            "the topic and the ACLs that it requires."
        )
    if plan.savepoint.manifest.rescale and plan.state.rescale is None:
        await runtime.clients.admin.add_partitions({backup.topic: RESCALE_PARTITION + 1})
    plan.topic_ids = await backup.fetch_topic_ids({*plan.counts})
    topic_ids = {**plan.reset.topic_ids, **plan.topic_ids} if backup.is_enabled else {}
    state = await _collect_state(runtime, plan, ())
    reset = replace(plan.reset, topic_ids=topic_ids, batch_bytes=state.batch_bytes)
    plan.reset = await add_repairs_to_reset_plan(app, reset)
    # Planning can take minutes, and the plan names the workers to fence.
    if state.committed != plan.state.committed:
        plan.refuse("a worker or another command has run meanwhile: stop it, and try again")
        check_restore_allowed(plan)
    await asyncio.to_thread(_write_state, runtime, plan, report)


def _write_state(runtime: EngineRuntime, plan: RestorePlan, report: PrintLine) -> None:
    with (
        open_reader_pool(runtime.clients.config) as pool,
        lock_out_workers(runtime.app, plan.reset, report) as writer,
    ):
        # Nothing else can write to the internal topics from here on.
        internal = [p for p, at in plan.inputs.items() if at.saved.kind is InputKind.INTERNAL]
        for partition, end in _fetch_ends(pool, internal).items():
            plan.inputs[partition] = plan.inputs[partition]._replace(offset=end)
        _write_tables(runtime, plan, writer, pool, report)
        load_ends = _append_in_flight(plan, writer, pool, report)
        records = [*plan.withdrawn_receipts]
        if rescale := build_rescale_state(plan):
            topic, value = offset_backup_topic_name(plan.app_id), encode_rescale_state(rescale)
            records.append(OutgoingRecord(topic, RESCALE_PARTITION, RESCALE_KEY, value))
        if records:
            writer.write(records)
        reset, starts = plan.reset, {p: at.offset for p, at in plan.inputs.items()}
        stays = {p: build_offset_metadata(plan, at) for p, at in plan.inputs.items()}
        tables = kinds.STORED_TABLES.encode(None, describe_restored_tables(runtime, plan))
        writer.plan = plan.reset = replace(
            reset,
            moves=[e._replace(after=starts.get(e.partition, e.after)) for e in reset.moves],
            stays={**reset.stays, **stays},
            notes=[*reset.notes, *iter_metadata_records(plan, load_ends), tables],
            rescale=None if rescale else reset.rescale,
        )


def _fetch_ends(pool: ReaderPool, partitions: Iterable[Partition]) -> dict[Partition, int]:
    if not (positions := dict.fromkeys(partitions, LOG_END)):
        return {}
    with closing(pool.open(positions)) as reader:
        return reader.high_watermarks


def _write_tables(
    runtime: EngineRuntime,
    plan: RestorePlan,
    writer: GuardedWriter,
    pool: ReaderPool,
    report: PrintLine,
) -> None:
    sources, adapter = runtime.state_registry.list_state_sources(), RecordAdapter(plan)
    saved_names = {new: old for old, new in plan.tables.items()}
    outer_joins = {
        each.name: each.unmatched_timers.name
        for each in sources
        if isinstance(each, StreamJoinBufferTable) and each.unmatched_timers is not None
    }
    adapters = dict.fromkeys(outer_joins, adapter.adapt_join_buffer)
    adapters |= dict.fromkeys(outer_joins.values(), adapter.adapt_join_timers)
    marks = {each.finished.name for each in list_key_orders(runtime.app)}
    with ScratchStore() as scratch:
        for source in [each for each in sources if each.name not in plan.foreign_tables]:
            table, name = (
                ChangelogRowAccessor.for_source(source, report),
                saved_names.get(source.name),
            )
            report(f"{'restoring' if name else 'emptying'} {table.table} ({table.topic})")
            rows = ChangelogRowWriter(table, writer.write, report)
            for number in range(plan.counts[table.topic]):
                batches = plan.savepoint.iter_rows(name, number) if name else ()
                if adapt := adapters.get(source.name):
                    batches = adapt(batches)
                elif source.name in marks:
                    batches = iter_earlier_offset_rows(runtime, plan, pool, source, number)
                rows.replace(pool, number, batches, scratch)


def _append_in_flight(
    plan: RestorePlan, writer: GuardedWriter, pool: ReaderPool, report: PrintLine
) -> dict[Partition, int]:
    """Append the records in flight. Return the offsets after those of initial loads."""
    adapter, load_ends = RecordAdapter(plan), dict[Partition, int]()
    saved_ends = plan.savepoint.manifest.metadata.scan(kinds.INITIAL_LOAD)
    for partition, at in plan.inputs.items():
        if not at.appended_count:
            continue
        report(
            f"appending {pluralize(at.appended_count, 'record')} to "
            f"{partition.topic}[{partition.number}]"
        )
        for run in plan.savepoint.iter_in_flight(at.saved.partition):
            records = adapter.adapt_run(run, partition)
            if loaded := bisect_left(run.offsets, saved_ends.get(at.saved.partition, 0)):
                writer.write(records[:loaded])
                load_ends |= _fetch_ends(pool, [partition])
            if records[loaded:]:
                writer.write(records[loaded:])
    return load_ends
