"""Decides how long records wait for the tables that their agents read: ``after=[prices]``.

The records wait in the queues of `Intake`, and `decisions.table_waits` decides when they go on. If
the agent waited instead, its epoch would stay open, and could not get the changes that it needs.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import TYPE_CHECKING, NamedTuple

from onceflow.decisions.event_time.watermarks import latest_of
from onceflow.decisions.table_waits import Followed, check_waits, going
from onceflow.engine.clients.components import components_of
from onceflow.engine.clients.context import Context, wall_ms
from onceflow.engine.execution.input_partition import Arrival, Inputs
from onceflow.environment import env
from onceflow.errors import TopologyError
from onceflow.ids import Partition
from onceflow.kafka.records import Run
from onceflow.observe import catalogue
from onceflow.observe.log_events import LogEvent
from onceflow.observe.logs import EventLogger

if TYPE_CHECKING:
    from faust.types import AppT

    from onceflow.engine.execution.gate import Cursor
    from onceflow.engine.execution.read_progress import ReadProgress

log = EventLogger(__name__)


def _process_ms() -> int:
    return int(env.monotonic() * 1000)


class Wait(NamedTuple):
    """The tables that the records of a topic wait for.

    Fields:
        followers: per topic of changes the agents that write these into tables.
        wait_ms: how long a record waits at most; may be infinite.
    """

    followers: Mapping[str, frozenset[str]]
    wait_ms: float


class TableWaits:
    """The tables that records of this worker wait for, and how far these tables have read.

    Fields:
        waits: the tables that records wait for, by the records' topic.
        process_ms: a clock that never goes back.
    """

    def __init__(
        self,
        context: Context,
        progress: ReadProgress,
        cursors: Callable[[Partition], list[Cursor]],
        changed: Callable[[], None],
    ) -> None:
        """``cursors`` returns those of a partition; ``changed`` is called when a table read on."""
        self.waits: dict[str, Wait] = {}
        self.process_ms: Callable[[], int] = _process_ms
        self._context = context
        self._progress = progress
        self._cursors = cursors
        self._changed = changed
        self._inputs: Inputs = progress.inputs
        self._given_up: set[str] = set()

    def declare(self, topic: str, followers: Mapping[str, frozenset[str]], wait_ms: float) -> None:
        """Let the records of a topic wait, for all tables of all its agents."""
        known = self.waits.get(topic)
        if known is not None:
            names = {*known.followers, *followers}
            none = frozenset[str]()
            followers = {
                each: known.followers.get(each, none) | followers.get(each, none) for each in names
            }
            wait_ms = max(wait_ms, known.wait_ms)
        self.waits[topic] = Wait(followers, wait_ms)
        check_waits({name: each.followers.keys() for name, each in self.waits.items()})

    def check_counts(self, partition_counts: Mapping[str, int]) -> None:
        """Check that records and the changes that they wait for are in the same tasks."""
        for topic, wait in self.waits.items():
            for other in wait.followers.keys() & partition_counts.keys():
                here, there = partition_counts.get(topic), partition_counts[other]
                if here is not None and here != there:
                    raise TopologyError(
                        f"{topic} is joined with a table materialized from {other}, but the topics "
                        f"are not co-partitioned (partition counts {here} and {there}), so a key's "
                        "entry could be on another worker. No records were processed. Repartition "
                        "the records first with group_by(..., topic=...), through a topic whose "
                        f"partition count is {there}. See app/docs/joins.md."
                    )

    def arrival(self) -> Arrival:
        """Return the present moment, for records that arrive now."""
        return Arrival(self.process_ms(), env.monotonic())

    def followed(self, partition: Partition, times_ms: Sequence[int]) -> None:
        """Record that changes with these times are in their table."""
        bound_ms = wall_ms() + self._context.settings.clock_ahead_ms
        latest_ms = latest_of(times_ms, bound_ms).latest_ms
        if latest_ms is not None:
            at = self._inputs[partition]
            known_ms = at.followed_ms
            at.followed_ms = latest_ms if known_ms is None else max(latest_ms, known_ms)
        self._changed()

    def awaited(self, partition: Partition) -> list[Partition]:
        """Return the partitions whose changes the records of a partition wait for."""
        topics = self.waits[partition.topic].followers
        return [Partition(topic, partition.number) for topic in topics]

    def aborted(self) -> None:
        """Forget how far the tables have read: they lost the changes of the aborted attempt."""
        for at in self._inputs.values():
            at.followed_ms = None

    def ready(self, run: Run, arrival: Arrival) -> int:
        """Return how many records of a run need not wait for a table any more."""
        wait = self.waits.get(run.topic)
        if wait is None:
            return len(run)
        followed = [
            self._of(Partition(topic, run.number), agent, arrival.monotonic_s)
            for topic, agents in wait.followers.items()
            if self._context.succession.is_fetched(topic)  # else a standby copies the table
            for agent in agents
        ]
        count = going(run.event_times, followed, has_waited=False)
        if count == len(run) or self.process_ms() - arrival.process_ms < wait.wait_ms:
            return count
        late = going(run.event_times, followed, has_waited=True) - count
        if late and wait.wait_ms:
            self._gave_up(run.topic, wait, late)
        return count + late

    def _gave_up(self, topic: str, wait: Wait, records: int) -> None:
        """Count records that no longer wait for their table; log the first ones of a topic."""
        self._context.metrics.update(catalogue.WAITS_GIVEN_UP, records, topic)
        if topic in self._given_up:
            return
        self._given_up.add(topic)
        log.warning(
            LogEvent.TABLE_WAIT_OVER,
            topic=topic,
            waited_for=sorted(wait.followers),
            waited_s=wait.wait_ms / 1000,
            meaning="the wait timed out, so records are processed although the tables in after= "
            "may lack updates up to the records' event time",
            action="find out what delays the tables' source topics, or increase wait=; "
            "onceflow_waits_given_up_total counts the affected records",
        )

    def _of(self, partition: Partition, agent: str, since_s: float) -> Followed:
        position = next(
            (c.position(partition) for c in self._cursors(partition) if c.owner == agent), None
        )
        if position is None:
            return Followed(has_all=False, has_start=False, latest_ms=None)
        at = self._inputs[partition]
        if at.first_end is None:
            at.first_end = at.end_offset
        # The client may have passed control records, or records of an open transaction.
        has_passed = at.lag is not None and at.lag[0] == 0 and at.reached <= position
        return Followed(
            has_all=self._progress.has_all_since(at, position, since_s),
            has_start=has_passed or (at.first_end is not None and position >= at.first_end),
            latest_ms=at.followed_ms,
        )


def table_waits_of(app: AppT) -> TableWaits:
    """Return the waiting records of an app whose broker is ``onceflow://``."""
    return components_of(app)[TableWaits]
