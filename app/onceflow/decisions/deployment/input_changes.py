"""Finds the state that new code would continue with records that it reads differently."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator, Mapping
from datetime import UTC, datetime, timedelta
from itertools import product
from typing import Final
from zoneinfo import ZoneInfo, ZoneInfoNotFoundError

from onceflow.decisions.deployment.rules import Change, ChangeKind
from onceflow.decisions.upgrade.standby_planning import UpgradeVersionPair
from onceflow.decisions.upgrade.table_manifest import (
    KAFKA_TIMESTAMP,
    TIMESTAMP_FIELD,
    EventTime,
    Locator,
    Manifest,
    ProgramDefinition,
    Selection,
    ShadowPlan,
    TableInputs,
    TopicUse,
    resolve_source_table_name,
)

CHANGES_OF_INPUTS: Final = (
    ChangeKind.EVENT_TIME_CHANGED,
    ChangeKind.SELECTION_CHANGED,
    ChangeKind.RECORD_ID_CHANGED,
    ChangeKind.JOIN_PARTNER_CHANGED,
)

_ZONES_COMPARED_FROM: Final = datetime(2000, 1, 1, tzinfo=UTC)
_ZONES_COMPARED_DAYS: Final = 40 * 365


def compare_inputs(table: str, old: TableInputs | None, new: TableInputs | None) -> list[Change]:
    """Compare how two versions feed a table. What only one of them knows is no change."""
    if old is None or new is None:
        return []
    times = [
        f"the event time of {topic or 'its records'} is {now} instead of {was}"
        for topic, was, now in _iter_changed(old.times, new.times, _are_times_equal)
    ]
    selections = [
        _describe_selections(topic, was, now)
        for topic, was, now in _iter_changed(old.selections, new.selections, _select_alike)
    ]
    details = (
        ", ".join(times),
        ", ".join(selections),
        _compare_ids(old, new),
        _compare_partners(old, new),
    )
    return [Change(kind, table, e) for kind, e in zip(CHANGES_OF_INPUTS, details, strict=True) if e]


def compare_stream_times(before: ProgramDefinition, now: ProgramDefinition) -> Iterator[Change]:
    """Find the tables that begin to use the event time of a topic while that time changes.

    They would start from the stream time that the running version has committed.
    """
    for name in now.tables:
        old = _find_inherited_times(before, name)
        for topic, times in _find_followed_times(now, name).times.items():
            for each in compare_inputs(name, old, TableInputs({topic: times})):
                yield each._replace(topic=topic)


def _find_followed_times(program: ProgramDefinition, table: str) -> TableInputs:
    """Return the stream times that a table uses. Windows with ``relative_to()`` use none."""
    usage = program.tables.get(table)
    used = usage.fed_with.times if usage and usage.fed_with else {}
    return TableInputs({n: e for n, e in used.items() if program.stream_times.get(n, e) == e})


def _find_inherited_times(program: ProgramDefinition, table: str) -> TableInputs:
    """Return the stream times of the topics whose event time a table does not use yet."""
    usage = program.tables.get(table)
    used = usage.fed_with.times if usage and usage.fed_with else {}
    return TableInputs({name: e for name, e in program.stream_times.items() if name not in used})


def describe_refused_inputs(
    table: str, old: TableInputs | None, new: TableInputs | None, ignored: Collection[str]
) -> str:
    """Say why a table cannot continue with the state of ``old``; "" if it can.

    ``ignored`` is the setting ``ignore_diagnostics``, which may accept the change.
    """
    return ", ".join(
        f"other input ({each.detail}; if its state still fits, add {each.selector!r} to "
        "ignore_diagnostics)"
        for each in compare_inputs(table, old, new)
        if not each.is_accepted(ignored)
    )


def with_other_inputs(pairing: UpgradeVersionPair) -> UpgradeVersionPair:
    """Keep a blue/green upgrade from carrying the tables whose input is read differently."""
    standby, active, program = pairing.standby, pairing.active, pairing.newer.program
    newer_names = pairing.names
    if not pairing.is_rollback:
        newer_names = {old: new for new, old in pairing.names.items()}
    found: dict[str, str] = {}
    retimed: dict[str, tuple[str, ...]] = {}
    for name, table in standby.tables.items():
        source = resolve_source_table_name(name, table, pairing.names)
        if active.program and standby.program:
            inherited = _find_inherited_times(active.program, source)
            own = _find_followed_times(standby.program, name)
            retimed[name] = _list_retimed_topics(inherited, own)
        if program is None or source not in active.tables:
            continue
        old, new = active.get_table_inputs(source), standby.get_table_inputs(name)
        owner = table.owner or name
        if pairing.is_rollback:  # The newer version has accepted the change in its own terms.
            owner, old, new = active.tables[source].owner or source, new, old
        old = old and old.with_table_names(newer_names)
        found[name] = describe_refused_inputs(owner, old, new, program.ignored)
        if found[name] and old and new:
            retimed[name] = (*retimed.get(name, ()), *_list_retimed_topics(old, new))
        fields = {e.traits.get(TIMESTAMP_FIELD) for e in (table, active.tables[source])}
        if len(fields - {None}) > 1:
            retimed[name] = (*retimed.get(name, ()), "")  # The time of no topic has changed.
    # The timers of an outer join have the time of its buffer.
    retimed |= {n: retimed[e.owner] for n, e in standby.tables.items() if retimed.get(e.owner)}
    return pairing._replace(other_inputs=found, retimed=retimed)


def list_topics_in_former_time(plan: ShadowPlan, standby: Manifest) -> list[str]:
    """Return the user's intermediate topics from which a table would get its former event time.

    A standby reads what the active version has sent there, with the timestamps of that version.
    """
    topics, found = standby.program.topics if standby.program else {}, set[str]()
    for name, table in plan.computed.items():
        times = (standby.get_table_inputs(name) or TableInputs()).times
        found |= {
            topic
            for topic in table.inputs
            if topics.get(topic) is TopicUse.INTERNAL
            and KAFKA_TIMESTAMP in times.get(topic, {}).values()
            and {*table.retimed} - {topic, ""}
        }
    return sorted(found)


def describe_topics_in_former_time(topics: Collection[str]) -> str:
    return (
        f"The records in {', '.join(topics)} have the event time of the running version, so "
        "tables that are computed from them would mix both times. Give each of these topics a new "
        "name in the new code, which then fills it from the input."
    )


def _list_retimed_topics(old: TableInputs, new: TableInputs) -> tuple[str, ...]:
    return tuple(topic for topic, _, _ in _iter_changed(old.times, new.times, _are_times_equal))


def _compare_partners(old: TableInputs, new: TableInputs) -> str:
    was, now = (" with ".join(each.partners) for each in (old, new))
    return f"it joins {now} instead of {was}" if was and now and was != now else ""


def _compare_ids(old: TableInputs, new: TableInputs) -> str:
    if old.id is None or new.id is None:
        return ""
    if not _are_locators_equal(old.id, new.id):
        return f"it identifies records by {new.id} instead of {old.id}"
    is_same = old.id_scope == new.id_scope
    return "" if is_same else f"its scope is {new.id_scope!r} instead of {old.id_scope!r}"


def _iter_changed[T](
    before: Mapping[str, Mapping[str, T]],
    now: Mapping[str, Mapping[str, T]],
    are_equal: Callable[[T, T], bool],
) -> Iterator[tuple[str, T, T]]:
    """Yield each topic whose readers differ, with an old and a new reading.

    Readers are paired by name. The others differ if a removed one is like none of the added ones,
    and the reverse.
    """
    for topic in sorted(before.keys() & now.keys()):
        old, new = before[topic], now[topic]
        pairs = [(old[name], new[name]) for name in sorted(old.keys() & new.keys())]
        removed = [each for name, each in old.items() if name not in new]
        added = [each for name, each in new.items() if name not in old]
        pairs += product(
            [one for one in removed if not any(are_equal(one, other) for other in added)],
            [other for other in added if not any(are_equal(one, other) for one in removed)],
        )
        for was, current in [each for each in pairs if not are_equal(*each)][:1]:
            yield topic, was, current


def _are_locators_equal(old: Locator, new: Locator) -> bool:
    """A function that does more than return a field may have any body."""
    if old.field and new.field:
        return old.field == new.field
    return old.is_function and new.is_function


def _are_times_equal(old: EventTime, new: EventTime) -> bool:
    is_same_source = _are_locators_equal(old.source, new.source)
    return is_same_source and old.unit == new.unit and are_zones_equal(old.zone, new.zone)


def are_zones_equal(one: str, other: str) -> bool:
    """Return whether two names stand for the same offsets in this century. "" means UTC."""
    if one == other:
        return True
    try:
        first, second = (ZoneInfo(name) if name else UTC for name in (one, other))
    except ZoneInfoNotFoundError, ValueError:
        return False
    moments = (_ZONES_COMPARED_FROM + timedelta(days) for days in range(_ZONES_COMPARED_DAYS))
    return all(e.astimezone(first).utcoffset() == e.astimezone(second).utcoffset() for e in moments)


def _select_alike(old: Selection | None, new: Selection | None) -> bool:
    """The same body with other constants selects other records. Another body may do anything."""
    if old is None or new is None:
        return old is new
    return old.body != new.body or old.constants == new.constants


def _describe_selections(topic: str, old: Selection | None, new: Selection | None) -> str:
    if old is None or new is None:
        return f"{topic} is now read {'without' if old else 'with'} select="
    return f"the select= of {topic} has other constants ({new.constants})"
