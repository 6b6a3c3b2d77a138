"""What this worker may read and send, while one version of the application succeeds another.

`decisions.upgrade.cutover` has the rules. Both versions note in their topics of positions which
role they have, and their workers how far they are. `runtime.upgrade_watcher` reads that.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Callable, Collection, Iterable, Mapping
from typing import TYPE_CHECKING, Any, NamedTuple, cast

import orjson

from onceflow.decisions.commit.marker import KeptPosition
from onceflow.decisions.event_time.watermarks import latest_known
from onceflow.decisions.upgrade.cutover import ALONE, SILENT, STANDING, Closed, Role, Stage, Windows
from onceflow.decisions.upgrade.manifest import ActivePosition, Manifest, StandbyPlan
from onceflow.engine.clients.upgrade_lineage import Lineage
from onceflow.ids import LEADER_SUFFIX, Partition
from onceflow.kafka.idempotent_producer import Delivery

if TYPE_CHECKING:
    from onceflow.kafka.producer import TransactionalProducer
    from onceflow.kafka.records import Run

_ROLE = Partition("role ", 0)
_BEGUN = Partition("after ", 0)
_REPORT = "report "
"""Names of notes in the topic of positions, see `positions`."""


class Report(NamedTuple):
    """How far a worker is.

    Fields:
        incarnation: of the worker.
        number: of the role that it goes by.
        is_done: whether it has done what that role asks for.
        between: the topics of its application through which only itself sends records.
        closed: what it has closed, by table.
    """

    incarnation: str
    number: int
    is_done: bool
    between: tuple[str, ...] = ()
    closed: Mapping[str, Closed] = {}


class Begun(NamedTuple):
    """What an application says of itself with each claim.

    Fields:
        after: the application whose next version it has begun as; "" if it has not.
        sends: the topics to which its code sends.
        renamed: its tables and agents that have another name there, with that name.
    """

    after: str = ""
    sends: frozenset[str] = frozenset()
    renamed: Mapping[str, str] = {}


def role_note(role: Role) -> tuple[Partition, KeptPosition]:
    """Return the note that gives an application a role."""
    return _ROLE, KeptPosition(role.other, role.number, role.stage, is_last=False)


def begun_note(begun: Begun) -> tuple[Partition, KeptPosition]:
    """Return the note with what an application says of itself.

    Each claim repeats it, so it never stands for a role that somebody may have changed.
    """
    text = orjson.dumps([sorted(begun.sends), begun.renamed]).decode()
    return _BEGUN, KeptPosition(begun.after, 0, text, is_last=False)


def begun_in(kept: Mapping[Partition, KeptPosition]) -> Begun:
    """Return what an application has said of itself."""
    if _BEGUN not in kept:
        return Begun()
    sends, renamed = orjson.loads(kept[_BEGUN].metadata or "[[],{}]")
    return Begun(kept[_BEGUN].topic_id, frozenset(sends), renamed)


def names_of(other: Begun, app_id: str, own: Begun) -> dict[str, str]:
    """Return the names that tables and agents of another version have here, if they differ.

    Args:
        other: that version.
        app_id: of this one.
        own: this one.
    """
    if other.after == app_id:
        return dict(other.renamed)
    return {former: name for name, former in own.renamed.items()}


def role_in(kept: Mapping[Partition, KeptPosition]) -> Role:
    """Return the role that an application has by its notes."""
    at, after = kept.get(_ROLE), begun_in(kept).after
    if at is not None:
        return Role(Stage(at.metadata), at.topic_id, at.offset)
    return Role(Stage.FOLLOWS, after) if after else ALONE


def report_note(name: str, report: Report) -> tuple[Partition, KeptPosition]:
    """Return the note with the report of a worker, which replaces its earlier ones."""
    closed = {
        table: [[*each.windows], each.partitions, [*each.clocks_ms.items()]]
        for table, each in report.closed.items()
    }
    text = orjson.dumps([report.is_done, report.between, closed]).decode()
    note = KeptPosition(report.incarnation, report.number, text, is_last=False)
    return Partition(_REPORT + name, 0), note


def reports_in(kept: Mapping[Partition, KeptPosition]) -> dict[str, Report]:
    """Return the last report of each worker, by incarnation."""
    found: dict[str, Report] = {}
    for partition, at in kept.items():
        if partition.topic.startswith(_REPORT):
            is_done, between, tables = orjson.loads(at.metadata)
            closed = {
                name: Closed(Windows(*windows), count, dict(clocks_ms))
                for name, (windows, count, clocks_ms) in tables.items()
            }
            found[at.topic_id] = Report(at.topic_id, at.offset, is_done, tuple(between), closed)
    return found


def closed_in(reports: Iterable[Report], names: Mapping[str, str]) -> dict[str, Closed]:
    """Return what an application has closed, by table; ``names`` has those to show instead."""
    together: dict[str, Closed] = {}
    for own_name, closed in [each for report in reports for each in report.closed.items()]:
        name = names.get(own_name, own_name)
        known = together.get(name)
        together[name] = (
            closed if known is None or known[:2] != closed[:2] else known.with_others(closed)
        )
    return together


class Succession:
    """The role of this worker's application.

    Fields:
        heard: the role that the application has now.
        role: the role by which the open epoch goes.
        is_sure: whether the role was looked up since this worker claimed its partitions. Somebody
            may have changed it just before that, and counts on it.
        is_delivered: whether sinks have all rows of committed epochs; known only while draining.
        begun: what this application says of itself. If it has begun as the next version of another
            one, its topics between agents have its id in their names.
        gives_back: whether agents have to give back the input that waits for them, because the
            other version takes over. It may be a lot, and nobody speaks until it is processed.
        reported: the number of the role and the ``is_done`` of this worker's last report.
        ready_limits: the end offsets of its internal topics before the role was last seen to be
            READY. Later records may come from a worker that is already active, and need output.
        limits: per partition the offset up to which agents may read in shadow mode. Partitions
            that the other version does not read have none.
        closed: what the other version has closed, by table; None before it has said so.
        names: of tables and agents that the other version calls otherwise, by their names there.
        between: the topics that this application reads and sends to, and the other version does
            not read. It has to read them to their end before it may rest.
        own: those of these to which the other version does not send either. So their records have
            to come from this one, also while it is silent.
        ancestors: as in the `Manifest`.
        allows_calls: whether the upgrade permits external calls in shadow mode although this
            version's own setting does not: the new version permits them, or the rollback does.
        manifest: what this version publishes with its next claim.
        plan: what this version does while it is not active.
        frozen: the tables that the open epoch must not change, except by copying.
        active_positions: how far the active version is in the partitions that both read, and the
            log start of the other partitions that the plan passes over.
        outputs_while_draining: counts the commits that make a check of ``is_delivered`` obsolete.
        waiting_for: what kept this worker's last report from being done.
        on_adopted: functions that are called when ``role`` has changed.
        lineage: the versions that were active before, whose dead letters concern this one.
        left_out: records that agents of the other version have given up, with these agents. They
            are left out here as well, until they are sent back.
    """

    def __init__(self, repartition_topics: Collection[str]) -> None:
        self.heard = self.role = ALONE
        self.is_sure = self.is_delivered = True
        self.reported: tuple[int, bool] = (0, False)
        self.begun = Begun()
        self.limits: Mapping[Partition, int] = {}
        self.ready_limits: Mapping[Partition, int] = {}
        self.closed: Mapping[str, Closed] | None = None
        self.names: Mapping[str, str] = {}
        self.between = self.own = frozenset[str]()
        self.gives_back = False
        self.ancestors: tuple[str, ...] = ()
        self.allows_calls = False
        self.manifest = Manifest()
        self.frozen = frozenset[str]()
        self._plan = StandbyPlan()
        self.active_positions: Mapping[Partition, ActivePosition] = {}
        self.waiting_for: list[str] = []
        self.outputs_while_draining = 0
        self.on_adopted: list[Callable[[], None]] = []
        self.lineage = Lineage()
        self.left_out: dict[Partition, dict[int, set[str]]] = {}
        self._repartition_topics = repartition_topics

    @property
    def plan(self) -> StandbyPlan:
        return self._plan

    @plan.setter
    def plan(self, plan: StandbyPlan) -> None:
        self._plan = plan
        self._freeze()

    def _freeze(self) -> None:
        tables = self._plan.tables if self.is_silent else {}
        self.frozen = frozenset(name for name, table in tables.items() if not table.is_computed)

    @property
    def is_silent(self) -> bool:
        """Whether what the application sends to others is dropped."""
        return self.role.stage in SILENT

    @property
    def predecessors(self) -> tuple[str, ...]:
        """The addresses of the replayed records that this version processes, besides its id."""
        # Release c43723ae records no lineage, only the version that it began after.
        former = *self.lineage.former, self.begun.after
        return (*former, self.role.other, self.lineage.repair_id) if self.is_silent else former

    @property
    def stands_still(self) -> bool:
        """Whether event time stands still."""
        return self.role.stage in STANDING

    @property
    def is_changing(self) -> bool:
        """Whether the other version waits for this one."""
        return self.role.stage in {Stage.FINISHES, Stage.READY} or self.heard is not self.role

    def adopt(self) -> None:
        """Go by the role that the application has now; only between two epochs."""
        finishes = self.heard.stage is Stage.FINISHES
        self.gives_back = finishes and (self.gives_back or self.role.stage is not Stage.FINISHES)
        self.is_delivered &= not self.gives_back
        if self.role is not self.heard:
            self.role = self.heard
            self._freeze()
            for notify in self.on_adopted:
                notify()

    def is_report_due(self, *, is_done: bool) -> bool:
        """Return whether an epoch has to be committed for the sake of the role."""
        return self.heard is not self.role or (
            bool(self.role.other) and self.reported != (self.role.number, is_done)
        )

    def forget_report(self) -> None:
        """Make the next report due, because the last one has the name of a former incarnation."""
        self.reported = (0, False)

    def is_fetched(self, topic: str) -> bool:
        """Return whether the role of the open epoch reads a topic at all."""
        stage = self.role.stage
        if stage is Stage.SPEAKS or topic.endswith(LEADER_SUFFIX):
            return True
        if stage is Stage.FOLLOWS:
            return topic not in self._plan.skipped and topic not in self._plan.deferred
        return stage is not Stage.RESTS and self._is_between(topic)

    def readable(self, run: Run) -> int:
        """Return how many records of a run may be processed now."""
        if self.heard is not self.role or not self.is_sure or not self.is_fetched(run.topic):
            return 0
        limit = self._limit(run.partition)
        return len(run) if limit is None else bisect_left(run.offsets, limit)

    def may_go_on(self, partition: Partition, position: int) -> bool:
        """Return whether a record at this position may be processed now."""
        limit = self._limit(partition)
        return self.is_fetched(partition.topic) and (limit is None or position < limit)

    def _limit(self, partition: Partition) -> int | None:
        if self.role.stage is Stage.READY:
            return self.ready_limits.get(partition, 0)
        return self.limits.get(partition) if self.role.stage is Stage.FOLLOWS else None

    def is_own(self, topic: str) -> bool:
        """Return whether a topic has only records of this application, by what is known now."""
        return topic in self._repartition_topics or topic in self.own

    def _is_between(self, topic: str) -> bool:
        return topic in self._repartition_topics or topic in self.between

    def bounded_ms(
        self, table: str, place: tuple[int, int], windows: Windows, clock_ms: int | None
    ) -> int | None:
        """Return how far a partition of a table may be, if its records have come to a clock.

        Args:
            table: its name.
            place: number of the partition, and how many the table has.
            windows: of the table.
            clock_ms: None if it is not known.
        """
        stage = self.role.stage
        if stage not in SILENT:
            return clock_ms
        if stage is Stage.RESTS or self.closed is None or table in self.frozen:
            return None
        if table not in self.closed:
            return clock_ms
        bound_ms = self.closed[table].bound_ms(*place, windows)
        if stage is Stage.READY:  # no record comes that would still be in time
            return latest_known(bound_ms)
        return None if clock_ms is None or bound_ms is None else min(clock_ms, bound_ms)


class Muted:
    """A transactional producer that drops what goes to others than the application itself.

    Which topics are its own may be learnt after its transaction has begun.
    """

    def __init__(
        self, producer: TransactionalProducer, own: Collection[str], succession: Succession
    ) -> None:
        self.behind = producer
        self._own = own
        self._succession = succession

    def __getattr__(self, name: str) -> Any:
        return getattr(self.behind, name)

    def produce(self, topic: str, *arguments: Any, **options: Any) -> None:
        """Add a record to the transaction, or drop it."""
        if topic in self._own or self._succession.is_own(topic):
            self.behind.produce(topic, *arguments, **options)

    def produce_many(
        self, topic: str, partition: int | None, keys: Any, values: Any, *rest: Any
    ) -> int:
        """Add records to the transaction, or drop them; return how many were taken."""
        if topic in self._own or self._succession.is_own(topic):
            return self.behind.produce_many(topic, partition, keys, values, *rest)
        return len(values)


class MutedPlain:
    """The producer of sends outside of transactions, for what a silent application drops."""

    queued = 0

    async def send(self, topic: str, *_: Any) -> Delivery:
        """Drop a record."""
        return Delivery(topic, -1, -1, 0)


def muted(
    producer: TransactionalProducer, own: Collection[str], succession: Succession
) -> TransactionalProducer:
    """Return the producer for a silent epoch."""
    return cast("TransactionalProducer", Muted(producer, own, succession))


def plainly(producer: object) -> object:
    """Return the producer behind what `muted` has returned, or the producer itself."""
    return producer.behind if isinstance(producer, Muted) else producer
