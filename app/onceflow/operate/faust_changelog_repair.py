"""Prepares changelogs so that an application can roll back to stock Faust.

Stock Faust (at-least-once) has two problems with a changelog that was written in transactions:

- If the log ends with a transaction marker, Faust waits forever for a last record.
- It reads records of aborted transactions as if they were committed.

This module repairs each changelog while all workers are stopped. For every row that an aborted
transaction wrote, the module appends the row's committed value. If the log still ends with a
transaction marker, the module appends the last record again, which changes no state. The module
writes without a transaction. Running it twice, or stopping it half-way, does no harm.

Source: `_slurp_changelogs` and `detect_aborted_tx` in
https://github.com/faust-streaming/faust/blob/v0.15.3/faust/tables/recovery.py
"""

from __future__ import annotations

import asyncio
from collections.abc import Collection, Iterator, Mapping
from dataclasses import replace
from typing import Any, NamedTuple

from onceflow.decisions.harms import Harm, HarmName, list_accepted_harms, list_refusals
from onceflow.decisions.upgrade.table_manifest import Manifest
from onceflow.engine.clients.kafka_clients import KafkaClients
from onceflow.engine.metadata.store import NO_METADATA
from onceflow.engine.metadata.upgrade_records import find_manifest
from onceflow.engine.runtime.runtime import EngineRuntime, get_runtime
from onceflow.engine.runtime.unread_records import count_unread_records
from onceflow.engine.tables.row_decoders import SET_LAYOUTS
from onceflow.errors import ConfigError
from onceflow.ids import Partition
from onceflow.kafka.changelog_reader import LOG_START, read_to_end
from onceflow.kafka.committed_offsets import OffsetReadConsistency
from onceflow.kafka.configuration import ClientConfig, Isolation
from onceflow.operate.progress_reporting import PrintLine
from onceflow.operate.repair.changelog_check import survey_changelogs
from onceflow.operate.stopped_app.inspection import inspect_stopped_app
from onceflow.operate.stopped_app.requirements import REQUIREMENTS, Condition, Ignore
from onceflow.operate.upgrade_version_history import find_standby_copy_blockers
from onceflow.state.restore import StoreKeyLayout
from onceflow.state.set_table_codec import (
    ADD,
    DISCARD,
    encode_operation_key,
    set_operations_to_rows,
    split_member_key,
)

_UNUSED_KEY = b'"onceflow: nobody has this key"'


class ChangelogRepairResult(NamedTuple):
    """The result of repairing one changelog partition for a rollback to Faust.

    ``records`` is the number of records that the repair appended, so that Faust can restore
    the table from the partition.
    """

    partition: Partition
    records: int


async def prepare_changelogs_for_faust(
    app: Any, report: PrintLine, accepted: Collection[str] = ()
) -> list[ChangelogRepairResult]:
    """Repair an application's changelogs, so that stock Faust can restore its tables.

    Stock Faust misreads changelogs that were written in transactions; see the module
    docstring. The repair only appends records. The application's workers must be stopped.
    """
    runtime = get_runtime(app)
    config = runtime.clients.config
    if obstacles := await find_standby_copy_blockers(runtime):
        raise ConfigError(
            f"{app.conf.id} cannot be handed back to Faust yet: {'; '.join(obstacles)}. Nothing "
            "was changed. See 'onceflow docs blue-green'."
        )
    await _require_stopped_and_delivered(app, report, accepted)
    (await survey_changelogs(app)).require_complete(app.conf.id)
    results: list[ChangelogRepairResult] = []
    sources = {
        source.changelog_topic_name: source
        for source in runtime.state_registry.list_state_sources()
    }
    for topic, description in (await runtime.clients.admin.describe_topics(sources)).items():
        for number in range(description.partition_count):
            partition = Partition(topic, number)
            end = (await runtime.clients.admin.fetch_end_offsets([partition]))[partition]
            records = await asyncio.to_thread(
                _compute_repair_records, config, partition, end, sources[topic].layout
            )
            producer = runtime.clients.get_plain_producer(topic)
            sent = [producer.send(topic, value, key, number) for key, value in records]
            await asyncio.gather(*sent)
            results.append(ChangelogRepairResult(partition, len(records)))
    await runtime.clients.stop()
    return results


async def _require_stopped_and_delivered(
    app: Any, report: PrintLine, accepted: Collection[str]
) -> None:
    """Faust has no sinks, so it would neither commit prepared rows nor deliver an outbox."""
    runtime, requirements = get_runtime(app), REQUIREMENTS["handback"]
    stopped = await inspect_stopped_app(app, requirements)
    cells = {**requirements.cells, Condition.SINK_IN_DOUBT: Ignore("It can be accepted.")}
    stopped.require(replace(requirements, cells=cells), report)
    reasons = stopped.find_refusals(requirements, [Condition.SINK_IN_DOUBT])
    await _require_nothing_held(runtime.clients, app.conf.id)
    harms = [Harm(HarmName.UNDELIVERED_ROWS, f"Faust delivers no rows, but {e}.") for e in reasons]
    harms += await _find_stranded_records(runtime)
    if refusals := list_refusals(harms, accepted):
        raise ConfigError(
            f"{app.conf.id} cannot be handed back to Faust yet. Nothing was changed. "
            f"{' '.join(refusals)}"
        )
    for line in list_accepted_harms(harms, accepted):
        report(line)


async def _find_stranded_records(runtime: EngineRuntime) -> list[Harm]:
    """Return a harm for each outbox or internal topic with records that Faust would not read."""
    backup, metadata = runtime.offset_backup, NO_METADATA
    if await runtime.clients.admin.describe_topics([backup.topic]):
        metadata = await backup.read_stable_metadata()
    manifest = find_manifest(metadata) or Manifest()
    internal = {*manifest.repartition_topics, *runtime.context.topology.repartition_topics}
    # Only an application that Faust has started has topics with Faust's names, which lack the id.
    own = {each for each in internal if each.startswith(f"{runtime.app.conf.id}-")}
    topics = own.union(manifest.outbox_topics)
    unread = await count_unread_records(runtime.clients, metadata, topics, is_cautious=True)
    return [
        Harm(
            HarmName.SKIPPED_INPUT,
            f"Records wait in {name}, which Faust does not read. Stop the producers, run the "
            "workers until 'onceflow lag MODULE:APP' shows no lag, and stop them gracefully.",
        )
        if name in own
        else Harm(
            HarmName.UNDELIVERED_ROWS,
            f"Faust delivers no rows, but rows may wait in {name}: run the workers until "
            "'onceflow outbox status MODULE:APP' shows none pending, and stop them gracefully.",
        )
        for name in sorted(unread)
    ]


async def _require_nothing_held(clients: KafkaClients, app_id: str) -> None:
    """Faust would take a position in a sorted topic for an offset, and skip and repeat records."""
    partitions = await clients.admin.list_partitions()
    committed = await clients.read_offsets(partitions, OffsetReadConsistency.LATEST)
    held = [each for each, at in committed.items() if at.sort_state or (at.offset or 0) < 0]
    if topics := sorted({each.topic for each in held}):
        raise ConfigError(
            f"{app_id} cannot be handed back to Faust yet: records of {', '.join(topics)} wait to "
            "be sorted, or in the backlog of a rescale. Nothing was changed. Stop the producers, "
            "and run the workers until 'onceflow lag' shows no lag."
        )


def _compute_repair_records(
    config: ClientConfig, partition: Partition, end: int, layout: StoreKeyLayout
) -> list[tuple[bytes, bytes | None]]:
    """Return the records to append to a changelog so that Faust restores it correctly.

    Faust has two problems with a changelog that was written in transactions:

    - Faust applies aborted records. The fix is to append the committed value of each row that
      an aborted transaction wrote.
    - Faust waits forever if the log ends with a transaction marker. Appending any record
      fixes that. If no other record is needed, the fix is one record that changes no state.
    """
    touched: set[bytes] = set()
    last: RawChangelogRecord | None = None
    last_committed: RawChangelogRecord | None = None
    committed = _read_log_records(config, partition, "read_committed")
    next_committed = next(committed, None)
    for record in _read_log_records(config, partition, "read_uncommitted"):
        last = record
        while next_committed is not None and next_committed.offset < record.offset:
            next_committed = next(committed, None)
        if next_committed is not None and next_committed.offset == record.offset:
            last_committed = record
        else:
            touched.update(_get_changed_rows(record, layout))
    if touched:
        return list(_rewrite_committed_state(config, partition, touched, layout))
    if last is None or last.offset + 1 == end:
        return []
    if last_committed is None or last_committed.key is None:
        return [(_UNUSED_KEY, None)]
    return [(last_committed.key, last_committed.value)]


class RawChangelogRecord(NamedTuple):
    """The offset, key and value of one changelog record."""

    offset: int
    key: bytes | None
    value: bytes | None


def _read_log_records(
    config: ClientConfig, partition: Partition, isolation: Isolation
) -> Iterator[RawChangelogRecord]:
    """Yield the records of a partition in order, up to its present end."""
    for runs, _ in read_to_end(config, partition, LOG_START, isolation):
        for run in runs:
            yield from map(RawChangelogRecord, run.offsets, run.keys, run.values)


def _get_changed_rows(
    record: RawChangelogRecord, layout: StoreKeyLayout
) -> Mapping[bytes, bytes | None]:
    """Return the table keys that a changelog record changes, with their new values."""
    if record.key is None:
        return {}
    if layout in SET_LAYOUTS:
        return set_operations_to_rows([record.key], [record.value], windowed=SET_LAYOUTS[layout])
    return {record.key: record.value}


def _rewrite_committed_state(
    config: ClientConfig, partition: Partition, touched: set[bytes], layout: StoreKeyLayout
) -> Iterator[tuple[bytes, bytes | None]]:
    """Yield changelog records that set each key in ``touched`` to its committed value.

    ``touched`` holds the keys that aborted transactions wrote. A key that has no committed
    value is deleted.
    """
    state: dict[bytes, bytes | None] = dict.fromkeys(touched)
    for record in _read_log_records(config, partition, "read_committed"):
        rows = _get_changed_rows(record, layout)
        state.update((row, value) for row, value in rows.items() if row in touched)
    for row, value in state.items():
        if layout in SET_LAYOUTS:
            bounds, inner, member = split_member_key(row, windowed=SET_LAYOUTS[layout])
            operation = DISCARD if value is None else ADD
            yield encode_operation_key(operation, bounds, inner), member
        else:
            yield row, value
