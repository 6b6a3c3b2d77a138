"""Preserves idempotency keys across a restore; see `earlier_offsets` and `callback_names`."""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Iterator
from contextlib import suppress
from itertools import chain, islice
from typing import TYPE_CHECKING, Any

from onceflow.engine.calls.earlier_offsets import (
    add_kept_offset,
    hash_record,
    iter_entries,
    parse_entries,
)
from onceflow.engine.clients.record_id_prefixes import set_record_id_prefixes
from onceflow.engine.context.worker_context import wall_ms
from onceflow.engine.metadata import kinds
from onceflow.engine.metadata.callback_names import find_callback_names, inherit_callback_names
from onceflow.engine.metadata.first_topic_ids import find_first_topic_ids
from onceflow.engine.metadata.key_ranges import has_any_sharing_owner
from onceflow.engine.metadata.stored_facts import find_history
from onceflow.errors import OnceflowError, Unreachable
from onceflow.ids import EMPTY_TOPIC_SUFFIXES, Partition
from onceflow.kafka.changelog_reader import ReaderPool, read_to_end
from onceflow.kafka.idempotent_producer import NonTransactionalProducer
from onceflow.limits import ADMIN_S_MAX, TRANSACTION_ROWS_MAX
from onceflow.operate.progress_reporting import PrintLine
from onceflow.operate.replay.finished_records import list_key_orders
from onceflow.operate.savepoint.manifest import InputKind
from onceflow.operate.savepoint.restore_plan import OffsetSource, RestorePlan
from onceflow.operate.savepoint.sources import SavepointSources, fetch_latest_offsets

if TYPE_CHECKING:
    from onceflow.engine.runtime.runtime import EngineRuntime


async def keep_pending_records(
    runtime: EngineRuntime, sources: SavepointSources, report: PrintLine
) -> None:
    """Ask the workers not to delete the pending records that are still unprocessed."""
    topics = {str(each.topic) for each in list_key_orders(runtime.app)} & sources.inputs.keys()
    if not topics:
        return
    committed = await fetch_latest_offsets(runtime, sources.list_partitions(topics))
    stored = runtime.offset_backup.store.scan(kinds.KEPT_PENDING)
    producer, deliveries = NonTransactionalProducer(runtime.clients.config), list[Any]()
    try:
        for partition, at in committed.items():
            kept = add_kept_offset(stored.get(partition, ()), max(0, at.offset or 0), wall_ms())
            key, value = kinds.KEPT_PENDING.encode(partition, kept)
            deliveries.append(producer.send(sources.backup_topic, value, key, 0))
        await producer.flush(ADMIN_S_MAX)
        await asyncio.gather(*deliveries)
    except OnceflowError as error:  # The savepoint's state does not depend on it.
        report(f"A restore may give agents in key order new idempotency keys: {error}")
    finally:
        for each in deliveries:
            each.cancel()
        with suppress(Unreachable):
            await producer.stop(0)


def find_topics_with_new_keys(runtime: EngineRuntime, plan: RestorePlan) -> list[str]:
    """Return the topics whose reprocessed records get other idempotency keys than before."""
    pending = {str(each.topic) for each in list_key_orders(runtime.app)}
    kept = {
        partition
        for partition, at in plan.inputs.items()
        if partition.topic in pending and plan.is_same_topic(partition)
        if plan.state.bounds[partition].low <= (at.saved.end or 0)
    }
    sources = OffsetSource.ANCHOR, OffsetSource.END
    moved = {p.topic for p, at in plan.inputs.items() if at.source in sources and p not in kept}
    # An agent that was renamed, or has gained or lost key order, gets its records another way.
    added = pending - {each.topic for each in plan.inputs}
    saved = plan.savepoint.manifest.inputs
    removed = {each.topic for each in saved if each.kind is InputKind.INTERNAL} - plan.topics.keys()
    return sorted(e for e in moved | added | removed if not e.endswith(EMPTY_TOPIC_SUFFIXES))


def _inherit_callback_names(plan: RestorePlan) -> dict[str, str]:
    # Since the cut, the saved application has had the names that it has now.
    is_own = plan.is_same_app_id and find_history(plan.state.metadata) is not None
    present = plan.state.metadata if is_own else plan.original
    return inherit_callback_names(present or plan.savepoint.manifest.metadata, plan.changelogs)


def choose_callback_names(plan: RestorePlan) -> dict[str, str]:
    """Return the saved application's names, unless the target may have made calls under others."""
    target = plan.state.metadata
    is_used = target.scan(kinds.WORKER) or has_any_sharing_owner(target)
    return find_callback_names(target) if is_used else _inherit_callback_names(plan)


def find_callbacks_with_new_keys(runtime: EngineRuntime, plan: RestorePlan) -> list[str]:
    """Return the tables whose windows and timers get other idempotency keys than before."""
    before = _inherit_callback_names(plan)
    after = choose_callback_names(plan)
    return sorted(
        str(each.name)
        for each in runtime.state_registry.list_tables()
        if (name := str(each.changelog_topic_name)) in plan.changelogs
        if each.closes_windows() and before.get(name) != after.get(name)
    )


def iter_earlier_offset_rows(
    runtime: EngineRuntime, plan: RestorePlan, pool: ReaderPool, table: Any, number: int
) -> Iterator[tuple[list[bytes], list[bytes]]]:
    """Yield the rows for a partition of a table of finished records. This call blocks."""
    [topic] = [str(each.topic) for each in list_key_orders(runtime.app) if each.finished is table]
    if not plan.is_same_topic(partition := Partition(topic, number)):
        return
    first_ids = find_first_topic_ids(plan.state.metadata)
    set_record_id_prefixes(runtime.context, first_ids, {topic: plan.topic_ids[topic]})
    prefix, codec = runtime.context.record_id_prefixes[topic], table.create_codec()
    # At the cut, the application may still have been repeating the input of an earlier restore.
    saved = plan.savepoint.iter_rows(table.name, number) if table.name in plan.tables else ()
    offsets = parse_entries(
        (codec.decode_key(key), codec.decode_value(row))
        for keys, rows in saved
        for key, row in zip(keys, rows, strict=True)
    )
    (low, high, _), seen = plan.state.bounds[partition], Counter[int]()
    start = max(low, plan.inputs[partition].saved.end or 0)
    later = (runs for runs, _ in read_to_end(pool, partition, start)) if start < high else ()
    for run in chain(plan.savepoint.iter_in_flight(partition), chain.from_iterable(later)):
        for index, offset in enumerate(run.offsets):
            digest = hash_record(prefix, run, index)
            seen[digest] += 1
            if seen[digest] > len(items := offsets.setdefault(digest, [])):
                items.append(offset)
    entries = iter_entries(offsets)
    while batch := [*islice(entries, TRANSACTION_ROWS_MAX)]:
        yield [codec.store_key(k) for k, _ in batch], [codec.encode_value(v) for _, v in batch]
