"""Sets or deletes a table entry of a stopped application (``state set``, ``state delete``).

The command writes the entry to the changelog in a transaction, and the next worker
restores it from there. If the command is killed, Kafka aborts the transaction.

A worker that starts during the command must not miss the edit. So the command also adds the
current offsets, unchanged, to its transaction. There are then two cases:

- A worker starts after the offsets were added. The worker cannot read its offsets until the
  transaction ends, so its restore includes the edit.
- A worker starts before the offsets were added. The command notices the new group member or
  the changed offset metadata, and aborts the transaction.

The transaction also writes a metadata record about the edit. A later blue/green upgrade
uses that record to detect that the new version's table would lack the edit.
"""

from __future__ import annotations

import asyncio
import re
from collections.abc import Mapping
from contextlib import closing, suppress
from typing import Any, NamedTuple, cast

from onceflow.decisions.upgrade.cutover import SHADOW_STAGES
from onceflow.engine.clients.kafka_clients import transactional_id
from onceflow.engine.context.worker_context import offset_backup_topic_name, wall_ms
from onceflow.engine.metadata import kinds
from onceflow.engine.metadata.store import MetadataRecords
from onceflow.engine.metadata.upgrade_records import find_manifest, find_role, find_standby_plan
from onceflow.engine.metadata.values import StateCorrection
from onceflow.engine.runtime.runtime import EngineRuntime, get_runtime
from onceflow.engine.stores.table_base import StoredTable
from onceflow.engine.tables.row_decoders import (
    TableRowDecoder,
    create_row_decoder,
    iter_key_encodings,
)
from onceflow.errors import ConfigError, DataAtRisk, OnceflowError, Unreachable
from onceflow.ids import Partition
from onceflow.kafka.admin import KafkaAdmin, describe_group
from onceflow.kafka.cli_transaction_writer import CliTransactionWriter, OutgoingRecord
from onceflow.kafka.committed_offsets import (
    CommittedOffsetReader,
    OffsetReadConsistency,
    get_non_member_metadata,
)
from onceflow.kafka.configuration import ClientConfig
from onceflow.kafka.partitioner import partition_for
from onceflow.kafka.producer import TransactionalProducer
from onceflow.limits import ADMIN_S_MAX
from onceflow.operate.lag import read_offset_backup_topic
from onceflow.operate.state.changelog_entries import TableChangelogSource
from onceflow.operate.state.changelog_rows import ChangelogRowAccessor
from onceflow.operate.state.table_reader import find_state_source
from onceflow.operate.stopped_app.conditions import StoppedApp
from onceflow.operate.stopped_app.fencing import (
    RESET_WRITER_NAME,
    fence_earlier_reset,
    fence_former_workers,
)
from onceflow.operate.stopped_app.requirements import REQUIREMENTS
from onceflow.operate.upgrade.version_state_reader import fetch_version_metadata
from onceflow.serialization.json_parsing import read_json
from onceflow.serialization.stored_value import is_row_expired
from onceflow.serialization.tables.structured_value_codec import convert_keys_to_declared_types
from onceflow.state.restore import StoreKeyLayout


class StateEdit(NamedTuple):
    """One manual change of a table entry. A ``row`` of None deletes the entry."""

    table: str
    partition: Partition
    key: bytes
    row: bytes | None
    shown: Mapping[str, Any]


def find_editable_table(runtime: EngineRuntime, name: str) -> StoredTable:
    """Return a table whose entries a command may write; raise `ConfigError` for any other."""
    table = find_state_source(runtime, name)
    joined = [
        name
        for join in runtime.state_registry.table_joins
        for name in (join.left.name, join.right.name)
    ]
    decoder = create_row_decoder(table)
    if (
        not isinstance(table, StoredTable)
        or type(decoder) is not TableRowDecoder
        or decoder.layout is not StoreKeyLayout.PLAIN
        or table.materialized_topics
        or table.name in joined
    ):
        raise ConfigError(
            f"The table {table.name} cannot be edited directly: it is a windowed, set or "
            "versioned table, is materialized from a topic, or is part of a table-table join, so "
            "its entries depend on other data. Nothing was changed. To change it, send an input "
            "record with 'onceflow topic send'."
        )
    return cast("StoredTable", table)


def plan_state_edit(
    app: Any, source: TableChangelogSource, key: str, value: str | None
) -> StateEdit:
    """Return the changelog write that sets or deletes one table entry.

    Nothing is written yet. This call does blocking I/O.

    Args:
        app: The application.
        source: The table's changelog, and the partitions to search for the key.
        key: The key from the command line, in the format of ``onceflow state get``.
        value: The new value as JSON or text. None deletes the entry.
    """
    runtime = get_runtime(app)
    table, decoder = (
        find_editable_table(runtime, source.table),
        cast("TableRowDecoder", source.shape),
    )
    found = _find_matching_rows(runtime.clients.config, source, key)
    if len(found) > 1:
        places = ", ".join(f"{key.decode(errors='replace')} in partition {n}" for n, key in found)
        raise ConfigError(
            f"{table.name} has several entries for this key: {places}. Nothing was changed. "
            "Select one with --partition, and write the key exactly as shown here."
        )
    if not found and value is not None:
        _check_entries_follow_their_keys(runtime.clients.config, source)
    [((number, store_key), before)] = found.items() or [(_locate_new_row(table, source, key), None)]
    if before is not None and is_row_expired(before, 0, source.ttl_cutoffs_ms.get(number)):
        _check_no_pending_on_expire(table, key)
        before = None
    if value is None and before is None:
        raise ConfigError(f"{table.name} has no entry with the key {key!r}. Nothing was changed.")
    after = None if value is None else _encode_row(table, store_key, before, value)
    display = {
        "key": decoder.format_key(store_key),
        "before": decoder.decode_value(before),
        "after": decoder.decode_value(after),
    }
    return StateEdit(table.name, Partition(source.topic, number), store_key, after, display)


def _check_no_pending_on_expire(table: StoredTable, key: str) -> None:
    """Raise `ConfigError` if the expired entry ``key`` still awaits its ``on_expire`` call.

    The caller has found that the entry is expired, but not yet deleted. If the table has an
    ``on_expire`` callback, editing the entry now would cancel the call.
    """
    if table.closes_windows():
        raise ConfigError(
            f"The entry {key!r} of {table.name} has expired, but on_expire has not been called for "
            "it yet. Nothing was changed. Run the workers until they have deleted the entry, then "
            "repeat the command. See 'onceflow docs state-ttl'."
        )


def _find_matching_rows(
    config: ClientConfig, source: TableChangelogSource, key: str
) -> dict[tuple[int, bytes], bytes]:
    """Return the table rows that a key from the command line may refer to.

    The key is tried in each possible encoding. The result is keyed by (partition, store key).
    """
    encodings, rows = {*iter_key_encodings(key)}, dict[tuple[int, bytes], bytes | None]()
    table = ChangelogRowAccessor(source.table, source.topic, source.shape)
    for number in source.numbers:
        for keys, values in table.iter_changes(config, number):
            rows |= {
                (number, k): row for k, row in zip(keys, values, strict=True) if k in encodings
            }
    return {place: row for place, row in rows.items() if row is not None}


def _check_entries_follow_their_keys(config: ClientConfig, source: TableChangelogSource) -> None:
    """Raise `ConfigError` if the stored entries show that a key does not decide its partition."""
    table, count = (
        ChangelogRowAccessor(source.table, source.topic, source.shape),
        len(source.numbers),
    )
    for number in source.numbers if count > 1 else ():
        misplaced: set[bytes] = set()
        for keys, values in table.iter_changes(config, number):
            for key, row in zip(keys, values, strict=True):
                if row is None:  # A rescale has moved it.
                    misplaced.discard(key)
                elif partition_for(source.shape.record_key(key), count) != number:
                    misplaced.add(key)
        if misplaced := misplaced - table.get_metadata_keys():
            raise ConfigError(
                f"The partition of a new entry of {source.table} is unknown: the entry "
                f"{min(misplaced).decode(errors='replace')} is not in the partition that murmur2 "
                "selects for its key. Nothing was changed. Add --partition with the partition of "
                "the input records that use this entry."
            )


def _locate_new_row(
    table: StoredTable, source: TableChangelogSource, key: str
) -> tuple[int, bytes]:
    """Return the partition and the store key for a new table entry with this key.

    The partition is the one to which a record with this key would be sent.
    """
    codec, encodings = table.create_codec(), [*iter_key_encodings(key)]
    if key[:1] in {"[", "{", '"'}:
        encodings.reverse()  # prefer the JSON reading over a string
    for encoding in encodings:
        try:
            round_trips = codec.store_key(codec.decode_key(encoding)) == encoding
        except TypeError, ValueError:
            continue
        if round_trips:
            number = partition_for(source.shape.record_key(encoding), len(source.numbers))
            return source.numbers[number or 0], encoding
    raise ConfigError(f"{key!r} is not a valid key for {table.name}. Nothing was changed.")


def _encode_row(table: StoredTable, store_key: bytes, before: bytes | None, value: str) -> bytes:
    """Check that the JSON or text ``value`` fits the table's value type, and encode it.

    ``before`` is the entry's current stored value, or None for a new entry.
    """
    codec = table.create_codec()
    declared = codec.values.declared
    try:
        read_json(value.encode())
        raw = value.encode()
    except ValueError:
        raw = next(iter_key_encodings(value))
    try:
        parsed = (
            codec.decode_value(raw) if declared is None else declared.parse_user_entered_json(raw)
        )
        if declared is None and codec.values.value_type is None:
            parsed = convert_keys_to_declared_types(codec.values.annotation, parsed)
        row = codec.encode_value(parsed)
    except (TypeError, ValueError, OnceflowError) as error:
        raise ConfigError(
            f"{value} is not a valid value for {table.name}: {error}. Nothing was changed."
        ) from error
    known = (table.default and table.default()) if before is None else codec.decode_value(before)
    kinds: set[type[Any]] = {type(known), type(parsed)}
    if declared is None and known is not None and len(kinds) > 1 and not kinds <= {int, float}:
        raise ConfigError(
            f"{value} has the type {type(parsed).__name__}, but the values of {table.name} have "
            f"the type {type(known).__name__}. Nothing was changed."
        )
    if before is not None:  # leading whitespace encodes the type of the key
        return before[: len(before) - len(before.lstrip())] + row
    return codec.key_type_hint(codec.decode_key(store_key)) + row


async def describe_upgrade_caveat(app: Any, table: str) -> str:
    """Return a warning that a manual edit of ``table`` may not reach the other version.

    During a blue/green upgrade, each application version has its own tables. An edit changes
    only the table of ``app``. Return "" if no upgrade is in progress.

    Raises:
        ConfigError: ``app`` is not the active version, and its table is or may be a copy of
            the active version's table. The edit must be made in the active version.
    """
    runtime, app_id = get_runtime(app), str(app.conf.id)
    metadata = await fetch_version_metadata(runtime, app_id)
    _check_table_not_standby_copy(app_id, table, metadata)
    role = find_role(metadata)
    if role.stage in SHADOW_STAGES:
        return f"{app_id} is not the active version. The table of {role.other} is not changed."
    # A standby becomes known to the active version only when a cutover is requested.
    versions = (
        re.escape(re.sub(r"-v\d+$", "", app_id))
        + r"-v\d+"
        + re.escape(offset_backup_topic_name(""))
    )
    topics = {each.topic for each in await runtime.clients.admin.list_partitions()}
    others = [
        each for each in topics - {offset_backup_topic_name(app_id)} if re.fullmatch(versions, each)
    ]
    if not (role.other or others):
        return ""
    return (
        f"Another version of {app_id} gets this correction only if it carries the table {table}. "
        "If it rebuilds the table, repeat the correction there; a cutover is refused until then."
    )


def _check_table_not_standby_copy(app_id: str, table: str, metadata: MetadataRecords) -> None:
    role, plan = find_role(metadata), find_standby_plan(metadata)
    if role.stage not in SHADOW_STAGES or find_manifest(metadata) is None:
        return
    if plan is None or table in plan.carried:
        verb = "may be" if plan is None else "is"
        raise ConfigError(
            f"{app_id} is not the active version, and its table {table} {verb} a copy of the table "
            f"of {role.other}. Nothing was changed. Correct the entry in the active version; the "
            "correction is then copied too. See 'onceflow docs blue-green'."
        )


def apply_state_edit(app: Any, change: StateEdit, stopped: StoppedApp) -> None:
    """Write a manual edit of a table entry to the changelog, in a transaction.

    This call does blocking I/O.

    Raises:
        OutcomeUnknown: The edit may or may not have been written. Check with ``onceflow state
            get``.
    """
    runtime, app_id = get_runtime(app), app.conf.id
    config = runtime.clients.config
    stopped.require(REQUIREMENTS["state set"])
    committed = {p: each for p, each in stopped.committed.items() if each.offset is not None}
    if not committed:
        raise DataAtRisk(
            f"The state of {app_id} cannot be changed now: the application has no committed "
            "offsets yet: start it once. Nothing was changed."
        )
    fence_former_workers(config, app_id, stopped.unreleased_owners)
    records = [OutgoingRecord(*change.partition, change.key, change.row)]
    if asyncio.run(_topic_exists(config, offset_backup_topic_name(app_id))):
        metadata = read_offset_backup_topic(config, app_id)
        _check_table_not_standby_copy(app_id, change.table, metadata)
        correction = StateCorrection(change.key, wall_ms(), find_role(metadata).number)
        correction_record = kinds.CORRECTION.encode((change.table, change.key), correction)
        records.append(OutgoingRecord(offset_backup_topic_name(app_id), 0, *correction_record))

    def recommit_offsets_and_check_no_worker(producer: TransactionalProducer) -> None:
        rows = [(p, int(each.offset or 0), each.metadata) for p, each in sorted(committed.items())]
        producer.send_offsets(rows, get_non_member_metadata(config, app_id))
        with closing(CommittedOffsetReader(config)) as offsets:
            now = offsets.read_blocking(
                app_id, frozenset(committed), OffsetReadConsistency.LATEST, ADMIN_S_MAX
            )
        if asyncio.run(_count_group_members(config, app_id)) or now != committed:
            raise DataAtRisk(
                f"A worker of {app_id} started while the command was running. Nothing was "
                "changed. Stop all workers, and run the command again."
            )

    with CliTransactionWriter(config, transactional_id(app_id, RESET_WRITER_NAME)) as writer:
        writer.take_over()
        try:
            writer.write(records, recommit_offsets_and_check_no_worker)
        except OnceflowError:
            with suppress(Unreachable):
                fence_earlier_reset(app)  # abort now, so readers need not wait
            raise


async def _topic_exists(config: ClientConfig, topic: str) -> bool:
    with closing(KafkaAdmin(config)) as admin:
        return topic in await admin.describe_topics([topic])


async def _count_group_members(config: ClientConfig, app_id: str) -> int:
    with closing(KafkaAdmin(config)) as admin:
        return len((await describe_group(admin, app_id)).members)
