"""Creates the topics that the application writes to, before the first record goes there.

A record for a missing topic blocks its whole transaction, and brokers that create topics by
themselves choose the partition count. So every topic that the app names is created when the worker
starts, and a name first seen in a send at that send, with a log line. With
``topic_allow_declare=False`` none is created: a missing topic is then an error that names it.

The names and settings of an application's own topics are here as well. Changelogs have the names
that Faust gives them.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Collection, Iterable, Mapping
from functools import partial
from itertools import chain
from typing import TYPE_CHECKING, Any, NamedTuple, TypeVar
from weakref import WeakKeyDictionary

from onceflow.decisions.commit.copartition import (
    check_joins,
    check_tables,
    count_for_table,
    counts_for_tables,
)
from onceflow.errors import ConfigError, NameRefused, SerializationError, TopologyError, Unreachable
from onceflow.kafka.blocking_requests import is_made_on_demand
from onceflow.limits import TIMESTAMP_AHEAD_MAX_MS
from onceflow.observe.log_events import LogEvent
from onceflow.observe.logs import EventLogger

if TYPE_CHECKING:
    from faust.types import AppT

    from onceflow.engine.clients.kafka_clients import Clients
    from onceflow.kafka.admin import TopicDescription

log = EventLogger(__name__)

T = TypeVar("T")

REPARTITION_SUFFIX = "-repartition"
PAIRS_SUFFIX = "-pairs"
ROWS_SUFFIX = "-rows"
_KEPT = {"cleanup.policy": "delete", "retention.ms": "-1", "retention.bytes": "-1"}
"""Set because brokers may have other defaults, which delete records that are still needed."""

_ANY_MS = str(2**63 - 1)
REPARTITION_CONFIG = {
    **_KEPT,
    "message.timestamp.type": "CreateTime",
    "message.timestamp.before.max.ms": _ANY_MS,
    "message.timestamp.after.max.ms": _ANY_MS,
}
"""Repartition topics carry event time; records are deleted by offset once they are processed."""

OUTBOX_CONFIG = _KEPT
"""Only the applier deletes records, after it has applied them."""

_AFTER_MAX = "message.timestamp.after.max.ms"
_BEFORE_MAX = "message.timestamp.before.max.ms"
_NO_BOUND = 2**63 - 1
_DISPENSABLE = frozenset({"message.timestamp.type", _BEFORE_MAX, _AFTER_MAX, "segment.ms"})
"""Settings of the engine's own topics that some services refuse. Without them changelogs have the
workers' times, repartition topics refuse records far from the clock, and positions are compacted
late."""

_CLOCK_SKEW_MS = 60_000

_TIME_TO_READ_MS = 3_600_000
"""A record that retention leaves less than this, or a tenth of the retention, counts as lost."""


class TopicPlan(NamedTuple):
    """How a missing topic is created; None stands for the app's settings.

    ``like`` names another topic with the partition count that it must have.
    """

    partitions: int | None
    replicas: int | None
    config: Mapping[str, str]
    is_internal: bool = False
    like: str = ""


_plans: WeakKeyDictionary[Any, dict[str, TopicPlan]] = WeakKeyDictionary()


def plans_of(app: AppT) -> dict[str, TopicPlan]:
    """Return the topics that an app names, which it does at import, before it has a runtime."""
    return _plans.setdefault(app, {})


def plan_partitions(app: AppT, names: Iterable[Any], like: str = "") -> None:
    """Let planned topics have any partition count, or that of another topic."""
    plans = plans_of(app)
    for name in map(str, names):
        plans[name] = plans[name]._replace(partitions=None, like=like)


DEAD_LETTERS = TopicPlan(1, None, _KEPT)


def outbox_topic(app_id: str, sink: str) -> str:
    """Return the name of the topic through which an outbox sink gets its rows."""
    return f"{app_id}-{sink}-outbox"


def loses_rows(config: Mapping[str, str]) -> bool:
    """Return whether a topic deletes records by age or size that compaction would keep."""
    return "delete" in config.get("cleanup.policy", "") and cuts_off(config)


def cuts_off(config: Mapping[str, str]) -> bool:
    """Return whether a topic with the policy "delete" loses records by age or size."""
    return any(config.get(name, "-1") != "-1" for name in ("retention.ms", "retention.bytes"))


def retention_ms_of(config: Mapping[str, str]) -> int:
    """Return the age of a given timestamp at which a topic deletes the record; huge for never."""
    if config.get("message.timestamp.type") == "LogAppendTime":
        return _NO_BOUND
    retention_ms = int(config.get("retention.ms", "-1"))
    deletes = retention_ms >= 0 and "delete" in config.get("cleanup.policy", "delete")
    return retention_ms if deletes else _NO_BOUND


def oldest_ms_of(config: Mapping[str, str]) -> int | None:
    """Return the age of timestamps beyond which a topic may refuse a record or lose it unread."""
    behind_ms, retention_ms = int(config.get(_BEFORE_MAX, _NO_BOUND)), retention_ms_of(config)
    is_appended = config.get("message.timestamp.type") == "LogAppendTime"
    if is_appended or min(behind_ms, retention_ms) >= _NO_BOUND:
        return None
    return min(
        max(behind_ms - _CLOCK_SKEW_MS, behind_ms // 2),
        retention_ms - min(_TIME_TO_READ_MS, retention_ms // 10),
    )


class Declarations:
    """Which topics exist, and which records they accept.

    Methods that ask Kafka raise Unreachable if it does not answer, except `reread_bounds`.

    Fields:
        replication_factor: returns that of a new topic from the declared one.
        existing: topics known to exist; checked by every send.
        refused: why missing topics could not be created. The next send raises it, once: the first
            send may have gone into a transaction that can never commit.
        impossible: why topics that the app names cannot exist.
        compacted: topics that refuse records without a key.
        ahead_max_ms: how far ahead of the clock a topic's timestamps may be.
        behind_max_ms: how far behind it, for the topics that have such a bound.
        retention_ms: of the topics that delete by the age of the records' own timestamps.
        oldest_ms: `oldest_ms_of` the topics that have such an age.
        kept_ms: half of the age at which a topic deletes or refuses records; younger ones are
            certainly read in time. It is 0 where the broker sets the timestamps.
    """

    def __init__(
        self, app: AppT, clients: Clients, replication_factor: Callable[[int | None], int]
    ) -> None:
        self.replication_factor = replication_factor
        self.partition_counts: dict[str, int] = {}
        self._app = app
        self._clients = clients
        self.existing: set[str] = set()
        self.refused: dict[str, ConfigError] = {}
        self.impossible: dict[str, NameRefused] = {}
        self.compacted: set[str] = set()
        self.ahead_max_ms: dict[str, int] = {}
        self.behind_max_ms: dict[str, int] = {}
        self.retention_ms: dict[str, int] = {}
        self.oldest_ms: dict[str, int] = {}
        self.kept_ms: dict[str, int] = {}
        self._under_way: dict[tuple[str, asyncio.AbstractEventLoop], asyncio.Task[None]] = {}
        self._declared: set[str] = set()
        self.inherited_counts: Mapping[str, int] = {}
        """Partition counts of the previous version's internal topics, by the names here."""
        self._needed: dict[str, int] = {}
        """Partition counts that tables need of topics for which the app names none."""

    @property
    def plans(self) -> dict[str, TopicPlan]:
        """The topics that the app names."""
        return plans_of(self._app)

    async def declare_named(self) -> None:
        """Create the missing topics that the app names, before records flow; see `impossible`.

        Internal topics (changelogs, repartition topics) are left out: their owners create them.
        """
        plans = self.plans
        await self._look([name for name, plan in plans.items() if not plan.is_internal])

    async def ensure(self, name: str) -> None:
        """Return when ``name`` exists; create it on its first use. Raises as `require`."""
        if name in self.existing:
            return
        await asyncio.shield(self.ensure_soon(name))

    def ensure_soon(self, name: str) -> asyncio.Task[None]:
        """Start to create ``name`` if it is missing, for callers that cannot await."""
        # Without a worker, each thread may send on a loop of its own.
        key = name, asyncio.get_running_loop()
        task = self._under_way.get(key)
        if task is None:
            task = self._under_way[key] = asyncio.ensure_future(
                self._answered(partial(self.require, [name]))
            )
            task.add_done_callback(lambda done: self._ensured(name, done))
        return task

    @property
    def is_waiting(self) -> bool:
        """Whether a topic is being looked up or created for its first use."""
        return bool(self._under_way)

    async def _answered(self, ask: Callable[[], Awaitable[T]]) -> T:
        """Make a request for the application's code, which must not see an outage as its error."""
        return await self._clients.answered(ask, self._clients.patience_s)

    def _ensured(self, name: str, task: asyncio.Task[None]) -> None:
        del self._under_way[name, task.get_loop()]
        error = None if task.cancelled() else task.exception()
        if error is not None:
            log.error(LogEvent.TOPIC_MISSING, topic=name, error=str(error))
        if isinstance(error, ConfigError):
            self.refused[name] = error

    async def require(self, names: Iterable[str]) -> None:
        """Return when all of ``names`` exist; create missing topics."""
        await self._look(names)
        missing = [name for name in names if name not in self.existing]
        for name in missing:
            if name in self.impossible:
                raise self.impossible[name]
        if missing:
            raise TopologyError(
                f"Topic {', '.join(missing)} does not exist and was not created, because "
                "topic_allow_declare is off. Nothing was read from it or sent to it. Create the "
                "topic, or fix its name."
            )

    async def require_partition(self, name: str, number: int) -> None:
        """Return if a topic has a partition; -1 is any in Kafka's clients.

        Raises:
            SerializationError: it has no such partition; the code that chose the number is to
                blame.
        """
        if -1 <= number < self.partition_counts.get(name, 0):
            return
        # It may have got more partitions since.
        describe = partial(self._clients.admin.topics, [name])
        for found, description in (await self._answered(describe)).items():
            self.seen(found, description)
        if not -1 <= number < self.partition_counts.get(name, 0):
            refused = SerializationError(
                f"A record was sent to partition {number} of {name}, but the topic's partition "
                f"count is {self.partition_counts.get(name, 0)} (partitions are numbered from 0). "
                "The record was not sent. Fix the partition number, or omit it to partition by key."
            )
            refused.is_lasting = True
            raise refused

    async def require_dead_letters(self, name: str) -> None:
        """Return when the topic of dead letters exists, or can be created for the first one."""
        if name in self.existing or self._app.conf.topic_allow_declare:
            return
        if not await self._clients.admin.ask(
            f"look up the topic {name}",
            lambda client, seconds: is_made_on_demand(client, name, seconds),
        ):
            raise TopologyError(
                f"The dead-letter topic {name} does not exist and was not created, because "
                "topic_allow_declare is off. Without it, a failed record would block all commits. "
                "No records were processed. Create it with 'kafka-topics.sh --create --topic "
                f"{name} --partitions 1 --config cleanup.policy=delete --config retention.ms=-1 "
                "--config retention.bytes=-1', or use on_error='skip' or 'stop' for all agents. "
                "See app/docs/error-handling.md."
            )

    async def _look(self, names: Iterable[str]) -> None:
        """Describe topics, create missing ones if that is allowed, and read their limits."""
        wanted = [name for name in names if name not in self.existing]
        if not wanted:
            return
        found = await self._clients.admin.topics(wanted)
        for name, description in found.items():
            self.seen(name, description)
        missing = [name for name in wanted if name not in found]
        if self._app.conf.topic_allow_declare:
            made = await asyncio.gather(
                *(self._create_missing(name) for name in missing), return_exceptions=True
            )
            _check_made(dict(zip(missing, made, strict=True)))
        elif missing:
            log.warning(LogEvent.TOPIC_MISSING, topics=missing, action="create these topics")
        await self._read_bounds([name for name in wanted if name in self.existing])

    async def check_table_topics(
        self,
        tables: Iterable[Any],
        sources: Mapping[str, Collection[str]],
        global_tables: Collection[str] = (),
        joins: Collection[str] = (),
    ) -> None:
        """Check changelogs against their sources before one is created: it could not be changed."""
        changelogs: dict[str, Any] = {}
        for each in tables:
            if changelogs.setdefault(str(each.changelog_topic_name), each) is not each:
                raise ConfigError(
                    f"Two tables or aggregates are named {each.name}, and would overwrite each "
                    "other's entries. No records were processed. Rename one of them."
                )
        if not changelogs:
            return
        wanted = {*changelogs, *chain.from_iterable(sources.values())}
        known = self.partition_counts
        for name, description in (await self._clients.admin.topics(wanted)).items():
            known[name] = description.partition_count
            if name in changelogs:
                self.existing.add(name)  # The limits of the others are not read yet.
        self.follow_tables(changelogs.values(), sources)
        missing = [name for name in changelogs if name not in self.existing]
        if not self._app.conf.topic_allow_declare:
            await self.require(missing)
        counts = {
            table: {topic: known.get(topic) or self.partitions(topic) for topic in topics}
            for table, topics in sources.items()
        }
        check_joins(
            {each.name: each.partition_count for each in changelogs.values() if each.name in joins},
            counts,
        )
        checked = {
            each.name: each.partition_count
            for name, each in changelogs.items()
            if name in missing or self._is_as_found(name)
        }
        check_tables({n: c for n, c in checked.items() if n not in global_tables}, counts)

    def follow_tables(self, tables: Iterable[Any], sources: Mapping[str, Collection[str]]) -> None:
        """Choose partition counts that the app does not name, so that tables can be written.

        A new table gets the count of its topics, and a missing topic that of its tables.

        Args: as of `check_table_topics`.
        """
        plans, known = self.plans, self.partition_counts
        default = self._app.conf.topic_partitions
        counts = {
            table: {topic: known.get(topic) or plans[topic].partitions for topic in topics}
            for table, topics in sources.items()
        }
        listed = list(tables)
        self._needed = {
            str(each.changelog_topic_name): count_for_table(counts.get(each.name, {}), default)
            for each in listed
        }
        self._needed |= counts_for_tables(
            {each.name: each.partition_count for each in listed}, counts, default
        )
        self._needed |= {name: each.partition_count for each in listed for name in each.alike}

    def _is_as_found(self, name: str) -> bool:
        """Return whether a topic has partitions that neither the app nor its settings name."""
        plan = self.plans[name]
        return (
            plan.partitions is None
            and not plan.like
            and self.partitions(name) != self._app.conf.topic_partitions
        )

    async def declare_own(self, name: str) -> None:
        """Create a topic that belongs to the app, such as a changelog, or check its partitions.

        Only the first call sends requests. An agent with `group_by` declares its topic whenever it
        restarts after an abort, which is often while Kafka is unavailable.
        """
        if name not in self.existing:
            found = await self._clients.admin.topics([name])
            if name in found:
                self.seen(name, found[name])
        count, wanted = self.partition_counts.get(name), self.partitions(name)
        if count is None:
            await self._create(name)
        elif count != wanted:
            raise TopologyError(
                f"The topic {name} belongs to the application and has {count} partitions, but "
                f"{wanted} are now required, so keys would map to different partitions than "
                "before. No records were processed and nothing was changed. Configure the table, "
                f"group_by() or sink that uses the topic with {count} partitions as before, or "
                "give it a new name to start with an empty topic. See app/docs/rescaling.md."
            )
        plan = self.plans.get(name)
        is_compacted = plan is not None and "compact" in plan.config.get("cleanup.policy", "")
        if not is_compacted and name not in self._declared:
            # It may have been created by others, or without the settings that were asked for.
            await self._read_bounds([name])
        self._declared.add(name)

    def partitions(self, name: str) -> int:
        """Return how many partitions a topic must have, or gets if the app names no number.

        In the latter case an existing topic keeps its count.
        """
        plan = self.plans.get(name)
        if plan and plan.like:
            return self.partitions(plan.like)
        return int(
            (plan.partitions if plan else None)
            or self.partition_counts.get(name)
            or self.inherited_counts.get(name)
            or self._needed.get(name)
            or self._app.conf.topic_partitions
        )

    async def _create_missing(self, name: str) -> None:
        try:
            await self._create(name)
        except NameRefused as refused:
            self.impossible[name] = refused
        except TopologyError:
            # Another process has created it meanwhile, with its own number of partitions.
            found = await self._clients.admin.topics([name])
            if name not in found:
                raise
            self.seen(name, found[name])

    async def _create(self, name: str) -> None:
        """Create a topic, if necessary without dispensable settings that the brokers refuse."""
        plan, create = self.plans.get(name), self._clients.admin.create_topic
        partitions = self.partitions(name)
        replicas = self.replication_factor(plan.replicas if plan else None)
        config = plan.config if plan else {}
        adapted: dict[str, Any] = {}
        try:
            description = await create(name, partitions, replication_factor=replicas, config=config)
        except ConfigError as refused:
            # A service may impose its own number of replicas, which is at least one.
            enough = -1 if replicas == 1 else replicas
            own = plan is not None and plan.is_internal
            needed = {n: v for n, v in config.items() if not (own and n in _DISPENSABLE)}
            if (enough, needed) == (replicas, config):
                raise
            description = await create(name, partitions, replication_factor=enough, config=needed)
            adapted = {
                "left_out": sorted(config.keys() - needed.keys()),
                "replicas": description.replication_factor,
                "refused": str(refused),
            }
        log.info(LogEvent.TOPIC_CREATED, topic=name, partitions=partitions, **adapted)
        self.seen(name, description)

    def seen(self, name: str, description: TopicDescription) -> None:
        """Note that a topic exists."""
        self.existing.add(name)
        self.partition_counts[name] = description.partition_count

    async def _read_bounds(self, names: list[str]) -> None:
        if names:
            self.note_bounds(await self._clients.features.topic_configs(names))

    async def reread_bounds(self, names: Iterable[str]) -> None:
        """Read the limits of topics again, after a broker refused a record for one of them."""
        try:
            await self._read_bounds([name for name in names if name in self.existing])
        except Unreachable as error:
            log.warning(LogEvent.KAFKA_UNREACHABLE, error=str(error))

    def note_bounds(self, configs: Mapping[str, Mapping[str, str]]) -> None:
        """Note which records topics accept; brokers of other vendors omit some settings."""
        for name, config in configs.items():
            self.compacted.discard(name)
            for bounds in (self.ahead_max_ms, self.behind_max_ms, self.kept_ms):
                bounds.pop(name, None)
            for bounds in (self.retention_ms, self.oldest_ms):
                bounds.pop(name, None)
            if "compact" in config.get("cleanup.policy", ""):
                self.compacted.add(name)
            if "max.message.bytes" in config:
                self._clients.fit_batches(int(config["max.message.bytes"]))
            if config.get("message.timestamp.type") == "LogAppendTime":
                self.ahead_max_ms[name], self.kept_ms[name] = _NO_BOUND, 0
            else:
                self._note_timestamps(name, config)

    def _note_timestamps(self, name: str, config: Mapping[str, str]) -> None:
        if _AFTER_MAX in config:
            self.ahead_max_ms[name] = int(config[_AFTER_MAX])
        behind_ms, retention_ms = int(config.get(_BEFORE_MAX, _NO_BOUND)), retention_ms_of(config)
        if behind_ms < _NO_BOUND:
            # The broker's clock decides: refuse here only what the broker refuses for certain.
            self.behind_max_ms[name] = behind_ms + _CLOCK_SKEW_MS
        if retention_ms < _NO_BOUND:
            self.retention_ms[name] = retention_ms
        oldest_ms = oldest_ms_of(config)
        if oldest_ms is not None:
            self.oldest_ms[name], self.kept_ms[name] = oldest_ms, min(behind_ms, retention_ms) // 2

    def timestamp_ahead_ms(self, name: str) -> int:
        """Return how far ahead of the clock a record's timestamp may be, in milliseconds."""
        bound_ms = self.ahead_max_ms.get(name)
        if bound_ms is None:
            return TIMESTAMP_AHEAD_MAX_MS
        # The broker's clock decides; a minute covers the difference between the clocks.
        return max(bound_ms - _CLOCK_SKEW_MS, bound_ms // 2)


def _check_made(made: Mapping[str, BaseException | None]) -> None:
    """Raise why topics could not be created: ConfigErrors as a single one that names them all."""
    failed = {name: error for name, error in made.items() if error is not None}
    for error in failed.values():
        if not isinstance(error, ConfigError):
            raise error
    if failed:
        reasons = "; ".join(str(error) for error in failed.values())
        raise ConfigError(
            f"Topic {', '.join(failed)} does not exist and could not be created. No records were "
            "processed. Ask a Kafka administrator to create it: 'onceflow topology MODULE:APP -o "
            f"commands' prints the commands. {reasons}"
        ) from next(iter(failed.values()))
