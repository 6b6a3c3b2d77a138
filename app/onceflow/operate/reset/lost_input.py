"""Finds the tables that a reset empties, although Kafka lacks input from which they were built."""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping
from enum import StrEnum
from typing import NamedTuple

from onceflow.decisions.topic_patterns import is_internal_topic
from onceflow.engine.clients.topic_creation import REPARTITION_SUFFIX
from onceflow.engine.metadata import kinds
from onceflow.engine.metadata.first_topic_ids import OTHER_TOPICS, find_first_topic_ids
from onceflow.engine.metadata.upgrade_records import find_version_info
from onceflow.engine.runtime.topology_description import EdgeKind, find_reachable_nodes
from onceflow.ids import Partition, is_same_topic
from onceflow.operate.reset.planning import ResetPlan, ResetRequest
from onceflow.operate.stopped_app.state import StoppedAppState


class InputLossCause(StrEnum):
    """Why an input topic lacks records. The values appear in JSON output."""

    EXPIRED = "expired"
    RECREATED = "recreated"
    COMPACTED = "compacted"


_DESCRIPTIONS: Mapping[InputLossCause, str] = {
    InputLossCause.EXPIRED: "has lost its oldest records, which have expired or were deleted",
    InputLossCause.RECREATED: "was deleted or recreated since the application read it",
    InputLossCause.COMPACTED: "is compacted, so it may have lost all but the last record of a key",
}


class LostInput(NamedTuple):
    """An input topic that lacks records, and the tables that depend on it."""

    topic: str
    cause: InputLossCause
    tables: list[str]

    def format_warning(self) -> str:
        return (
            f"warning: The topic {self.topic} {_DESCRIPTIONS[self.cause]}. The reset empties "
            f"{', '.join(self.tables)}, and state that came from the missing records cannot be "
            "rebuilt. To keep the state, use --keep-tables. See 'onceflow docs backfills'."
        )


def iter_lost_input(
    plan: ResetPlan, request: ResetRequest, state: StoppedAppState
) -> Iterator[LostInput]:
    """Yield the input topics that cannot rebuild the tables that ``plan`` empties."""
    if state.topology is None:
        return
    edges = [edge for edge in state.topology.edges if edge.kind is not EdgeKind.LOGS]
    used = {edge.end for edge in edges}
    emptied = {f"table:{each.table}": each.table for each in plan.changelogs}
    deleted = _find_deleted_matches(plan.app_id, state)
    for topic in sorted({*state.topology.read_topics, *deleted} - state.between - request.at_end):
        starts = [f"topic:{each}" for each in (topic, *deleted.get(topic, ()))]
        # If inspection has found no user of a table, any input may have built it.
        fed = find_reachable_nodes(starts, edges) | (emptied.keys() - used)
        tables = [table for node, table in emptied.items() if node in fed]
        cause = None if topic.endswith(REPARTITION_SUFFIX) else _find_cause(topic, state)
        cause = InputLossCause.RECREATED if topic in deleted else cause
        if tables and cause:
            yield LostInput(topic, cause, tables)


def _find_deleted_matches(app_id: str, state: StoppedAppState) -> dict[str, list[str]]:
    """Return the deleted or recreated topics of patterns, each with its patterns' present topics.

    Workers continue without such a topic, so only its first topic id remains of it.
    """
    flags = dict(state.metadata.get(kinds.PATTERNS) or ())
    found: dict[str, list[str]] = {}
    for name, first_id in find_first_topic_ids(state.metadata).items():
        is_intact = name in state.topic_ids and is_same_topic(first_id, state.topic_ids[name])
        if is_intact or name == OTHER_TOPICS or is_internal_topic(name, [app_id]):
            continue
        for each in state.topology.patterns if state.topology else ():
            if re.match(each.pattern, name, flags.get(each.pattern, 0)):
                found.setdefault(name, []).extend(each.all_topics)
    return found


def _find_cause(topic: str, state: StoppedAppState) -> InputLossCause | None:
    backed_up = state.metadata.scan(kinds.POSITION)
    partitions = [each for each in (*backed_up, *state.bounds) if each.topic == topic]
    if any(each in state.made_again or each not in state.bounds for each in partitions):
        return InputLossCause.RECREATED
    read = {each: offsets for each in partitions if (offsets := _find_read_offsets(each, state))}
    if any(offsets.start < state.bounds[each].low for each, offsets in read.items()):
        return InputLossCause.EXPIRED
    # A table that is materialized from a topic needs only the last record of each key.
    return InputLossCause.COMPACTED if read and topic in state.compacted - state.followed else None


def _find_read_offsets(partition: Partition, state: StoppedAppState) -> range:
    """Return the offsets that the tables may include."""
    # Tables that an upgrade has carried also include the input of earlier versions.
    is_successor = bool(find_version_info(state.metadata).after)
    first = None if is_successor else state.metadata.get(kinds.FIRST_OFFSET, partition)
    ends = (each[partition].offset for each in (state.committed, state.kept) if partition in each)
    end = next((each for each in ends if each is not None), state.bounds[partition].high)
    return range(first or 0, end)
