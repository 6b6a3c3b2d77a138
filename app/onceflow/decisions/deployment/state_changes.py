"""Finds the state that new code adds, abandons or reads differently."""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Iterator, Mapping
from datetime import UTC, datetime
from typing import Final, NamedTuple

from msgspec.structs import replace

from onceflow.decisions.deployment.input_changes import CHANGES_OF_INPUTS, compare_inputs
from onceflow.decisions.deployment.rules import Change, ChangeKind
from onceflow.decisions.upgrade.table_manifest import (
    COMPUTED_KEY,
    RECORD_KEY,
    Manifest,
    TableDefinition,
    TableUsage,
)

CHANGES_OF_KEYS: Final = ChangeKind.PARTITIONING_CHANGED, ChangeKind.KEY_TYPE_CHANGED

_CHANGES_OF_RECORDS: Final = (*CHANGES_OF_KEYS, *CHANGES_OF_INPUTS)
"""What may differ between a table and its renamed successor."""

_SAME_KEY: Final = "current_event, key"
"""The stored description of a key function that returns ``faust.current_event().key``."""

_SOURCE_TRAITS: Final = frozenset({"source topics", "inputs"})


class TableVersion(NamedTuple):
    """A table as one version of the application has it."""

    name: str
    definition: TableDefinition
    usage: TableUsage

    @property
    def owner(self) -> str:
        """The name that the user gave to the table, or to the join that it belongs to."""
        return self.definition.owner or self.name


type _Pair = tuple[TableVersion, TableVersion]


def list_table_versions(manifest: Manifest) -> list[TableVersion]:
    usages = manifest.program.tables if manifest.program else {}
    return [TableVersion(n, e, usages.get(n, TableUsage())) for n, e in manifest.tables.items()]


def compare_state(
    before: Mapping[str, TableVersion], now: Mapping[str, TableVersion]
) -> Iterator[Change]:
    """Compare the tables of two versions. Those with equal keys have the same state."""
    old_owners, new_owners = ({each.owner for each in tables.values()} for tables in (before, now))
    removed = [e for key, e in before.items() if key not in now and _is_gone(e, new_owners)]
    added = [e for key, e in now.items() if key not in before and _is_gone(e, old_owners)]
    renamed = _guess_renames(removed, added)
    names = {old.name: now[key].name for key, old in before.items() if key in now}
    names |= {name: new.name for name, new in renamed.items()}
    for old in removed:
        topic, traits = old.definition.changelog, (old.owner, old.definition.traits.get("kind", ""))
        if (new := renamed.get(old.owner)) is None:
            yield Change(
                ChangeKind.TABLE_REMOVED, old.owner, "the new code lacks it", topic, traits
            )
        else:
            yield _describe_rename(_rename_partners(old, names), new, topic, traits)
    for name in sorted({each.owner for each in added} - {e.name for e in renamed.values()}):
        yield Change(ChangeKind.TABLE_ADDED, name, "it is new")
    for key, old in before.items():
        if (table := now.get(key)) is not None:
            for each in _compare_table(_rename_partners(old, names), table):
                yield each._replace(topic=old.definition.changelog)
            if _has_key_index(table, now) and not _has_key_index(old, before):
                topic = old.definition.changelog
                yield Change(ChangeKind.KEY_INDEX_ADDED, table.name, "its key index is new", topic)


def _rename_partners(table: TableVersion, names: Mapping[str, str]) -> TableVersion:
    inputs = table.usage.fed_with and table.usage.fed_with.with_table_names(names)
    return table._replace(usage=replace(table.usage, fed_with=inputs))


def compare_redeclared(
    old: TableVersion | None, new: TableVersion, removed_ms: int
) -> Iterator[Change]:
    """Compare a table with the entries that it had when it was removed, if they are described.

    A table that follows topics, and a table join, catch up by themselves.
    """
    traits, topic = new.definition.traits, new.definition.changelog
    if traits.get("source topics", "none") == "none" and traits.get("kind") != "join state":
        at = datetime.fromtimestamp(removed_ms // 1000, UTC)
        when = f"at {at:%Y-%m-%d %H:%M:%S} UTC" if removed_ms else "earlier"
        yield Change(ChangeKind.TABLE_REDECLARED, new.owner, f"it was removed {when}", topic)
    for each in _compare_table(old, new) if old else ():
        yield each._replace(topic=topic)


def _has_key_index(table: TableVersion, tables: Mapping[str, TableVersion]) -> bool:
    return any(each.name == f"{table.name}-key_index" for each in tables.values())


def may_undo_growth(old: TableVersion, new: TableVersion) -> bool:
    """Return whether a table now gets the same input through a ``group_by()`` of the record key.

    If that input has gained partitions, this brings each record back to its entry's partition.
    """
    before, now = {*old.usage.keys.values()}, {*new.usage.keys.values()}
    is_alike = old.definition.partitions == new.definition.partitions
    is_regrouped = before == {RECORD_KEY} and now - before == {_SAME_KEY}
    return is_alike and is_regrouped and old.usage.inputs == new.usage.inputs


def omit_regrouping(old: TableVersion, new: TableVersion) -> TableVersion:
    """Return ``new`` as it would be without the ``group_by()`` of `may_undo_growth`."""
    sources = {e: old.definition.traits[e] for e in old.definition.traits.keys() & _SOURCE_TRAITS}
    return new._replace(
        definition=replace(new.definition, traits=new.definition.traits | sources),
        usage=replace(new.usage, keys=old.usage.keys),
    )


def _is_gone(table: TableVersion, owners: set[str]) -> bool:
    return table.definition.owner not in owners


def _describe_rename(
    old: TableVersion, new: TableVersion, topic: str, traits: tuple[str, str]
) -> Change:
    changes = _compare_table(old, new) if old.name == old.owner else ()
    moves = tuple(each.detail for each in changes if not each.rule.method.is_rolling)
    detail = ", and ".join([f"it was called {old.owner}", *moves])
    return Change(ChangeKind.TABLE_RENAMED, new.name, detail, topic, traits, moves)


def _guess_renames(
    removed: list[TableVersion], added: list[TableVersion]
) -> dict[str, TableVersion]:
    """Map old names to new tables, where a table replaces an equal one on the same input.

    The keys of their records may differ. If a table has several such partners, or none, only one
    with the same agents and keys counts, or a join with the same readers. Without an equal partner,
    any table of its kind does: it may be renamed and redefined at once.
    """
    pairs = [
        (old, new)
        for old in removed
        for new in added
        if (old.name, new.name) == (old.owner, new.owner)
        and (not old.usage.inputs or new.usage.inputs == old.usage.inputs)
    ]
    equal = [
        (old, new)
        for old, new in pairs
        if new.definition.partitions == old.definition.partitions
        and all(
            each.rule.method.is_rolling or each.kind in _CHANGES_OF_RECORDS
            for each in _compare_table(old, new)
        )
    ]
    found = _select_unique_pairs(equal) | _select_unique_pairs(_select_same_users(equal))
    taken = {each.name for each in found.values()}
    redefined = [
        (old, new)
        for old, new in _select_same_users(pairs)
        if old.name not in found and new.name not in taken and old.usage.inputs
        if old.definition.traits.get("kind") == new.definition.traits.get("kind")
    ]
    return found | _select_unique_pairs(redefined)


def _select_same_users(pairs: list[_Pair]) -> list[_Pair]:
    return [
        (old, new)
        for old, new in pairs
        if (old.usage.readers or old.usage.keys) == (new.usage.readers or new.usage.keys)
    ]


def _select_unique_pairs(pairs: list[_Pair]) -> dict[str, TableVersion]:
    olds, news = Counter(old.name for old, _ in pairs), Counter(new.name for _, new in pairs)
    return {old.name: new for old, new in pairs if olds[old.name] == news[new.name] == 1}


def _compare_table(old: TableVersion, new: TableVersion) -> Iterator[Change]:
    if gaps := _find_shortened_gap(old.definition, new.definition):
        yield Change(ChangeKind.GAP_SHORTENED, new.name, f"gap {gaps[1]} instead of {gaps[0]}")
        traits = old.definition.traits | {"gap": gaps[1]}
        old = old._replace(definition=replace(old.definition, traits=traits))
    if differences := ", ".join(filter(None, _iter_differences(old.definition, new.definition))):
        yield Change(ChangeKind.DEFINITION_CHANGED, new.name, differences)
    was, now = (_describe_retention(each) for each in (old, new))
    if changed := [
        f"{e} {now[e]} instead of {was[e]}" for e in now if was.get(e, now[e]) != now[e]
    ]:
        yield Change(ChangeKind.RETENTION_CHANGED, new.name, ", ".join(changed))
    uncertain = new.usage.returned if old.usage.fed_with is None else ()
    if detail := _compare_keys(*(_omit_names(each.usage.keys, uncertain) for each in (old, new))):
        detail = detail.replace(_SAME_KEY, "a group_by() of the record key")
        yield Change(ChangeKind.PARTITIONING_CHANGED, new.owner, f"it is partitioned by {detail}")
    elif detail := _compare_keys(old.usage.key_types, new.usage.key_types):
        yield Change(ChangeKind.KEY_TYPE_CHANGED, new.owner, f"its records' keys are {detail}")
    yield from compare_inputs(new.owner, old.usage.fed_with, new.usage.fed_with)
    classes = [*_compare_classes(old, new)]
    yield from classes
    yield from _compare_fields(old, new, has_other_classes=bool(classes))


def _find_shortened_gap(before: TableDefinition, now: TableDefinition) -> tuple[str, str] | None:
    """Return both gaps of a table whose sessions now close earlier. Aggregates do not count."""
    old, new = (each.traits.get("gap") for each in (before, now))
    if not (old and new) or "aggregates" in now.traits:
        return None
    return (old, new) if float(new.split()[0]) < float(old.split()[0]) else None


def _iter_differences(before: TableDefinition, now: TableDefinition) -> Iterator[str]:
    # The partition count has its own rule, and buffered records suit any join interval.
    traits = {name: each for name, each in before.traits.items() if name != "interval"}
    yield now.describe_difference(replace(before, traits=traits, partitions=now.partitions))
    if before.key_fields and now.key_fields and {*before.key_fields} != {*now.key_fields}:
        yield f"key fields {'/'.join(now.key_fields)} instead of {'/'.join(before.key_fields)}"
    for path, kind in now.fields.items():
        if kind and (before.fields.get(path) or kind) != kind:
            yield f"field {path} {kind} instead of {before.fields[path]}"


def _describe_retention(table: TableVersion) -> dict[str, str]:
    ttl = table.definition.ttl
    found = {
        "TTL": f"{ttl.ttl_ms} ms{' of wall-clock time' * ttl.is_wall_clock}" if ttl else "none",
        "interval": table.definition.traits.get("interval"),
        "retention": table.usage.retention,
    }
    return {name: each for name, each in found.items() if each}


def _omit_names(keys: Mapping[str, str], omitted: Collection[str]) -> Mapping[str, str]:
    """Take names out of the descriptions of keys, such as "city, country or shop"."""

    def shorten(key: str) -> str:
        return ", ".join(each for each in key.split(", ") if each not in omitted) or COMPUTED_KEY

    if not omitted:
        return keys
    return {n: " or ".join(sorted({*map(shorten, e.split(" or "))})) for n, e in keys.items()}


def _compare_keys(before: Mapping[str, str], now: Mapping[str, str]) -> str:
    """Describe a change of an agent's keys. An added agent is no change: it may only look up."""
    for agent in sorted(before.keys() & now.keys()):
        if _are_different(before[agent], now[agent]):
            return f"{now[agent]} instead of {before[agent]}"
    old, new = {*before.values()}, {*now.values()}
    is_changed = old and new and all(_are_different(one, other) for one in old for other in new)
    return f"{min(new)} instead of {min(old)}" if is_changed else ""


def _are_different(*keys: str) -> bool:
    return len({*keys}) > 1 and (RECORD_KEY in keys or COMPUTED_KEY not in keys)


def _compare_classes(old: TableVersion, new: TableVersion) -> Iterator[Change]:
    """Compare the classes that entries name. A class is found by its name or by its fields."""
    for kind, own, other, detail in (
        (ChangeKind.CLASS_REMOVED, old.usage, new.usage, "the values can no longer be"),
        (ChangeKind.CLASS_ADDED, new.usage, old.usage, "the values can now also be"),
    ):
        lacking = [
            name
            for name in own.variants
            if name not in other.classes and own.classes[name] not in other.classes.values()
        ]
        if lacking and other.classes:
            yield Change(kind, new.name, f"{detail} {', '.join(lacking)}")
        elif _lacks_model(other, own.model):
            yield Change(kind, new.name, f"{detail} the Faust model {own.model}")


def _lacks_model(reader: TableUsage, model: str) -> bool:
    """Return whether a table cannot read the entries that name this Faust model."""
    is_known = model in ("", reader.model) or model.rpartition(".")[2] in reader.variants
    return reader.needs_model and not is_known


def _compare_fields(
    old: TableVersion, new: TableVersion, *, has_other_classes: bool
) -> Iterator[Change]:
    stored, name = old.definition.fields, new.name
    spellings = {
        path: {path, *[_get_parent(path) + each for each in new.usage.aliases.get(path, ())]}
        for path in new.definition.fields
    }
    known, parents = set[str]().union(*spellings.values()), {*map(_get_parent, spellings)}
    removed = tuple(path for path in stored if path not in known and _get_parent(path) in parents)
    old_parents, affected = {*map(_get_parent, stored)}, {*map(_get_parent, removed)}
    added = [
        path
        for path, names in spellings.items()
        if names.isdisjoint(stored) and _get_parent(path) in old_parents
    ]
    if replacing := tuple(path for path in added if _get_parent(path) in affected):
        detail = f"the class has {', '.join(replacing)} instead of {', '.join(removed)}"
        yield Change(ChangeKind.FIELD_RENAMED, name, detail, "", removed, replacing)
    elif removed:
        yield Change(ChangeKind.FIELD_REMOVED, name, f"{', '.join(removed)} is gone", "", removed)
    if has_other_classes or replacing:
        return
    aliased = [
        e for e, names in spellings.items() if e not in stored and not names.isdisjoint(stored)
    ]
    for kind, paths, detail in (
        (ChangeKind.FIELD_ALIASED, aliased, "has a new name"),
        (ChangeKind.REQUIRED_FIELD_REMOVED, {*removed} & {*old.usage.required}, "had no default"),
        (ChangeKind.REQUIRED_FIELD_ADDED, {*added} & {*new.usage.required}, "is new"),
        (ChangeKind.FIELD_ADDED, {*added} - {*new.usage.required}, "is new"),
    ):
        if paths:
            yield Change(kind, name, f"{', '.join(sorted(paths))} {detail}")


def _get_parent(path: str) -> str:
    return path[: path.rfind(".") + 1]


def compare_partition_count(
    table: TableVersion, counts: Mapping[str, int], default_count: int
) -> Iterator[Change]:
    """Compare a table of the new code with its changelog. ``counts`` has the existing topics.

    A rescale also expands the input, permanently. That does not suit a ``group_by()`` that merely
    asks for more partitions than ``default_count``, the application's ``topic_partitions``.
    """
    topic, wanted = table.definition.changelog, table.definition.partitions
    if (count := counts.get(topic, wanted)) == wanted:
        return
    detail = f"it has {wanted} partitions instead of {count}"
    keys = {*table.usage.keys.values()}
    may_grow = not keys or RECORD_KEY in keys or wanted == default_count
    fitting = (count, wanted) if may_grow else (wanted,)
    inputs = [each for each in table.usage.inputs if counts.get(each) in fitting]
    if wanted > count and inputs:
        target = f"{inputs[0]}={wanted}"
        yield Change(ChangeKind.PARTITIONS_ADDED, table.owner, detail, topic, new=(target,))
    else:
        yield Change(ChangeKind.PARTITION_COUNT_CHANGED, table.owner, detail, topic)
