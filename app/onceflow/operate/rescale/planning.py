"""Plans how a stopped application gets more partitions, and says what speaks against it.

`decisions.rescale` says why that takes two steps. All topics that the application reads with the
same number of partitions grow together, with the changelogs, outboxes and repartition topics that
have as many: partition N of all of them is one task.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from enum import StrEnum

from onceflow.decisions.commit.marker import Handover, parse
from onceflow.decisions.rescale import ANEW, Grown, Growth, Placing, Stage, check_factor
from onceflow.errors import ConfigError, DataAtRisk
from onceflow.ids import Partition
from onceflow.kafka.admin import TopicDescription
from onceflow.kafka.offsets import Committed
from onceflow.operate.reset.planning import RESCALE_GUARD, PresentState, obstacles, unguarded

SAME = "same"
"""Says that the rows of a table have the keys of their records."""


class Producers(StrEnum):
    """What the producers of the input do meanwhile."""

    GO_ON = "go on"
    STOPPED = "stopped"


class Way(StrEnum):
    """Where rows go."""

    FORTH = "forth"
    """Into new partitions."""
    BACK = "back"
    """Into those that they left, so that workers go on with these."""


@dataclass(frozen=True, slots=True)
class RescaleWish:
    """Options of a rescale.

    Attributes:
        topic: one of those that grow.
        count: how many partitions they are to have.
        settle_s: how long producers may use the old number.
        record_keys: per table ``module:function``, which returns the key of a record from that of
            its row; or `SAME` if both are equal, which a table with few rows does not show.
    """

    topic: str
    count: int
    settle_s: float = 900.0
    producers: Producers = Producers.GO_ON
    record_keys: Mapping[str, str] = field(default_factory=dict[str, str])
    way: Way = Way.FORTH


@dataclass(frozen=True, slots=True)
class TableFacts:
    """What is known of a table.

    Attributes:
        placing: where its rows lie; None if it was not looked at.
        needs_stop: why no record may wait while others are processed; empty if they may.
        cannot: why its rows cannot move; empty if they can.
    """

    table: str
    topic: str
    placing: Placing | None
    needs_stop: str = ""
    cannot: str = ""


@dataclass(frozen=True, slots=True)
class RescaleFacts:
    """Present state of the application, from which the plan is made.

    Attributes:
        growth: what was begun before, and has not ended.
        earlier: topics that grew before.
        topics: those that grow together.
        taken: topics that are read, and have the wanted number already.
        inputs: those of ``topics`` that others write to.
        between: those of them that only the application itself writes to.
        outboxes: outbox topics among them, and whether rows wait there.
        stray: an unread record that would be in another partition than its state; "" if none.
        now_ms: the time of day.
        took_s: how long it took to read the changelogs.
        has_more: whether somebody has added partitions already, so that no worker starts.
        misplaced: a record that lies elsewhere than its key says; "" if none was found.
    """

    state: PresentState
    growth: Growth | None
    earlier: Mapping[str, Grown]
    topics: Mapping[str, Grown]
    taken: Sequence[str]
    inputs: frozenset[str]
    between: frozenset[str]
    outboxes: Mapping[str, bool]
    tables: Sequence[TableFacts]
    stray: str
    now_ms: int
    took_s: float
    has_more: bool = False
    misplaced: str = ""


@dataclass(frozen=True, slots=True)
class RescalePlan:
    """What a rescale does next.

    Attributes:
        stage: the one that it reaches.
        before, count: number of partitions.
        topics: those that grow.
        refusals: reasons against it, each with advice.
        rows: how many rows move at most.
        expected_s: about how long that takes.
        forms: by table, how to get the key of a record from that of its row.
        way: as in ``RescaleWish``.
    """

    app_id: str
    stage: Stage
    before: int
    count: int
    topics: Mapping[str, Grown]
    tables: Sequence[str]
    refusals: Sequence[str]
    rows: int
    expected_s: float
    forms: Mapping[str, str]
    way: Way = Way.FORTH


def grown_together(
    wish: RescaleWish,
    last: Growth | None,
    counts: Mapping[str, int],
    found: Mapping[str, TopicDescription],
) -> dict[str, Grown]:
    """Return the topics that have to grow together."""
    if wish.way is Way.BACK and (last is None or last.stage in (Stage.SETTLING, Stage.DONE)):
        raise ConfigError(
            "No state has been moved, so there is nothing to undo. Nothing was changed. Any "
            "partitions that were added remain, because Kafka cannot remove partitions."
        )
    if last is not None and last.stage is not Stage.DONE:
        at = last.topics.get(wish.topic)
        if at is None or at.count != wish.count:
            name, begun = next(iter(last.topics.items()))
            raise ConfigError(
                f"A rescale to {begun.count} partitions is in progress. Nothing was changed. "
                f"Finish it first: onceflow rescale MODULE:APP {name}={begun.count} --execute"
            )
        if last.stage is Stage.RETURNING and wish.way is Way.FORTH:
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
    before = counts.get(wish.topic)
    if before is None:
        raise ConfigError(
            f"The application does not read {wish.topic}. Nothing was changed. Its input and "
            f"internal topics are: {', '.join(sorted(counts)) or 'none yet'}."
        )
    names = sorted(name for name, count in counts.items() if count == before)
    for name in [wish.topic, *names]:
        check_factor(name, before, wish.count, found[name].partition_count)
    earlier = {} if last is None else last.settled
    firsts = {name: at.first for name, at in earlier.items()}
    return {
        name: Grown(found[name].topic_id, before, wish.count, firsts.get(name, before))
        for name in names
    }


def plan_rescale(app_id: str, wish: RescaleWish, facts: RescaleFacts) -> RescalePlan:
    """Return what a rescale does next, and what speaks against it."""
    if wish.way is Way.BACK and facts.growth is not None:
        return _plan_return(app_id, wish, facts, facts.growth)
    before, count = next((each.before, each.count) for each in facts.topics.values())
    growth = facts.growth
    is_moving = growth is not None and growth.stage is not Stage.SETTLING
    # Rows do not move yet in the first of two runs. Workers come back, and end what is open.
    open_ends = [*obstacles(app_id, replace(facts.state, members=()))]
    if not is_moving:
        open_ends += [*_held(facts), *_unsettled(wish, facts)]
    is_flowing = growth is None and wish.producers is Producers.GO_ON
    is_waiting = is_flowing or (facts.has_more and bool(open_ends))
    forms = {
        each.table: each.placing.forms[0]
        for each in facts.tables
        if each.placing is not None and each.placing.forms
    }
    rows = sum(each.placing.rows for each in facts.tables if each.placing is not None)
    refusals = [*obstacles(app_id, PresentState({}, {}, facts.state.members))]
    if not is_moving:
        refusals += [*_never_begun(facts), *_of_tables(wish, facts, is_flowing=is_flowing)]
    if facts.taken:
        refusals.append(
            f"the application already reads {', '.join(facts.taken)} with {count} partitions, so "
            "two separate sets of tasks would be merged. Choose another partition count"
        )
    if not is_waiting:
        refusals += open_ends
    if facts.misplaced:  # this is also why rows and unread records seem to lie elsewhere
        refusals = [
            (
                f"the record with key {facts.misplaced} is not in the partition that murmur2 "
                "selects, so a rescale would separate keys from their state. A producer either "
                "chooses partitions itself or uses another partitioner, as clients based on "
                "librdkafka (Python, Go, C#, Node) do by default (crc32). A rescale is not "
                f"possible. Instead, {ANEW}"
            )
        ]
    return RescalePlan(
        app_id,
        Stage.SETTLING if is_waiting else Stage.DONE,
        before,
        count,
        facts.topics,
        [each.table for each in facts.tables],
        refusals,
        rows - rows * before // count,
        0.0 if is_waiting else round(facts.took_s * _TIMES_READ, 1),
        forms if growth is None or not is_moving else growth.forms,
    )


_TIMES_READ = 4
"""Moving rows takes about so many times as long as reading them."""


def _never_begun(facts: RescaleFacts) -> Iterator[str]:
    """Yield a reason if no worker ever had a partition."""
    for partition, at in _last_owners(facts):
        if at is None or at.offset is None:
            yield (
                f"{partition.topic}[{partition.number}] has no committed offset: start the "
                "workers, and stop them once they are running. If the application has never run, "
                "it needs no rescale: create its topics with the desired partition count"
            )
            return


def _held(facts: RescaleFacts) -> Iterator[str]:
    """Yield a reason if a worker did not hand its partitions over."""
    held: list[str] = []
    for partition, at in _last_owners(facts):
        if at is None or at.offset is None:
            continue
        try:
            marker = parse(unguarded(at.metadata))
        except DataAtRisk as error:
            yield str(error)
            return
        if marker is None or marker.released is not Handover.RELEASED:
            held.append(f"{partition.topic}[{partition.number}]")
    if held:
        yield (
            f"the last owner did not release {', '.join(held[:5])}, because it was killed or "
            "stopped before its sinks had all rows: start the workers, and stop them gracefully"
        )


def _last_owners(facts: RescaleFacts) -> Iterator[tuple[Partition, Committed | None]]:
    """Yield what is committed of the partitions that the application reads so far."""
    for name in sorted(facts.inputs | facts.between):
        for number in range(facts.topics[name].before):
            partition = Partition(name, number)
            yield partition, facts.state.committed.get(partition)


def _of_tables(wish: RescaleWish, facts: RescaleFacts, *, is_flowing: bool) -> Iterator[str]:
    for table in facts.tables:
        name, placing = table.table, table.placing
        if table.cannot:
            yield f"{name} {table.cannot}"
        elif placing is not None and not placing.forms:
            number, key = next(iter(placing.elsewhere.values()))
            yield (
                f"{name} has an entry in partition {number} whose key "
                f"({key.decode(errors='backslashreplace')}) maps to another partition, so its keys "
                f"differ from the record keys. Pass --record-key {name}=module:function with a "
                "function that returns the record key for a table key, or rename the table so that "
                "it starts empty"
            )
        elif placing is not None and not placing.is_certain and name not in wish.record_keys:
            yield (
                f"{name} has too few entries to verify that its keys are the record keys and that "
                "producers partition with murmur2 (librdkafka: partitioner=murmur2_random). If "
                f"both are true, pass --record-key {name}=same. If the table has other keys, pass "
                f"--record-key {name}=module:function"
            )
    if is_flowing:
        yield from _needs_stop(facts)


def _needs_stop(facts: RescaleFacts) -> Iterator[str]:
    reasons = [f"{each.table} {each.needs_stop}" for each in facts.tables if each.needs_stop]
    if reasons:
        yield (
            f"{', and '.join(reasons)}: stop the producers, wait until the workers have no lag, "
            "and pass --producers-stopped"
        )


def _unsettled(wish: RescaleWish, facts: RescaleFacts) -> Iterator[str]:
    """Yield why rows cannot move yet."""
    growth = facts.growth
    if growth is not None:
        left_s = growth.since_ms / 1000 + wish.settle_s - facts.now_ms / 1000
        if left_s > 0 and wish.producers is Producers.GO_ON:
            yield (
                f"producers may use the old partition count for another {left_s:.0f} s: let the "
                "workers run until then. If all producers were restarted after the partitions were "
                "added, pass --producers-stopped"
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


def _plan_return(
    app_id: str, wish: RescaleWish, facts: RescaleFacts, growth: Growth
) -> RescalePlan:
    """Return how rows go back into the partitions that they left, and what speaks against it."""
    before, count = next((each.before, each.count) for each in growth.topics.values())
    refusals = [*obstacles(app_id, facts.state)]
    markers = [
        parse(unguarded(at.metadata))
        for partition, at in facts.state.committed.items()
        if partition.topic in growth.topics
    ]
    owners = {each.incarnation for each in markers if each is not None}
    if not is_interrupted(facts.state.committed) and not owners <= {*growth.owners}:
        refusals.append(
            "a worker has started since the state was moved, and its work cannot be undone. "
            f"Continue with {count} partitions"
        )
    if wish.producers is Producers.GO_ON:
        refusals += _needs_stop(facts)
    known = {each.topic for each in facts.tables} | facts.between
    strange = sorted({each.topic for each in growth.copied} - known)
    if strange:
        refusals.append(
            f"this version of the code has no table for {', '.join(strange)}, whose entries were "
            "moved: run the command with the code that was used for the rescale"
        )
    return RescalePlan(
        app_id,
        Stage.SETTLING,
        before,
        count,
        growth.topics,
        [each.table for each in facts.tables],
        refusals,
        0,
        0.0,
        {},
        Way.BACK,
    )


def refuse_rescale(plan: RescalePlan) -> None:
    """Stop if there is a reason against the rescale."""
    if plan.refusals:
        wanted = f"be rescaled to {plan.count} partitions"
        if plan.way is Way.BACK:
            wanted = f"return to a partition count of {plan.before}"
        is_possible = not any(ANEW in each for each in plan.refusals)
        retry = " Fix this, and run the command again." if is_possible else ""
        raise DataAtRisk(
            f"{plan.app_id} cannot {wanted}: {'; '.join(plan.refusals)}. Nothing was "
            f"changed.{retry} See app/docs/rescaling.md."
        )


def is_interrupted(committed: Mapping[Partition, Committed]) -> bool:
    """Return whether these offsets have the guard of a rescale that moves rows, or was killed."""
    return any(each.metadata.startswith(RESCALE_GUARD) for each in committed.values())
