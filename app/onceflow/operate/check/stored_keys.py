"""Names the tables whose stored keys show that a worker would refuse them.

A changelog does not have the record key that wrote an entry. But if each table key belongs to its
record, some part of the key hashes to the entry's partition; see `engine.stores.key_placement`.
"""

from __future__ import annotations

import asyncio
from collections.abc import Collection, Iterable, Mapping, Sequence
from typing import Any, Final

from onceflow.engine.runtime.component_wiring import EngineComponents
from onceflow.engine.stores.key_parts import split_key, to_text
from onceflow.engine.stores.key_placement import is_any_key_intended
from onceflow.engine.tables.row_decoders import RowDecoder, create_row_decoder
from onceflow.errors import OnceflowError
from onceflow.kafka.admin import KafkaAdmin
from onceflow.kafka.cluster_inspection import TopicInspectionResult
from onceflow.kafka.partitioner import PARTITIONERS
from onceflow.kafka.records import RecordRun
from onceflow.operate.check.key_partitioning import read_newest_records
from onceflow.operate.check.rules import CheckFindingFactory, Finding
from onceflow.operate.state.changelog_entries import fold_changelog_to_rows
from onceflow.schemas.registered_schema import get_schema_prefix

_CHANGES_READ: Final = 1_000
"""How many of the last offsets of each changelog partition are read."""

_INPUTS_READ: Final = 8
"""How many offsets of each input partition are read to find the format of its keys."""

_ADVICE: Final = (
    "If each key occurs in only one partition, or partial values are intended, declare it with "
    "per_partition=True. Otherwise repartition its input with group_by(), and rebuild it. See "
    "'onceflow docs repartitioning'."
)


async def check_stored_keys(
    runtime: EngineComponents, admin: KafkaAdmin, topics: Mapping[str, TopicInspectionResult]
) -> list[Finding]:
    """Return a finding for each table, timers or aggregate with keys that fit no record key."""
    findings: list[Finding] = []
    for source in runtime.state_registry.list_state_sources():
        topic = topics.get(str(source.changelog_topic_name))
        if topic is None or topic.partition_count <= 1 or is_any_key_intended(source):
            continue
        report = CheckFindingFactory("table keys", source.name)
        counts = {topic.name: topic.partition_count}
        try:
            runs = await read_newest_records(admin, runtime.clients.config, counts, _CHANGES_READ)
            keys = await asyncio.to_thread(_list_keys, source, runs)
            is_hashable = await _has_plain_record_keys(runtime, admin, topics, source.name)
        except OnceflowError as error:
            findings.append(report.skipped(f"the changelog could not be read: {error}"))
            continue
        if problem := describe_misfit(keys, topic.partition_count, is_hashable=is_hashable):
            findings.append(report.warning(f"{problem}, so a worker will refuse it", _ADVICE))
    return findings


async def _has_plain_record_keys(
    runtime: EngineComponents,
    admin: KafkaAdmin,
    topics: Mapping[str, TopicInspectionResult],
    table: str,
) -> bool:
    """Return False if record keys have an envelope or a schema id, which no entry shows."""
    counts = {
        name: topics[name].partition_count
        for group in runtime.growth.dependence.list_copartitioned_groups()
        if table in group.tables
        for name in group.topics
        if name in topics
    }
    runs = await read_newest_records(admin, runtime.clients.config, counts, _INPUTS_READ)
    keys = [key for run in runs for key in run.keys if key]
    return not any(key[:1] in b"{[" or get_schema_prefix(key) for key in keys)


def _list_keys(source: Any, runs: Iterable[RecordRun]) -> list[tuple[Any, int]]:
    """Return the keys with their partitions.

    Deleted entries count only if there are no others, as when all timers have fired, because a
    rescale deletes the entries that it moves.
    """
    decoder = create_row_decoder(source)
    rows: dict[int, dict[bytes, bytes | None]] = {}
    for run in runs:
        changes = fold_changelog_to_rows(decoder.layout, run.keys, run.values)
        rows.setdefault(run.number, {}).update(changes)
    written = [(key, row, n) for n, changes in rows.items() for key, row in changes.items()]
    entries = [
        (_decode_key(source, decoder, key), n, row is not None)
        for key, row, n in written
        if key not in decoder.metadata_keys and key >= decoder.rows_from
    ]
    live = [(key, n) for key, n, is_live in entries if is_live]
    return live or [(key, n) for key, n, _ in entries]


def _decode_key(source: Any, decoder: RowDecoder, store_key: bytes) -> Any:
    inner, _, member = decoder.split_key(store_key)
    is_nested = inner[:1] in (b"[", b"{")
    key = decoder.format_key(inner) if is_nested else decoder.record_key(inner)
    is_union = source.is_replicated and member is not None
    return (key, decoder.record_key(member or b"")) if is_union else key


def describe_misfit(keys: Sequence[tuple[Any, int]], count: int, *, is_hashable: bool) -> str:
    """Say why no placement rule explains these keys and partitions; "" if one does."""
    places: dict[str, int] = {}
    for key, number in keys:
        if places.setdefault(repr(key), number) != number:
            name = to_text(key).decode(errors="backslashreplace")
            return f"the key {name:.80} has entries in partitions {places[repr(key)]} and {number}"
    rules = [(place, quote) for place in PARTITIONERS.values() for quote in (b"", b'"')]
    if not is_hashable or any(_is_explained(keys, count, *each) for each in rules):
        return ""
    return "its keys are not in the partitions of any record keys that they contain"


def _is_explained(keys: Collection[tuple[Any, int]], count: int, place: Any, quote: bytes) -> bool:
    selectors: dict[str, set[str]] = {}
    for key, number in keys:
        shape, parts = split_key(key)
        fitting = {
            name
            for part in parts
            if place(b"%b%b%b" % (quote, to_text(part.value), quote), count) == number
            for name in part.selectors
        }
        selectors[shape] = fitting & selectors.get(shape, fitting)
        if not selectors[shape]:
            return False
    return True
