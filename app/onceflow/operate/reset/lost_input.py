"""Finds the tables that a reset empties, although Kafka lacks input from which they were built."""

from __future__ import annotations

import re
from collections import defaultdict
from collections.abc import Collection, Iterable, Iterator, Mapping
from enum import StrEnum
from typing import Final, NamedTuple

from onceflow.decisions.harms import Harm, HarmName
from onceflow.decisions.topic_patterns import is_reserved_topic
from onceflow.engine.clients.topic_creation import REPARTITION_SUFFIX
from onceflow.engine.metadata import kinds
from onceflow.engine.metadata.first_topic_ids import OTHER_TOPICS, find_first_topic_ids
from onceflow.engine.metadata.records import MetadataRecord
from onceflow.engine.metadata.upgrade_records import find_version_info
from onceflow.engine.runtime.topology_description import EdgeKind, find_reachable_nodes
from onceflow.engine.topology.internal_topics import is_internal_topic
from onceflow.ids import Partition, is_same_topic
from onceflow.operate.record_search import RecordSearch
from onceflow.operate.reset.planning import ResetPlan, ResetRequest
from onceflow.operate.stopped_app.lockout_plan import TableResetMode
from onceflow.operate.stopped_app.state import StoppedAppState


class InputLossCause(StrEnum):
    """Why an input topic lacks records. The values appear in JSON output."""

    EXPIRED = "expired"
    RECREATED = "recreated"
    COMPACTED = "compacted"
    TRUNCATED = "truncated"


_DESCRIPTIONS: Mapping[InputLossCause, str] = {
    InputLossCause.EXPIRED: "has lost its oldest records, which have expired or were deleted",
    InputLossCause.RECREATED: "was deleted or recreated since the application read it",
    InputLossCause.COMPACTED: "is compacted, so it may have lost all but the last record of a key",
    InputLossCause.TRUNCATED: "has lost its newest records, which the application has processed",
}

_ADVICE: Final = "To keep the state, use --keep-tables --to kept, or restore a savepoint."


class LostInput(NamedTuple):
    """An input topic that lacks records, and the tables that depend on it."""

    topic: str
    cause: InputLossCause
    tables: list[str]

    @property
    def harm(self) -> Harm:
        return Harm(
            HarmName.LOST_INPUT,
            f"The topic {self.topic} {_DESCRIPTIONS[self.cause]}. The reset empties "
            f"{', '.join(self.tables)}, and state that came from the missing records cannot be "
            f"rebuilt. {_ADVICE}",
        )


def iter_edit_harms(plan: ResetPlan, state: StoppedAppState) -> Iterator[Harm]:
    """Yield a harm if ``plan`` empties tables with entries that no input has produced."""
    edited = {table for table, _ in state.metadata.scan(kinds.CORRECTION)}
    tables = [each.table for each in plan.changelogs if each.table in edited]
    if tables and not state.is_standby:
        yield Harm(
            HarmName.LOST_INPUT,
            f"The reset empties {', '.join(tables)}, where entries were imported or edited. "
            f"The input cannot rebuild those changes. {_ADVICE}",
        )


def iter_lost_input(
    search: RecordSearch, plan: ResetPlan, request: ResetRequest, state: StoppedAppState
) -> Iterator[LostInput]:
    """Yield the input topics that cannot rebuild the tables that ``plan`` empties.

    A standby loses nothing, because the active version has the state, and the cutover checks it.
    """
    if state.topology is None or state.is_standby:
        return
    edges = [edge for edge in state.topology.edges if edge.kind is not EdgeKind.LOGS]
    used = {edge.end for edge in edges}
    emptied = {f"table:{each.table}": each.table for each in plan.changelogs}
    deleted = _find_deleted_matches(plan.app_id, state)
    partitions = _group_partitions(state)
    for topic in sorted({*state.topology.read_topics, *deleted} - state.between - request.at_end):
        starts = [f"topic:{each}" for each in (topic, *deleted.get(topic, ()))]
        # If inspection has found no user of a table, any input may have built it.
        fed = find_reachable_nodes(starts, edges) | (emptied.keys() - used)
        tables = [table for node, table in emptied.items() if node in fed]
        if tables and not topic.endswith(REPARTITION_SUFFIX):
            cause = (
                InputLossCause.RECREATED
                if topic in deleted
                else _find_cause(search, topic, partitions[topic], state)
            )
            if cause:
                yield LostInput(topic, cause, tables)


def build_first_input_records(plan: ResetPlan, state: StoppedAppState) -> list[MetadataRecord]:
    """Record where emptied tables begin, so that a later reset misses no earlier input."""
    offsets: dict[Partition, int | None] = dict.fromkeys(state.metadata.scan(kinds.FIRST_OFFSET))
    deleted: Iterable[str] = ()
    if plan.tables is TableResetMode.EMPTIED and not state.is_standby:
        offsets |= {partition: after for partition, _, after in plan.moves if after >= 0}
        deleted = _find_deleted_matches(plan.app_id, state)
    return [
        *(kinds.FIRST_OFFSET.encode(*each) for each in offsets.items()),
        *(kinds.FIRST_READ_ID.encode(name, state.topic_ids.get(name, "")) for name in deleted),
    ]


def _find_deleted_matches(app_id: str, state: StoppedAppState) -> dict[str, list[str]]:
    """Return the deleted or recreated topics of patterns, each with its patterns' present topics.

    Workers continue without such a topic, so only its id remains of it. It no longer counts once a
    reset has emptied the tables.
    """
    flags = dict(state.metadata.get(kinds.PATTERNS) or ())
    found: dict[str, list[str]] = {}
    first_ids = find_first_topic_ids(state.metadata) | state.metadata.scan(kinds.FIRST_READ_ID)
    for name, first_id in first_ids.items():
        is_intact = name in state.topic_ids and is_same_topic(first_id, state.topic_ids[name])
        is_own = is_reserved_topic(name, [app_id]) or is_internal_topic(name, state.metadata)
        if is_intact or not first_id or name == OTHER_TOPICS or is_own:
            continue
        for each in state.topology.patterns if state.topology else ():
            if re.match(each.pattern, name, flags.get(each.pattern, 0)):
                found.setdefault(name, []).extend(each.all_topics)
    return found


def _group_partitions(state: StoppedAppState) -> defaultdict[str, list[Partition]]:
    """Return the partitions of each topic that exist, or that have an offset backup."""
    backups = state.metadata.scan(kinds.POSITION)
    present = {
        each
        for each, at in backups.items()
        if is_same_topic(at.topic_id, state.topic_ids.get(each.topic, ""))
    }
    topics = {each.topic for each in present}
    found = defaultdict[str, list[Partition]](list)
    # A reset leaves the backups of the further partitions that an earlier topic had.
    for each in (*(e for e in backups if e in present or e.topic not in topics), *state.bounds):
        found[each.topic].append(each)
    return found


def _find_cause(
    search: RecordSearch, topic: str, partitions: Collection[Partition], state: StoppedAppState
) -> InputLossCause | None:
    if any(each in state.made_again or each not in state.bounds for each in partitions):
        return InputLossCause.RECREATED
    read = {each: offsets for each in partitions if (offsets := _find_read_offsets(each, state))}
    if any(offsets.start < state.bounds[each].low for each, offsets in read.items()):
        return InputLossCause.EXPIRED
    if any(offsets.stop > state.bounds[each].high for each, offsets in read.items()):
        return InputLossCause.TRUNCATED
    # A table that is materialized from a topic needs only the last record of each key.
    is_compacted = topic in state.compacted - state.followed and any(
        search.has_gaps(each, offsets) for each, offsets in read.items()
    )
    return InputLossCause.COMPACTED if is_compacted else None


def _find_read_offsets(partition: Partition, state: StoppedAppState) -> range:
    """Return the offsets that the tables may include."""
    # Tables that an upgrade has carried also include the input of earlier versions.
    is_successor = bool(find_version_info(state.metadata).after)
    first = None if is_successor else state.metadata.get(kinds.FIRST_OFFSET, partition)
    ends = (each[partition].offset for each in (state.committed, state.kept) if partition in each)
    end = next((each for each in ends if each is not None), state.bounds[partition].high)
    return range(first or 0, end)
