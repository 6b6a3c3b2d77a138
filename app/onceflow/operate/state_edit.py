"""Sets or deletes a row of a stopped application, as an operator says.

The row goes into the changelog, from which the next worker has it. The transaction that writes it
also commits the present offsets again, as they are. From then on a worker that takes partitions
over waits until the transaction has ended, and so finds the row. One that came earlier is a member
of the group, or has left its marker: then the transaction is aborted. If the command is killed,
Kafka aborts it.

The same transaction records the correction, so that an upgrade does not lose it unnoticed.
"""

from __future__ import annotations

import asyncio
import re
from collections.abc import Mapping
from contextlib import closing, suppress
from itertools import chain
from typing import Any, NamedTuple

from onceflow.columns.json_parsing import read_json
from onceflow.decisions.upgrade.cutover import SILENT
from onceflow.engine.clients.context import positions_topic, wall_ms
from onceflow.engine.clients.kafka_clients import transactional_id, transactional_ids
from onceflow.engine.clients.offset_backup import record_of
from onceflow.engine.clients.state_provenance import Correction, correction_note
from onceflow.engine.clients.upgrade_metadata import Notes, manifest_in, plan_in
from onceflow.engine.clients.upgrade_role import role_in
from onceflow.engine.runtime.runtime import runtime_of
from onceflow.engine.stores.stored_table import StoredTable
from onceflow.engine.stores.typed_values import with_declared_keys
from onceflow.engine.tables.row_layouts import TableShape, forms_of_key
from onceflow.errors import ConfigError, DataAtRisk, OnceflowError, Unreachable
from onceflow.ids import Partition
from onceflow.kafka.admin import Admin, describe_group
from onceflow.kafka.changelog_reader import read_to_end
from onceflow.kafka.configuration import ClientConfig
from onceflow.kafka.offsets import CommittedOffsets, Stability, metadata_of_nobody
from onceflow.kafka.partitioner import partition_for
from onceflow.kafka.producer import Outgoing, ToolWriter, TransactionalProducer, fence
from onceflow.limits import ADMIN_S_MAX, FENCE_S_MAX
from onceflow.operate.lag import read_positions
from onceflow.operate.reset.execute import WRITER, end_earlier_reset
from onceflow.operate.reset.planning import PresentState, obstacles, owners_to_fence, unguarded
from onceflow.operate.state.table_reader import StateSource, fold
from onceflow.operate.upgrade.versions import read_notes
from onceflow.state.restore import KeyLayout


class Change(NamedTuple):
    """A row of a changelog as it is to be, None for none, and what people are shown of it."""

    table: str
    partition: Partition
    key: bytes
    row: bytes | None
    shown: Mapping[str, Any]


def plan_change(app: Any, source: StateSource, key: str, value: str | None) -> Change:
    """Return what is to be written for a key that somebody typed. Blocks.

    Args:
        app: the application.
        source: the table, with the partitions in which the key may be.
        key: as for ``onceflow state get``.
        value: JSON, or text; None deletes the row.
    """
    runtime = runtime_of(app)
    table = next(each for each in runtime.state_registry.sources() if each.name == source.table)
    joined = [
        name
        for join in runtime.state_registry.table_joins
        for name in (join.left.name, join.right.name)
    ]
    shape = source.shape
    if (
        not isinstance(table, StoredTable)
        or not isinstance(shape, TableShape)
        or type(shape) is not TableShape
        or shape.layout is not KeyLayout.PLAIN
        or table.followed
        or table.name in joined
    ):
        raise ConfigError(
            f"The table {table.name} cannot be edited directly: it is a windowed, set or "
            "versioned table, is materialized from a topic, or is part of a table-table join, so "
            "its entries depend on other data. Nothing was changed. To change it, send an input "
            "record with 'onceflow topic send'."
        )
    found = _rows(runtime.clients.config, source, key)
    if len(found) > 1:
        places = ", ".join(f"{key.decode(errors='replace')} in partition {n}" for n, key in found)
        raise ConfigError(
            f"{table.name} has several entries for this key: {places}. Nothing was changed. "
            "Select one with --partition, and write the key exactly as shown here."
        )
    [((number, store_key), before)] = found.items() or [(_new_place(table, source, key), None)]
    if value is None and before is None:
        raise ConfigError(f"{table.name} has no entry with the key {key!r}. Nothing was changed.")
    after = None if value is None else _encoded(table, store_key, before, value)
    shown = {
        "key": shape.key(store_key),
        "before": shape.value(before),
        "after": shape.value(after),
    }
    return Change(table.name, Partition(source.topic, number), store_key, after, shown)


def _rows(config: ClientConfig, source: StateSource, key: str) -> dict[tuple[int, bytes], bytes]:
    """Return the rows that a typed key may mean, by partition and store key."""
    forms, rows = {*forms_of_key(key)}, dict[tuple[int, bytes], bytes | None]()
    for number in source.numbers:
        read = read_to_end(config, Partition(source.topic, number))
        for run in chain.from_iterable(runs for runs, _ in read):
            changed = fold(KeyLayout.PLAIN, run.keys, run.values)
            rows |= {(number, each): changed[each] for each in forms & changed.keys()}
    return {place: row for place, row in rows.items() if row is not None}


def _new_place(table: StoredTable, source: StateSource, key: str) -> tuple[int, bytes]:
    """Return partition and store key of a new row: those of a record with this key."""
    codec, forms = table.codec(), [*forms_of_key(key)]
    if key[:1] in {"[", "{", '"'}:
        forms.reverse()  # JSON, and not a text that looks like it
    for form in forms:
        try:
            is_its_own = codec.store_key(codec.key_of(form)) == form
        except (TypeError, ValueError):
            continue
        if is_its_own:
            number = partition_for(source.shape.record_key(form), len(source.numbers))
            return source.numbers[number or 0], form
    raise ConfigError(f"{key!r} is not a valid key for {table.name}. Nothing was changed.")


def _encoded(table: StoredTable, store_key: bytes, before: bytes | None, value: str) -> bytes:
    """Return a row with this value, checked by the table's type."""
    codec = table.codec()
    declared = codec.values.declared
    try:
        read_json(value.encode())
        raw = value.encode()
    except ValueError:
        raw = next(forms_of_key(value))
    try:
        made = codec.decode_value(raw) if declared is None else declared.parse(raw)
        if declared is None and codec.values.value_type is None:
            made = with_declared_keys(codec.values.annotation, made)
        row = codec.encode_value(made)
    except (TypeError, ValueError, OnceflowError) as error:
        raise ConfigError(
            f"{value} is not a valid value for {table.name}: {error}. Nothing was changed."
        ) from error
    known = (table.default and table.default()) if before is None else codec.decode_value(before)
    kinds: set[type[Any]] = {type(known), type(made)}
    if declared is None and known is not None and len(kinds) > 1 and not kinds <= {int, float}:
        raise ConfigError(
            f"{value} has the type {type(made).__name__}, but the values of {table.name} have the "
            f"type {type(known).__name__}. Nothing was changed."
        )
    if before is not None:  # the blanks before a value say what its key was
        return before[: len(before) - len(before.lstrip())] + row
    return codec.key_mark(codec.key_of(store_key)) + row


async def upgrade_caveat(app: Any, table: str) -> str:
    """Return what a correction means for an upgrade that is under way; "" if there is none.

    Raises:
        ConfigError: the table is a copy of the active version's table.
    """
    runtime, app_id = runtime_of(app), str(app.conf.id)
    notes = await read_notes(runtime, app_id)
    _refuse_copy(app_id, table, notes)
    role = role_in(notes)
    if role.stage in SILENT:
        return f"{app_id} is not the active version. The table of {role.other} is not changed."
    # A standby becomes known to the active version only when a cutover is requested.
    versions = re.escape(re.sub(r"-v\d+$", "", app_id)) + r"-v\d+" + re.escape(positions_topic(""))
    topics = {each.topic for each in await runtime.clients.admin.partitions()}
    others = [each for each in topics - {positions_topic(app_id)} if re.fullmatch(versions, each)]
    if not (role.other or others):
        return ""
    return (
        f"Another version of {app_id} gets this correction only if it carries the table {table}. "
        "If it rebuilds the table, repeat the correction there; a cutover is refused until then."
    )


def _refuse_copy(app_id: str, table: str, notes: Notes) -> None:
    role, plan = role_in(notes), plan_in(notes)
    if role.stage not in SILENT or manifest_in(notes) is None:
        return
    if plan is None or table in plan.carried:
        verb = "may be" if plan is None else "is"
        raise ConfigError(
            f"{app_id} is not the active version, and its table {table} {verb} a copy of the table "
            f"of {role.other}. Nothing was changed. Correct the entry in the active version; the "
            "correction is then copied too. See app/docs/blue-green.md."
        )


def do_change(app: Any, change: Change, found: PresentState) -> None:
    """Write the row. Blocks.

    Raises:
        OutcomeUnknown: whether it was written is not known; look with ``onceflow state get``.
    """
    runtime, app_id = runtime_of(app), app.conf.id
    config = runtime.clients.config
    against = [*obstacles(app_id, found)]
    if any(unguarded(each.metadata) != each.metadata for each in found.committed.values()):
        against.append("a reset or a rescale was interrupted: run it again to complete it")
    at = {p: each for p, each in found.committed.items() if each.offset is not None}
    if not at:
        against.append("the application has no committed offsets yet: start it once")
    if against:
        raise DataAtRisk(
            f"The state of {app_id} cannot be changed now: {'; '.join(against)}. Nothing was "
            "changed."
        )
    for incarnation in owners_to_fence(found):
        for each in transactional_ids(app_id, incarnation):
            fence(config, each, FENCE_S_MAX)
    records = [Outgoing(*change.partition, change.key, change.row)]
    if asyncio.run(_exists(config, positions_topic(app_id))):
        notes = read_positions(config, app_id)
        _refuse_copy(app_id, change.table, notes)
        correction = Correction(change.key, wall_ms(), role_in(notes).number)
        note = record_of(*correction_note(change.table, correction))
        records.append(Outgoing(positions_topic(app_id), 0, *note))

    def hold(producer: TransactionalProducer) -> None:
        rows = [(p, int(each.offset or 0), each.metadata) for p, each in sorted(at.items())]
        producer.send_offsets(rows, metadata_of_nobody(config, app_id))
        with closing(CommittedOffsets(config)) as offsets:
            now = offsets.read(app_id, frozenset(at), Stability.LATEST, ADMIN_S_MAX)
        if asyncio.run(_members(config, app_id)) or now != at:
            raise DataAtRisk(
                f"A worker of {app_id} started while the command was running. Nothing was "
                "changed. Stop all workers, and run the command again."
            )

    with ToolWriter(config, transactional_id(app_id, WRITER)) as writer:
        writer.take_over()
        try:
            writer.write(records, hold)
        except OnceflowError:
            with suppress(Unreachable):
                end_earlier_reset(app)  # nobody has to wait until Kafka aborts it
            raise


async def _exists(config: ClientConfig, topic: str) -> bool:
    with closing(Admin(config)) as admin:
        return topic in await admin.topics([topic])


async def _members(config: ClientConfig, app_id: str) -> int:
    with closing(Admin(config)) as admin:
        return len((await describe_group(admin, app_id)).members)
