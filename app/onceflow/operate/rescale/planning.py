"""Plans a rescale of a stopped application, and lists the reasons that block it.

A rescale increases the partition count of topics, and moves table rows to the new partitions.
`decisions.rescale_plan` explains why a rescale takes two steps.

Input topics, changelogs, outboxes and repartition topics must grow together if they have the same
partition count. The reason is that one task processes partition N of all these topics.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from enum import StrEnum
from math import gcd

from onceflow.decisions.commit.offset_metadata_codec import PartitionReleaseState, parse_marker
from onceflow.decisions.event_time.old_partition_times import OldPartitionTimes
from onceflow.decisions.harms import Harm, HarmName, list_accepted_harms, list_refusals
from onceflow.decisions.rescale_plan import (
    REPARTITION_ADVICE,
    REPARTITION_BACK_ADVICE,
    Backlog,
    KeyPartitioningChecker,
    RescaledTopic,
    RescaleStage,
    RescaleState,
    check_rescale_factor,
)
from onceflow.errors import ConfigError, DataAtRisk
from onceflow.ids import Partition
from onceflow.kafka.admin import TopicDescription
from onceflow.kafka.committed_offsets import OffsetAndMetadata
from onceflow.limits import RESCALE_SAMPLE_RECORDS
from onceflow.operate.stopped_app.guards import RESCALE_GUARD, strip_offset_guard
from onceflow.operate.stopped_app.requirements import REQUIREMENTS, Condition
from onceflow.operate.stopped_app.state import StoppedAppState

SAME_AS_RECORD_KEY = "same"
"""The value of ``--record-key`` that means "table keys need no conversion".

With it, the user declares that each table entry has the same key as the Kafka record that wrote the
entry.
"""


class InputProducerRunState(StrEnum):
    """The state of the input topics' producers during a rescale: running or stopped."""

    RUNNING = "go on"
    STOPPED = "stopped"


class RescaleDirection(StrEnum):
    """The direction in which a rescale moves table rows: to the new partitions, or back."""

    FORWARD = "forth"
    """Move rows from the old partitions into the new ones."""
    BACK = "back"
    """Undo the rescale: move table rows back to their original partitions.

    Workers then resume on the original partitions.
    """


@dataclass(frozen=True, slots=True)
class RescaleRequest:
    """The options that the user passed to ``onceflow rescale``.

    Attributes:
        topic: The topic that the user named. Topics with the same partition count grow with it.
        count: The new partition count.
        settle_s: How long producers may keep using the old partition count after partitions are
            added.
        record_keys: Maps a table name to the conversion from table keys to Kafka record
            keys. A conversion is either a ``module:function`` or `SAME_AS_RECORD_KEY`. The
            rescale uses a table's entries to verify how the table is partitioned. A table
            with too few entries for this check must be listed here.
        settled: The topics whose producers are known to use their present partition count.
        is_shuffle: Whether to shuffle even where a split is possible.
        accept: The names of the harms despite which to proceed.
    """

    topic: str
    count: int
    settle_s: float = 900.0
    producers: InputProducerRunState = InputProducerRunState.RUNNING
    record_keys: Mapping[str, str] = field(default_factory=dict[str, str])
    way: RescaleDirection = RescaleDirection.FORWARD
    settled: frozenset[str] = frozenset()
    is_shuffle: bool = False
    accept: frozenset[str] = frozenset()


@dataclass(frozen=True, slots=True)
class RescaleTableFacts:
    """The facts that decide whether and how a rescale can move one table's rows.

    Attributes:
        placing: The result of checking that each row is in the partition that its key hashes to.
            None if the rows were not checked.
        needs_stop: The reason why producers must be stopped to rescale this table, or "".
        cannot: The reason why the table's rows cannot be moved, or "".
        has_known_partitioner: Whether onceflow itself chooses the keys and partitions of the
            table's input records.
        is_finishable: Whether workers can remove the obstacle ``cannot`` without reading input.
    """

    table: str
    topic: str
    placing: KeyPartitioningChecker | None
    needs_stop: str = ""
    cannot: str = ""
    has_known_partitioner: bool = False
    is_finishable: bool = False


@dataclass(frozen=True, slots=True)
class RescaleFacts:
    """The current state of the application, from which a rescale is planned.

    Attributes:
        growth: The rescale that is in progress, or None.
        earlier: The topics that got more partitions in earlier rescales.
        topics: The topics that get more partitions in this rescale.
        taken: Other input topics that already have the requested partition count.
        inputs: The subset of ``topics`` that external producers write to.
        between: The subset of ``topics`` that only the application writes to.
        outboxes: Maps each outbox topic in ``topics`` to whether it has rows that are not yet in
            their sink.
        stray: Describes an unread record that would stay behind when the state of its key moves to
            a new partition. "" if there is no such record.
        now_ms: The current wall-clock time.
        took_s: How long it took to read the changelogs.
        has_more: Whether another tool has already added partitions. No worker can start in that
            case.
        misplaced: Describes a record that is not in the partition that its key hashes to. "" if no
            such record was found.
        backlogs, old_times: Those that the application has so far.
        settled: The topics of `RescaleRequest.settled` that have the new count already.
        overtaken: The tables whose updates the records of the old partitions could overtake while
            the new partitions wait.
        harms: The harms that the stored state shows.
    """

    state: StoppedAppState
    growth: RescaleState | None
    earlier: Mapping[str, RescaledTopic]
    topics: Mapping[str, RescaledTopic]
    taken: Sequence[str]
    inputs: frozenset[str]
    between: frozenset[str]
    outboxes: Mapping[str, bool]
    tables: Sequence[RescaleTableFacts]
    stray: str
    now_ms: int
    took_s: float
    has_more: bool = False
    misplaced: str = ""
    is_shuffle: bool = False
    backlogs: Mapping[Partition, Backlog] = field(default_factory=dict[Partition, Backlog])
    old_times: tuple[OldPartitionTimes, ...] = ()
    settled: frozenset[str] = frozenset()
    overtaken: Sequence[str] = ()
    harms: Sequence[Harm] = ()


@dataclass(frozen=True, slots=True)
class RescalePlan:
    """Describes what the next ``onceflow rescale`` step will do, and what blocks it.

    Attributes:
        stage: The stage that the rescale is in after this step.
        before, count: The old and the new partition count.
        topics: The topics that get more partitions.
        refusals: The reasons that block the rescale, each with advice for the user.
        rows: The estimated number of table rows to move.
        expected_s: The estimated time to move the rows.
        forms: Maps each table's name to the name of the function that converts its keys to Kafka
            record keys.
        way: Whether rows move to the new partitions, or back for ``--undo``.
        needs_workers: Whether workers have to finish some work before the rows can move.
        accepted: A line for each harm that the user has accepted.
    """

    app_id: str
    stage: RescaleStage
    before: int
    count: int
    topics: Mapping[str, RescaledTopic]
    tables: Sequence[str]
    refusals: Sequence[str]
    rows: int
    expected_s: float
    forms: Mapping[str, str]
    way: RescaleDirection = RescaleDirection.FORWARD
    needs_workers: bool = False
    accepted: Sequence[str] = ()


def has_stale_producers(request: RescaleRequest, facts: RescaleFacts) -> bool:
    """Return whether a producer may write for the old count until the settling time has passed."""
    is_settled = bool(facts.settled) and facts.inputs <= facts.settled
    return request.producers is InputProducerRunState.RUNNING and not is_settled


def select_topics_to_grow(
    request: RescaleRequest,
    last: RescaleState | None,
    counts: Mapping[str, int],
    found: Mapping[str, TopicDescription],
) -> dict[str, RescaledTopic]:
    """Return the topics whose partition counts must be increased together.

    These are the topic in ``request``, and all topics with the same partition count.

    Args:
        request: The user's options.
        last: The stored state of the most recent rescale, or None.
        counts: The number of partitions that the application uses in each topic.
        found: Kafka's description of each topic.
    """
    if request.way is RescaleDirection.BACK and (
        last is None or last.stage in (RescaleStage.SETTLING, RescaleStage.DONE)
    ):
        raise ConfigError(
            "No state has been moved, so there is nothing to undo. Nothing was changed. Any "
            "partitions that were added remain, because Kafka cannot remove partitions."
        )
    if last is not None and last.stage is not RescaleStage.DONE:
        last = _follow_further_growth(last, request, found)
        at = last.topics.get(request.topic)
        if at is None or at.count != request.count:
            name, begun = next(iter(last.topics.items()))
            raise ConfigError(
                f"A rescale to {begun.count} partitions is in progress. Nothing was changed. "
                f"Finish it first: onceflow rescale MODULE:APP {name}={begun.count} --execute"
            )
        if last.stage is RescaleStage.RETURNING and request.way is RescaleDirection.FORWARD:
            raise ConfigError(
                "An earlier --undo has not finished moving the state back. Nothing was changed. "
                "Finish it with --undo --execute, and then start the rescale again."
            )
        # Tables may have been added since.
        added = {
            name: replace(at, topic_id=found[name].topic_id)
            for name, count in counts.items()
            if count == at.before
        }
        return {**added, **last.topics}
    before = counts.get(request.topic)
    if before is None:
        raise ConfigError(
            f"The application does not read {request.topic}. Nothing was changed. Its input and "
            f"internal topics are: {', '.join(sorted(counts)) or 'none yet'}."
        )
    names = sorted(name for name, count in counts.items() if count == before)
    for name in [request.topic, *names]:
        check_rescale_factor(name, before, request.count, found[name].partition_count)
    earlier = {} if last is None else last.completed_topics
    new = RescaledTopic("", before, request.count, before)
    return {
        name: replace(
            earlier.get(name, new),
            topic_id=found[name].topic_id,
            before=before,
            count=request.count,
        )
        for name in names
    }


def _follow_further_growth(
    last: RescaleState, request: RescaleRequest, found: Mapping[str, TopicDescription]
) -> RescaleState:
    """Raise the count of a settling rescale, if another tool has added yet more partitions."""
    if last.stage is RescaleStage.SETTLING:
        grown = [
            n for n, at in last.topics.items() if n in found and found[n].partition_count > at.count
        ]
        for name in grown:
            check_rescale_factor(
                name, last.topics[name].before, request.count, found[name].partition_count
            )
        if grown:
            topics = {name: replace(at, count=request.count) for name, at in last.topics.items()}
            return replace(last, topics=topics)
    return last


def plan_rescale(app_id: str, request: RescaleRequest, facts: RescaleFacts) -> RescalePlan:
    """Return the next step of a rescale, with the reasons that block it."""
    if request.way is RescaleDirection.BACK and facts.growth is not None:
        plan = _plan_rescale_undo(app_id, request, facts, facts.growth)
    else:
        plan = _plan_next_run(app_id, request, facts)
    harms = [*facts.harms, *_iter_overtaking(request, facts, plan)]
    refusals = [each.removesuffix(".") for each in list_refusals(harms, request.accept)]
    accepted = list_accepted_harms(harms, request.accept)
    return replace(plan, refusals=[*plan.refusals, *refusals], accepted=accepted)


def _iter_overtaking(
    request: RescaleRequest, facts: RescaleFacts, plan: RescalePlan
) -> Iterator[Harm]:
    """Yield a harm if workers would read the old partitions alone, and that changes results."""
    is_undo = plan.way is RescaleDirection.BACK
    is_begun = is_undo or (plan.stage is RescaleStage.SETTLING and facts.growth is None)
    is_flowing = request.producers is InputProducerRunState.RUNNING
    if facts.overtaken and is_begun and is_flowing and not facts.is_shuffle:
        yield Harm(
            HarmName.REORDERED_INPUT,
            "while the new partitions wait, event time does not advance, so records would overtake "
            f"the callbacks and updates of {', '.join(facts.overtaken)}: stop the producers until "
            "the rescale is complete, and pass --producers-stopped.",
        )


def _plan_next_run(app_id: str, request: RescaleRequest, facts: RescaleFacts) -> RescalePlan:
    before, count = next((each.before, each.count) for each in facts.topics.values())
    rescale = facts.growth
    is_moving = rescale is not None and rescale.stage is not RescaleStage.SETTLING
    # Rows do not move yet in the first of two runs. Workers restart, and resolve open transactions.
    move_blockers = _find_refusals(facts, Condition.OPEN_TRANSACTION, Condition.SINK_IN_DOUBT)
    if not is_moving:
        move_blockers += [
            *_find_unclean_stop_blockers(facts),
            *_find_row_move_blockers(request, facts),
        ]
    is_flowing = rescale is None and has_stale_producers(request, facts)
    is_waiting = is_flowing or (facts.has_more and bool(move_blockers))
    forms = {
        each.table: each.placing.forms[0]
        for each in facts.tables
        if each.placing is not None and each.placing.forms
    }
    rows = sum(each.placing.rows for each in facts.tables if each.placing is not None)
    blockers = _find_refusals(facts, Condition.RUNNING_WORKER, Condition.UNFINISHED_COMMAND)
    if not is_moving:
        blockers += [
            *_find_missing_offset_blockers(facts),
            *_find_table_blockers(request, facts, is_flowing=is_flowing),
        ]
    if facts.taken and not facts.is_shuffle:
        blockers.append(
            f"the application already reads {', '.join(facts.taken)} with {count} partitions, so "
            "two separate sets of tasks would be merged. Choose another partition count"
        )
    if not is_waiting:
        blockers += move_blockers
    if facts.misplaced:  # this is also why rows and unread records seem to be misplaced
        blockers = [
            (
                f"the record with key {facts.misplaced} is not in the partition that murmur2 "
                "selects, so a rescale would separate keys from their state. A producer either "
                "chooses partitions itself or uses another partitioner, as clients based on "
                "librdkafka (Python, Go, C#, Node) do by default (crc32). If the record is "
                "only older than a former version's rescale, wait until each partition has "
                f"{RESCALE_SAMPLE_RECORDS:,} newer ones. Otherwise a rescale is not possible. "
                f"Instead, {REPARTITION_ADVICE}"
            )
        ]
    if facts.has_more:
        blockers = [each.replace(REPARTITION_ADVICE, REPARTITION_BACK_ADVICE) for each in blockers]
    return RescalePlan(
        app_id,
        RescaleStage.SETTLING if is_waiting else RescaleStage.DONE,
        before,
        count,
        facts.topics,
        [each.table for each in facts.tables],
        blockers,
        rows - rows * gcd(before, count) // count,
        0.0 if is_waiting else round(facts.took_s * _MOVE_TO_READ_RATIO, 1),
        forms if rescale is None or not is_moving else rescale.forms,
        needs_workers=bool(move_blockers),
    )


_MOVE_TO_READ_RATIO = 4
"""The time to move a changelog's rows, as a multiple of the time to read them.

This estimate is used to predict the duration of a rescale.
"""


def _find_missing_offset_blockers(facts: RescaleFacts) -> Iterator[str]:
    """Yield a reason that blocks the rescale if a partition has no committed offset."""
    for partition, at in _iter_committed_offsets(facts):
        if at is None or at.offset is None:
            yield (
                f"{partition.topic}[{partition.number}] has no committed offset: start the "
                "workers, and stop them once they are running. If the application has never run, "
                "it needs no rescale: create its topics with the desired partition count"
            )
            return


def _find_unclean_stop_blockers(facts: RescaleFacts) -> Iterator[str]:
    """Yield a reason that blocks the rescale if a worker did not shut down cleanly.

    After a clean shutdown, the offset metadata marks the worker's partitions as released.
    """
    held: list[str] = []
    for partition, at in _iter_committed_offsets(facts):
        if at is None or at.offset is None:
            continue
        try:
            marker = parse_marker(strip_offset_guard(at.metadata))
        except DataAtRisk as error:
            yield str(error)
            return
        if marker is None or marker.released is not PartitionReleaseState.RELEASED:
            held.append(f"{partition.topic}[{partition.number}]")
    if held:
        yield (
            f"the last owner did not release {', '.join(held[:5])}, because it was killed or "
            "stopped before its sinks had all rows: start the workers, and stop them gracefully"
        )


def _iter_committed_offsets(
    facts: RescaleFacts,
) -> Iterator[tuple[Partition, OffsetAndMetadata | None]]:
    """Yield ``(partition, committed offset)`` for the input topics that are being rescaled.

    The partitions that the rescale adds are left out.
    """
    for name in sorted(facts.inputs | facts.between):
        for number in range(facts.topics[name].before):
            partition = Partition(name, number)
            yield partition, facts.state.committed.get(partition)


def _find_table_blockers(
    request: RescaleRequest, facts: RescaleFacts, *, is_flowing: bool
) -> Iterator[str]:
    for table in facts.tables:
        name, placement = table.table, table.placing
        if table.cannot and not (facts.is_shuffle and table.is_finishable):
            yield f"{name} {table.cannot}"
        elif placement is not None and not placement.forms:
            number, key = next(iter(placement.counterexamples.values()))
            yield (
                f"{name} has an entry in partition {number} whose key "
                f"({key.decode(errors='backslashreplace')}) maps to another partition, so its keys "
                f"differ from the record keys. Pass --record-key {name}=module:function with a "
                "function that returns the record key for a table key, or rename the table so that "
                "it starts empty"
            )
        elif (
            placement is not None
            and not placement.has_checked_enough_keys
            and not table.has_known_partitioner
            and name not in request.record_keys
        ):
            yield (
                f"{name} has too few entries to verify that its keys are the record keys and that "
                "producers partition with murmur2 (librdkafka: partitioner=murmur2_random). If "
                f"both are true, pass --record-key {name}=same. If the table has other keys, pass "
                f"--record-key {name}=module:function"
            )
    if is_flowing and not facts.is_shuffle:
        yield from _find_producer_blockers(facts)


def _find_producer_blockers(facts: RescaleFacts) -> Iterator[str]:
    reasons = [f"{each.table} {each.needs_stop}" for each in facts.tables if each.needs_stop]
    if reasons:
        yield (
            f"{', and '.join(reasons)}: stop the producers, wait until the workers have no lag, "
            "and pass --producers-stopped"
        )


def _find_row_move_blockers(request: RescaleRequest, facts: RescaleFacts) -> Iterator[str]:
    """Yield the reasons why a rescale cannot move table rows to the new partitions yet."""
    rescale = facts.growth
    if rescale is not None:
        left_s = rescale.since_ms / 1000 + request.settle_s - facts.now_ms / 1000
        if left_s > 0 and has_stale_producers(request, facts):
            options = " ".join(f"--settled {e}" for e in sorted(facts.inputs or [request.topic]))
            yield (
                f"producers may use the old partition count for another {left_s:.0f} s: restart "
                f"them and pass {options}, or run the command after that time"
            )
    if facts.is_shuffle:
        yield from (
            f"{each.table} marks pending records: start the workers, wait until the pending topic "
            "has no lag, and stop the workers"
            for each in facts.tables
            if each.cannot and each.is_finishable
        )
    if facts.stray:
        yield (
            f"the unread record with key {facts.stray} would be separated from the state of its "
            "key. Start the workers, let them process the waiting records, and stop them. If this "
            "happens every time, a producer still uses the old partition count: restart that "
            "producer"
        )
    waiting = [name for name, has_rows in facts.outboxes.items() if has_rows]
    if waiting:
        yield (
            f"outbox rows are waiting in {', '.join(waiting)}: start the workers, wait until the "
            "rows are in their sinks, and stop the workers"
        )


def _find_refusals(facts: RescaleFacts, *conditions: Condition) -> list[str]:
    return facts.state.find_refusals(REQUIREMENTS["rescale"], conditions, (RESCALE_GUARD,))


def _plan_rescale_undo(
    app_id: str, request: RescaleRequest, facts: RescaleFacts, rescale: RescaleState
) -> RescalePlan:
    """Return the plan for ``--undo``, which moves table rows back to their old partitions.

    The plan includes the reasons that block the undo.
    """
    before, count = next((each.before, each.count) for each in rescale.topics.values())
    blockers = _find_refusals(facts, *Condition)
    markers = [
        parse_marker(strip_offset_guard(at.metadata))
        for partition, at in facts.state.committed.items()
        if partition.topic in rescale.topics
    ]
    owners = {each.incarnation for each in markers if each is not None}
    if not is_rescale_in_progress(facts.state.committed) and not owners <= {*rescale.owners}:
        blockers.append(
            "a worker has started since the state was moved, and its work cannot be undone. "
            f"Continue with {count} partitions"
        )
    if rescale.is_shuffle:
        blockers.append(
            "the old partitions receive records of other keys now, so workers could not read "
            f"them. Continue with {count} partitions"
        )
    elif request.producers is InputProducerRunState.RUNNING:
        blockers += _find_producer_blockers(facts)
    known = {each.topic for each in facts.tables} | facts.between
    unknown_topics = sorted({each.topic for each in rescale.copied} - known)
    if unknown_topics:
        blockers.append(
            f"this version of the code has no table for {', '.join(unknown_topics)}, whose entries "
            "were moved: run the command with the code that was used for the rescale"
        )
    return RescalePlan(
        app_id,
        RescaleStage.SETTLING,
        before,
        count,
        rescale.topics,
        [each.table for each in facts.tables],
        blockers,
        0,
        0.0,
        {},
        RescaleDirection.BACK,
    )


def check_rescale_allowed(plan: RescalePlan) -> None:
    """Raise `DataAtRisk` if anything blocks the rescale."""
    if plan.refusals:
        wanted = f"be rescaled to {plan.count} partitions"
        if plan.way is RescaleDirection.BACK:
            wanted = f"return to a partition count of {plan.before}"
        is_possible = not any(
            REPARTITION_ADVICE in each or REPARTITION_BACK_ADVICE in each for each in plan.refusals
        )
        retry = " Fix this, and run the command again." if is_possible else ""
        raise DataAtRisk(
            f"{plan.app_id} cannot {wanted}: {'; '.join(plan.refusals)}. Nothing was "
            f"changed.{retry} See 'onceflow docs rescaling'."
        )


def is_rescale_in_progress(committed: Mapping[Partition, OffsetAndMetadata]) -> bool:
    """Return whether the offset metadata shows a running or interrupted rescale."""
    return any(each.metadata.startswith(RESCALE_GUARD) for each in committed.values())
