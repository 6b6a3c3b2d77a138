"""Inspects an application for ``onceflow rescale``, read-only, and starts the rescale."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Collection, Iterator, Mapping
from contextlib import closing
from dataclasses import replace
from math import inf
from typing import Any

from onceflow.decisions.harms import Harm, HarmName
from onceflow.decisions.rescale_plan import (
    RescaledTopic,
    RescaleStage,
    RescaleState,
    used_partition_counts,
)
from onceflow.engine.clients.topic_creation import REPARTITION_SUFFIX, outbox_topic_name
from onceflow.engine.context.worker_context import wall_ms
from onceflow.engine.runtime.runtime import get_runtime
from onceflow.engine.tables.deduplication_table import DeduplicationTable
from onceflow.errors import ConfigError
from onceflow.ids import LEADER_SUFFIX, Partition
from onceflow.kafka.admin import KafkaAdmin
from onceflow.kafka.changelog_reader import fetch_next_timestamps
from onceflow.kafka.cluster_inspection import find_uncreatable_topics
from onceflow.kafka.configuration import ClientConfig
from onceflow.limits import OFFSETS_S_MAX, RESCALE_SAMPLE_RECORDS
from onceflow.operate.lag import fetch_last_rescale
from onceflow.operate.progress_reporting import PrintLine
from onceflow.operate.rescale.calendar_bounds import iter_mixed_bounds
from onceflow.operate.rescale.executor import (
    ImportFunction,
    RescaleExecutor,
    create_changelog_row_accessor,
)
from onceflow.operate.rescale.planning import (
    SAME_AS_RECORD_KEY,
    RescaleDirection,
    RescaleFacts,
    RescalePlan,
    RescaleRequest,
    RescaleTableFacts,
    has_stale_producers,
    is_rescale_in_progress,
    select_topics_to_grow,
)
from onceflow.operate.rescale.preconditions import (
    explain_immovable_table,
    explain_why_producers_must_stop,
    find_misplaced_record,
    find_unread_record_with_moving_key,
    has_record_of_other_count,
    identify_key_hashing,
    is_outer_join_timer_table,
    list_overtaken_tables,
    marks_pending_records,
)
from onceflow.operate.rescale.row_migration import (
    inspect_row_placement,
)
from onceflow.operate.rescale.shuffle import ShuffleExecutor, format_backlog_topic
from onceflow.operate.rescale.unread_records import TopicBacklog, UnreadRecords, get_sort_state
from onceflow.operate.stopped_app.inspection import read_app_state
from onceflow.operate.stopped_app.state import StoppedAppState
from onceflow.sinks.gid import Scope


def _map_outbox_sinks(app: Any) -> dict[str, Any]:
    """Return the application's outbox sinks by the name of their topic."""
    return {
        outbox_topic_name(app.conf.id, sink.name): sink
        for agent in app.agents.values()
        for sink in agent.outbox_sinks
    }


async def collect_rescale_facts(
    app: Any,
    request: RescaleRequest,
    in_doubt: Collection[str],
    import_function: ImportFunction,
    report: PrintLine,
) -> RescaleFacts:
    """Collect the state of an application's topics, offsets and tables, to plan a rescale.

    This reads every changelog topic that will get more partitions.
    """
    runtime = get_runtime(app)
    config = runtime.clients.config
    state = await read_app_state(app, [*in_doubt])
    read = {each.topic for each in state.bounds if not each.topic.endswith(LEADER_SUFFIX)}
    internal_topics = {e for e in read if e in state.between or e.endswith(REPARTITION_SUFFIX)}
    sinks = _map_outbox_sinks(app)
    own = f"{app.conf.id}-"
    changelogs = {each.topic for each in state.changelogs if each.topic.startswith(own)}
    with closing(KafkaAdmin(config)) as admin:
        last = await fetch_last_rescale(config, admin, app.conf.id)
        if last is not None:
            last = replace(last, stage=_determine_rescale_stage(last, state, request.way))
        rescale = None if last is None or last.stage is RescaleStage.DONE else last
        found = await admin.describe_topics(read | changelogs | sinks.keys())
        cluster_id = await admin.fetch_cluster_id()
        present = {name: each.partition_count for name, each in found.items()}
        begun = [each for each, at in state.committed.items() if at.offset is not None]
        counts = used_partition_counts(present, begun, read & found.keys())
        topics = select_topics_to_grow(request, last, counts, found)
        if rescale is not None and _must_begin_again(rescale, request, topics, present, read):
            rescale = None
    is_new = last is None or last.stage is RescaleStage.DONE
    expected = counts if last is None or is_new else {n: e.count for n, e in last.topics.items()}
    has_more = any(present.get(name, 0) > expected.get(name, inf) for name in topics)
    began_s = time.monotonic()
    is_moving = rescale is not None and rescale.stage is not RescaleStage.SETTLING
    tables = [
        await asyncio.to_thread(
            _collect_table_facts, app, source, request, topics, import_function, report, is_moving
        )
        for source in runtime.state_registry.list_state_sources()
        if source.changelog_topic_name in topics
    ]
    took_s = time.monotonic() - began_s
    scope = Scope.of(cluster_id, app.conf.id)
    waiting = {
        name: await asyncio.to_thread(
            _has_pending_outbox_rows, config, sink, scope, name, topics[name].before
        )
        for name, sink in sinks.items()
        if name in topics
    }
    inputs = frozenset(read - internal_topics) & topics.keys()
    facts = RescaleFacts(
        state,
        rescale,
        {} if last is None else last.completed_topics,
        topics,
        sorted(name for name in read - topics.keys() if counts[name] == request.count),
        inputs,
        frozenset(internal_topics) & topics.keys(),
        waiting,
        tables,
        "",
        wall_ms(),
        took_s,
        has_more,
        is_shuffle=last is not None and last.is_shuffle and not is_new,
        backlogs={} if last is None else last.backlogs,
        old_times=() if last is None else last.old_times,
        settled=request.settled & {n for n, count in present.items() if count == request.count},
        overtaken=list_overtaken_tables(runtime, topics),
    )
    if is_moving:
        return facts
    facts = await asyncio.to_thread(_inspect_records, app, request, facts, present)
    return await _inspect_new_shuffle(app, request, facts, report)


async def _inspect_new_shuffle(
    app: Any, request: RescaleRequest, facts: RescaleFacts, report: PrintLine
) -> RescaleFacts:
    """Check what must hold before a shuffle begins, because workers then read no more input."""
    if not facts.is_shuffle or facts.growth is not None:
        return facts
    runtime = get_runtime(app)
    config = runtime.clients.config
    if has_stale_producers(request, facts) and not facts.has_more:
        with closing(KafkaAdmin(config)) as admin:
            read = facts.inputs | facts.between
            await _check_backlogs_can_be_created(admin, app.conf.id, read, request.count)
    harms: list[Harm] = []
    for source in runtime.state_registry.list_state_sources():
        topic = facts.topics.get(str(source.changelog_topic_name))
        if topic is not None:
            rows = create_changelog_row_accessor(app, source, SAME_AS_RECORD_KEY, str, report)
            mixed = iter_mixed_bounds(config, source, rows, topic.before)
            await asyncio.to_thread(harms.extend, mixed)
    return replace(facts, harms=harms)


def _must_begin_again(
    rescale: RescaleState,
    request: RescaleRequest,
    topics: Mapping[str, RescaledTopic],
    present: Mapping[str, int],
    read: set[str],
) -> bool:
    """Return whether a run was killed before all topics had grown, or they have grown further."""
    is_incomplete = any(present[each] < topics[each].count for each in read & topics.keys())
    return is_incomplete or rescale.topics[request.topic].count != request.count


async def _check_backlogs_can_be_created(
    admin: KafkaAdmin, app_id: str, topics: Collection[str], count: int
) -> None:
    names = frozenset(format_backlog_topic(app_id, each, count) for each in topics)
    if denied := await find_uncreatable_topics(admin, names):
        raise ConfigError(
            f"A shuffle may need the topics {', '.join(sorted(denied))}, which the ACLs do not "
            "allow to be created. Nothing was changed. Allow that. Or stop the producers, let the "
            "workers catch up, and pass --producers-stopped."
        )


def _inspect_records(
    app: Any, request: RescaleRequest, facts: RescaleFacts, present: Mapping[str, int]
) -> RescaleFacts:
    """Add the facts that depend on where the records are. This call does blocking I/O."""
    config, state, topics = get_runtime(app).clients.config, facts.state, facts.topics
    if facts.is_shuffle or _needs_shuffle(app, request, facts, present):
        topics = {name: replace(at, is_shuffled=True) for name, at in topics.items()}
        for name, codecs in get_runtime(app).topic_registry.schema_topics.items():
            if name in topics and codecs.keys is not None:
                # onceflow omits the id, and most other producers do not.
                usual = replace(topics[name], omits_schema_id=name in facts.between)
                is_wrong = bool(_find_misplaced_record(config, state, {name: usual}, present))
                topics[name] = replace(usual, omits_schema_id=usual.omits_schema_id != is_wrong)
        facts = replace(facts, topics=topics, is_shuffle=True)
    else:
        topics = {**topics, **dict(_iter_topics_with_key_hashing(app, facts))}
        stray = _find_unread_misrouted_record(config, request, facts)
        facts = replace(facts, topics=topics, stray=stray)
    if facts.growth is not None:
        return facts
    inputs = {name: topics[name] for name in facts.inputs}
    return replace(facts, misplaced=_find_misplaced_record(config, state, inputs, present))


def _iter_topics_with_key_hashing(
    app: Any, facts: RescaleFacts
) -> Iterator[tuple[str, RescaledTopic]]:
    """Yield the topics of a split with what workers need to recognize their misrouted records."""
    runtime = get_runtime(app)
    for name in sorted(facts.inputs | facts.between):
        at, codecs = facts.topics[name], runtime.topic_registry.schema_topics.get(name)
        if not at.is_shuffled:
            has_schema = codecs is not None and codecs.keys is not None
            config, starts = runtime.clients.config, _find_sample_offsets(facts.state, {name: at})
            yield name, identify_key_hashing(config, at, starts, has_schema=has_schema)


def _needs_shuffle(
    app: Any, request: RescaleRequest, facts: RescaleFacts, present: Mapping[str, int]
) -> bool:
    """Return whether a split is impossible, or would change results."""
    runtime, state, before = get_runtime(app), facts.state, facts.topics[request.topic].before
    starts = {
        each: bounds.low if (offset := state.committed[each].offset) is None else offset
        for each, bounds in state.bounds.items()
        if each.topic in facts.inputs | facts.between
    }
    counts = {before, request.count}
    if request.count % before or not {present[each.topic] for each in starts} <= counts:
        return True
    moves_now = facts.growth is not None or not has_stale_producers(request, facts)
    is_order_kept = facts.overtaken and HarmName.REORDERED_INPUT not in request.accept
    if (request.is_shuffle or is_order_kept) and not moves_now:
        return True
    if any(at < 0 or (moves_now and get_sort_state(state, each)) for each, at in starts.items()):
        return True
    # Workers would drain the old partitions ahead of records that have waited for any time.
    has_watermarks = runtime.context.topology.has_event_time or runtime.graph.may_sort()
    is_ordered = has_watermarks or len(facts.inputs) > 1
    if facts.has_more and (is_ordered or any(each.needs_stop for each in facts.tables)):
        return True
    grown = {
        p: at for p, at in starts.items() if p.topic in facts.inputs and present[p.topic] > before
    }
    return has_record_of_other_count(runtime.clients.config, grown, before, request.count)


def survey_backlogs(app: Any, facts: RescaleFacts) -> list[TopicBacklog]:
    """Return the unread records that a shuffle would copy now. This call does blocking I/O."""
    if not facts.is_shuffle or is_rescale_in_progress(facts.state.committed):
        return []
    topics = {each: facts.topics[each] for each in sorted(facts.inputs | facts.between)}
    with closing(UnreadRecords(get_runtime(app).clients.config, topics)) as unread:
        unread.load(facts.state, facts.backlogs, has_new_partitions=False)
        return unread.backlogs


def _find_misplaced_record(
    config: ClientConfig,
    state: StoppedAppState,
    topics: Mapping[str, RescaledTopic],
    present: Mapping[str, int],
) -> str:
    """Look for a recent record that is not in the partition that its key hashes to.

    Return a description of the record, or "" if none is found. This call does blocking I/O.
    """
    return find_misplaced_record(config, topics, _find_sample_offsets(state, topics), present)


def _find_sample_offsets(
    state: StoppedAppState, topics: Mapping[str, RescaledTopic]
) -> dict[Partition, int]:
    return {
        at: max(state.bounds[at].low, state.bounds[at].high - RESCALE_SAMPLE_RECORDS)
        for at in _get_old_partition_offsets(state, topics)
    }


def _find_unread_misrouted_record(
    config: ClientConfig, request: RescaleRequest, facts: RescaleFacts
) -> str:
    """Look for an unread record whose key would move to another partition in the rescale.

    The key's state would move to the new partition, but the record would stay in the old one.
    A worker would then forward the record, possibly after later records with the same key.

    Return a description of the record, or "" if none is found. This call does blocking I/O.
    """
    unread, inputs = _get_old_partition_offsets(facts.state, facts.topics), facts.inputs
    sent = {at: offset for at, offset in unread.items() if at.topic in inputs}
    misrouted = find_unread_record_with_moving_key(
        config, sent, request.count, _compute_producer_refresh_deadline_ms(request, facts)
    )
    if misrouted or facts.growth is None:
        return misrouted
    # Workers have run since the topics grew, so unread records of internal topics must be processed
    # before those that wait in the new partitions. Until workers have run, they can be resent.
    own = {at: offset for at, offset in unread.items() if at.topic not in inputs}
    return find_unread_record_with_moving_key(config, own, request.count)


def _get_old_partition_offsets(
    state: StoppedAppState, topics: Mapping[str, RescaledTopic]
) -> dict[Partition, int]:
    """Return the committed offsets of the partitions that these topics had before the rescale."""
    return {
        partition: at.offset
        for partition, at in state.committed.items()
        if partition.topic in topics
        and at.offset is not None
        and partition.number < topics[partition.topic].before
    }


def _compute_producer_refresh_deadline_ms(request: RescaleRequest, facts: RescaleFacts) -> float:
    """Return the time by which all input producers should know the new partition count.

    Until a producer learns the new count, it may write records to the wrong partition. Such
    a record blocks the rescale while it is unread, but only if its timestamp is before this
    deadline. Workers forward later records to the right partition.

    The deadline is infinite if the rescale has not begun, or if no producer is stale.
    """
    if facts.growth is None or not has_stale_producers(request, facts):
        return inf
    return facts.growth.since_ms + request.settle_s * 1000


def _determine_rescale_stage(
    last: RescaleState, state: StoppedAppState, direction: RescaleDirection
) -> RescaleStage:
    """Return the stage at which to continue a rescale, or to undo it.

    This is normally the stored stage, ``last.stage``. But a rescale also keeps workers from
    starting, with a *lockout* in the offset metadata. It sets the lockout before it stores
    MOVING or RETURNING, and lifts the lockout after it stores DONE. A crash can therefore
    leave a lockout that does not match the stored stage.

    The result differs from the stored stage in these cases:

    - DONE becomes MOVING if the lockout is still in place.
    - DONE also becomes MOVING if ``direction`` is BACK (an undo).
    - SETTLING becomes RETURNING if the lockout is in place and ``direction`` is BACK.
    """
    if last.stage is RescaleStage.DONE and (
        is_rescale_in_progress(state.committed) or direction is RescaleDirection.BACK
    ):
        return RescaleStage.MOVING
    if (
        last.stage is RescaleStage.SETTLING
        and is_rescale_in_progress(state.committed)
        and direction is RescaleDirection.BACK
    ):
        return RescaleStage.RETURNING
    return last.stage


def _collect_table_facts(
    app: Any,
    source: Any,
    request: RescaleRequest,
    topics: Mapping[str, RescaledTopic],
    import_function: ImportFunction,
    report: PrintLine,
    is_moving: bool,  # noqa: FBT001 - a fact
) -> RescaleTableFacts:
    """Collect what a rescale needs to know about the table ``source``.

    The result covers three questions:

    - Must the producers of the table's input be stopped during the rescale?
    - Can the table's entries be moved?
    - How are the table's keys partitioned?

    Pass ``is_moving=True`` if the rescale has already begun to move entries. Only the first
    question is then covered.

    This call does blocking I/O.
    """
    runtime, name, topic = get_runtime(app), str(source.name), str(source.changelog_topic_name)
    stop_reason = explain_why_producers_must_stop(runtime, source, request.settle_s)
    if is_moving:
        return RescaleTableFacts(name, topic, None, stop_reason)
    rows, before = (
        create_changelog_row_accessor(
            app, source, request.record_keys.get(name, SAME_AS_RECORD_KEY), import_function, report
        ),
        topics[topic].before,
    )
    immovable_reason = explain_immovable_table(runtime, source, rows, before)
    placement = None
    is_empty = is_outer_join_timer_table(runtime, source) or marks_pending_records(runtime, source)
    if not (immovable_reason or is_empty):
        placement = inspect_row_placement(
            runtime.clients.config, rows, before, topics[topic].counts
        )
    is_own = isinstance(source, DeduplicationTable) and source.topics is not None
    return RescaleTableFacts(
        name,
        topic,
        placement,
        stop_reason,
        immovable_reason,
        is_own,
        marks_pending_records(runtime, source),
    )


def _has_pending_outbox_rows(config: Any, sink: Any, scope: Scope, topic: str, count: int) -> bool:
    """Return whether an outbox has rows that were not yet delivered to its sink.

    This call does blocking I/O.
    """
    sink.open(scope)
    try:
        progress = sink.progress()
    finally:
        sink.close()
    starts = {
        Partition(topic, number): progress[number].offset if number in progress else 0
        for number in range(count)
    }
    found = fetch_next_timestamps(config, starts, OFFSETS_S_MAX)
    return any(found.get(each, 0) is not None for each in starts)


def execute_rescale(
    app: Any,
    plan: RescalePlan,
    facts: RescaleFacts,
    import_function: ImportFunction,
    report: PrintLine,
) -> int:
    """Execute a rescale plan, and return the number of moved rows.

    This call does blocking I/O.

    Raises:
        OutcomeUnknown, Unreachable: Kafka did not respond. Run the command again.
    """
    create_executor = ShuffleExecutor if facts.is_shuffle else RescaleExecutor
    executor = create_executor(app, plan, facts, import_function, report)
    if plan.way is RescaleDirection.BACK:
        return executor.migrate_state()
    if facts.growth is None:
        executor.add_input_partitions()
    if plan.stage is RescaleStage.SETTLING:
        return 0
    return executor.migrate_state()
