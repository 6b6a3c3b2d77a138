"""Creates the topics that the application writes to, before the first record is sent.

A record for a missing topic blocks its whole transaction, and brokers that auto-create topics
choose the partition count themselves. So every declared topic is created at worker startup, and an
undeclared topic is created, and logged, on its first send. With ``topic_allow_declare=False`` no
topic is created, and a missing topic raises an error that names it.

This module also defines the names and settings of internal topics. Changelogs keep Faust's names.
"""

from __future__ import annotations

import asyncio
import shlex
from collections.abc import Awaitable, Callable, Collection, Iterable, Mapping
from functools import cached_property, partial
from itertools import chain
from typing import TYPE_CHECKING, Any, NamedTuple
from weakref import WeakKeyDictionary
from zlib import crc32

from onceflow.decisions.commit.copartition import (
    check_joins_copartitioned,
    check_tables_copartitioned,
    infer_table_partitions,
    infer_topic_partitions,
)
from onceflow.decisions.topic_patterns import MatchedTopics
from onceflow.engine.clients.replica_choice import ReplicaChooser
from onceflow.engine.clients.size_limit_inheritance import SizeLimitInheritance
from onceflow.errors import ConfigError, NameRefused, SerializationError, TopologyError, Unreachable
from onceflow.ids import LEADER_SUFFIX, PENDING_AGENT_SUFFIX, POSITIONS_SUFFIX
from onceflow.kafka.blocking_admin_requests import is_topic_auto_created
from onceflow.kafka.record_size import TOPIC_LIMIT_CONFIG, RecordSizeLimits
from onceflow.limits import TIMESTAMP_AHEAD_MAX_MS
from onceflow.observe.log_events import LogEvent
from onceflow.observe.logs import EventLogger

if TYPE_CHECKING:
    from faust.types import AppT

    from onceflow.engine.clients.kafka_clients import KafkaClients
    from onceflow.engine.context.worker_context import WorkerContext
    from onceflow.kafka.admin import TopicDescription

log = EventLogger(__name__)


COMPACTION_LAG_CONFIG = "min.compaction.lag.ms"
REPARTITION_SUFFIX = "-repartition"
BY_ID_SUFFIX = f"-deduplicate-in{REPARTITION_SUFFIX}"
DEDUPLICATED_SUFFIX = f"-deduplicate-out{REPARTITION_SUFFIX}"
PAIRS_SUFFIX = "-pairs"
ROWS_SUFFIX = "-rows"
_BOOKKEEPING_SUFFIXES = (LEADER_SUFFIX, POSITIONS_SUFFIX, "-onceflow-moments")
RETAIN_FOREVER = {"cleanup.policy": "delete", "retention.ms": "-1", "retention.bytes": "-1"}
"""The topic config for unlimited retention.

It is set explicitly, because the broker's defaults may delete records that are still needed.
"""

_ANY_MS = str(2**63 - 1)
PENDING_SUFFIX = f"{PENDING_AGENT_SUFFIX}-repartition"

REPARTITION_CONFIG = {
    **RETAIN_FOREVER,
    "message.timestamp.type": "CreateTime",
    "message.timestamp.before.max.ms": _ANY_MS,
    "message.timestamp.after.max.ms": _ANY_MS,
}
"""The config of repartition topics.

Record timestamps hold the event time. Retention is unlimited, because workers delete the records by
offset after processing them.
"""

OUTBOX_CONFIG = RETAIN_FOREVER
"""The config of outbox topics, which has unlimited retention.

A record is deleted explicitly, and only after it has been written to the sink's database.
"""

_AFTER_MAX = "message.timestamp.after.max.ms"
_BEFORE_MAX = "message.timestamp.before.max.ms"
_NO_LIMIT = 2**63 - 1
_OPTIONAL_CONFIGS = frozenset({"message.timestamp.type", _BEFORE_MAX, _AFTER_MAX, "segment.ms"})
"""The configs to omit if a managed Kafka service refuses to create an internal topic.

A topic that is created without these configs behaves differently:

- Changelog records keep the timestamps that the workers set.
- Repartition topics reject timestamps that are far from the wall clock.
- The offset backup topic is compacted late.
"""

_CLOCK_SKEW_MS = 60_000

_TIME_TO_READ_MS = 3_600_000
"""How long a sent record must stay in its topic, so that consumers can read it.

Kafka counts retention from a record's timestamp, so it may delete an old record soon
after the send. A record is safe to send only if it has this much retention left. If a
tenth of the topic's retention is shorter, that tenth is enough.
"""


class TopicCreationPlan(NamedTuple):
    """The settings with which a topic is created if it is missing.

    If ``partitions`` or ``replicas`` is None, the app's default applies. If ``like`` names
    other topics, this topic must have the partition count of one of them; a new one gets the
    highest.
    """

    partitions: int | None
    replicas: int | None
    config: Mapping[str, str]
    is_internal: bool = False
    like: tuple[str, ...] = ()


_plans: WeakKeyDictionary[Any, dict[str, TopicCreationPlan]] = WeakKeyDictionary()


def get_topic_plans(app: AppT) -> dict[str, TopicCreationPlan]:
    """Return the creation settings of the app's declared topics, by topic name."""
    # Topics are declared at import time, before the app's runtime exists to hold this.
    return _plans.setdefault(app, {})


def find_input_of_pending_topic(app: AppT, topic: str) -> str | None:
    """Return the input whose records a pending topic holds; None for any other topic."""
    plan = get_topic_plans(app).get(topic) if topic.endswith(PENDING_SUFFIX) else None
    return plan.like[0] if plan and plan.like else None


def format_source_name(topics: Iterable[str]) -> str:
    """Return the part of a repartition topic's name that stands for its source topics."""
    if isinstance(topics, MatchedTopics):
        return "pattern"  # The name must outlast changes of the list, and of the pattern.
    first, *others = sorted({*topics})
    joined = "-".join([first, *others])
    if others and len(joined) > _LISTED_NAME_CHARS_MAX:
        return f"{first}-{crc32(joined.encode()):08x}"
    return joined


_LISTED_NAME_CHARS_MAX = 100
"""A longer list of source topics is abbreviated, because Kafka limits names to 249 characters."""


def clear_declared_partition_counts(
    app: AppT, names: Iterable[Any], like: str | Iterable[str] = ()
) -> None:
    """Remove the requirement that some topics have their declared partition counts.

    This is for internal topics whose count the user did not choose. For example, a join's
    internal topic needs as many partitions as the changelog of the joined table.

    Args:
        app: The app that declared the topics.
        names: The names of the topics.
        like: The topic, or topics, whose partition count these topics must match. If
            it is empty, an existing topic may keep the count that it has.
    """
    plans = get_topic_plans(app)
    others = tuple(filter(None, [like] if isinstance(like, str) else like))
    for name in map(str, names):
        plans[name] = plans[name]._replace(partitions=None, like=others)


DEAD_LETTER_PLAN = TopicCreationPlan(1, None, RETAIN_FOREVER)
LATE_TOPIC_PLAN = TopicCreationPlan(1, None, RETAIN_FOREVER)


def format_create_command(
    brokers: str, name: str, partitions: int, config: Mapping[str, str]
) -> str:
    """Return the command of Kafka's own tools that creates a topic, for a message."""
    options = "".join(f" --config {key}={value}" for key, value in config.items())
    return (
        f"kafka-topics.sh --bootstrap-server {brokers} --create --topic {name} "
        f"--partitions {partitions}{options}"
    )


def format_alter_command(brokers: str, topic: str, settings: Mapping[str, str]) -> str:
    """Return the command of Kafka's own tools that changes settings of a topic, for a message."""
    wanted = ",".join(f"{n}=[{v}]" if "," in v else f"{n}={v}" for n, v in settings.items())
    return (
        f"kafka-configs.sh --bootstrap-server {brokers} --alter --entity-type topics "
        f"--entity-name {topic} --add-config {shlex.quote(wanted)}"
    )


def outbox_topic_name(app_id: str, sink: str) -> str:
    """Return the name of the outbox topic, which holds rows on their way to an outbox sink."""
    return f"{app_id}-{sink}-outbox"


def add_compaction_lag(config: Mapping[str, str], lag_ms: int) -> dict[str, str]:
    """Return a topic config in which compaction keeps every record for at least ``lag_ms``."""
    if not lag_ms or "compact" not in config.get("cleanup.policy", ""):
        return {**config}
    lag_ms = max(lag_ms, int(config.get(COMPACTION_LAG_CONFIG, 0)))
    return {**config, COMPACTION_LAG_CONFIG: str(lag_ms)}


def can_retention_delete_live_keys(config: Mapping[str, str]) -> bool:
    """Return whether a topic's retention may delete the latest record of a key.

    This is the case if the topic deletes records by age or size, not only by compaction.
    """
    return "delete" in config.get("cleanup.policy", "") and has_finite_retention(config)


def has_finite_retention(config: Mapping[str, str]) -> bool:
    """Return whether a topic config limits retention by age or by size.

    The limit takes effect only if the topic's cleanup policy includes "delete".
    """
    return any(config.get(name, "-1") != "-1" for name in ("retention.ms", "retention.bytes"))


def get_retention_ms(config: Mapping[str, str]) -> int:
    """Return a topic's retention time, counted from the timestamp that the producer sets.

    Return the largest int64 if that timestamp cannot cause a record's deletion. That is the
    case if the topic does not delete by age, or if the broker overwrites the timestamp
    (``LogAppendTime``).
    """
    if config.get("message.timestamp.type") == "LogAppendTime":
        return _NO_LIMIT
    retention_ms = int(config.get("retention.ms", "-1"))
    deletes = retention_ms >= 0 and "delete" in config.get("cleanup.policy", "delete")
    return retention_ms if deletes else _NO_LIMIT


def max_safe_record_age_ms(config: Mapping[str, str]) -> int | None:
    """Return the maximum age of a record that can safely be sent to a topic.

    The topic may reject an older record, or delete it before it is read. Return None if there is no
    limit.
    """
    behind_ms, retention_ms = int(config.get(_BEFORE_MAX, _NO_LIMIT)), get_retention_ms(config)
    is_appended = config.get("message.timestamp.type") == "LogAppendTime"
    if is_appended or min(behind_ms, retention_ms) >= _NO_LIMIT:
        return None
    return min(
        max(behind_ms - _CLOCK_SKEW_MS, behind_ms // 2),
        retention_ms - min(_TIME_TO_READ_MS, retention_ms // 10),
    )


class TopicCreator:
    """Creates missing topics, and caches which topics exist and which records they accept.

    All methods that call Kafka, except `refresh_topic_limits`, raise `Unreachable` if Kafka
    does not respond.

    Fields:
        replication_factor: A function that takes a topic's declared replication factor, and
            returns the factor with which to create the topic.
        existing: The topics that are known to exist. Every send checks this set.
        creation_errors: The errors from creating topics in the background, by topic name. The
            send that starts a creation does not wait for it, and so never sees the error. The
            next send to the topic raises the error instead, and removes it from this dict.
            The error must be raised, because the first send may have gone into a
            transaction that can never commit.
        invalid_names: The errors for declared topics with an invalid name, by topic name.
        compacted: The compacted topics, which reject records without a key.
        size_limits: The limits on the size of each topic's records.
        ahead_max_ms: Maps each topic to how far a record's timestamp may be ahead of the wall
            clock.
        behind_max_ms: Maps each topic to how far a record's timestamp may be behind the wall
            clock. Topics without such a limit are omitted.
        retention_ms: Maps each topic to its retention time. Only topics that delete records
            by the producer's timestamp are listed.
        oldest_ms: Maps each topic to the maximum age of a record that can safely be sent to
            it; see `max_safe_record_age_ms`. Topics without such a limit are omitted.
        safe_age_ms: Maps each topic to half of the age at which it deletes or rejects
            records. The sender skips its timestamp checks for younger records. The value is 0
            if the broker sets the timestamps.
    """

    def __init__(
        self,
        context: WorkerContext,
        clients: KafkaClients,
        replication_factor: Callable[[int | None], int],
    ) -> None:
        self.replication_factor = replication_factor
        self.partition_counts: dict[str, int] = {}
        self._context = context
        self._app = context.app
        self.clients = clients
        self.existing: set[str] = set()
        self.creation_errors: dict[str, ConfigError] = {}
        self.invalid_names: dict[str, NameRefused] = {}
        self.compacted: set[str] = set()
        self.size_limits = RecordSizeLimits(clients.config.options)
        self.raising_limit = asyncio.Lock()
        """Is held while a topic's size limit is read and raised, so that none is lowered."""
        self.inheritance = SizeLimitInheritance(context.app, clients)
        self._replicas = ReplicaChooser(clients)
        self.required_queues: set[str] = set()
        """The dead-letter topic, if the application may write to it."""
        self.ahead_max_ms: dict[str, int] = {}
        self.behind_max_ms: dict[str, int] = {}
        self.retention_ms: dict[str, int] = {}
        self.oldest_ms: dict[str, int] = {}
        self.safe_age_ms: dict[str, int] = {}
        self._pending: dict[tuple[str, asyncio.AbstractEventLoop], asyncio.Task[None]] = {}
        self._declared: set[str] = set()
        self.unused: set[str] = set()
        """The empty internal topics of a rejected start, which may be replaced."""
        self.replanned: set[str] = set()
        """The unused topics that get the partition count of a new topic."""
        self.delete_unused_topic: Callable[[str, int], Awaitable[None]]
        """Deletes an unused topic that lacks the given count. It is set with `unused`."""
        self.requested_counts: dict[str, int] = {}
        """The topics that this process has asked Kafka to create, even without a response."""
        self.inherited_counts: Mapping[str, int] = {}
        """The partition counts that internal topics inherit in a blue/green upgrade.

        Each key is a topic's name in the new version. Each value is its count in the previous
        version.
        """
        self.earlier_counts: Mapping[str, Collection[int]] = context.topology.earlier_counts
        """The counts from which inputs have grown. Internal topics may keep them."""
        self.matched_ids: Mapping[str, str] = context.topology.matched_ids
        """The ids of the topics that only patterns read. They are never created."""
        self._aligned: dict[str, int] = {}
        """The counts that new topics take from their peers; see `align_partition_counts`."""
        self._needed: dict[str, int] = {}
        """The partition count that each input topic needs in order to match its tables.

        The count applies only to a topic that declares no count of its own.
        """

    @cached_property
    def plans(self) -> dict[str, TopicCreationPlan]:
        """Maps each topic that the app declares to the settings with which it is created."""
        return get_topic_plans(self._app)

    async def create_declared_topics(self) -> None:
        """Create the app's declared topics that are missing, except for internal topics.

        If Kafka rejects a topic's name, the error is stored in `invalid_names` and not raised.
        """
        plans = self.plans
        # Internal topics are created by the tables and agents that use them.
        await self._describe_or_create(
            [name for name, plan in plans.items() if not plan.is_internal]
        )

    async def ensure_topic(self, name: str) -> None:
        """Create a topic if it is missing; raises the same errors as `require_topics`."""
        if name in self.existing:
            return
        await asyncio.shield(self.ensure_in_background(name))

    def ensure_in_background(self, name: str) -> asyncio.Task[None]:
        """Start a task that creates the topic ``name`` if it is missing, and return the task.

        This method is for callers that cannot await.
        """
        # Without a worker, each thread may send on a loop of its own.
        key = name, asyncio.get_running_loop()
        task = self._pending.get(key)
        if task is None:
            task = self._pending[key] = asyncio.ensure_future(
                self._retry_transient(partial(self.require_topics, [name]))
            )
            task.add_done_callback(lambda done: self._on_ensure_done(name, done))
        return task

    @property
    def is_ensuring_topic(self) -> bool:
        """Whether a topic is being looked up or created for its first use."""
        return bool(self._pending)

    async def _retry_transient[T](self, request: Callable[[], Awaitable[T]]) -> T:
        """Run a Kafka request on behalf of user code, and retry it after transient errors.

        Without the retries, a Kafka outage would count as a failure of the record being processed.
        """
        return await self.clients.retry_transient_errors(request, self.clients.retry_until_s)

    def _on_ensure_done(self, name: str, task: asyncio.Task[None]) -> None:
        del self._pending[name, task.get_loop()]
        error = None if task.cancelled() else task.exception()
        if error is not None:
            log.error(LogEvent.TOPIC_MISSING, topic=name, error=str(error))
        if isinstance(error, ConfigError):
            self.creation_errors[name] = error

    async def require_topics(self, names: Iterable[str]) -> None:
        """Create any missing topics, and raise an error if a topic still does not exist."""
        await self._describe_or_create(names)
        missing = [name for name in names if name not in self.existing]
        for name in missing:
            if name in self.invalid_names:
                raise self.invalid_names[name]
        if missing:
            raise TopologyError(
                f"Topic {', '.join(missing)} does not exist and was not created, because "
                "topic_allow_declare is off. Nothing was read from it or sent to it. Create the "
                "topic, or fix its name."
            )

    async def require_partition(self, name: str, number: int) -> None:
        """Check that the topic ``name`` has the partition ``number``.

        As in Kafka's clients, -1 stands for any partition.

        Raises:
            SerializationError: The partition does not exist. This counts as a failure of the code
                that sends the record.
        """
        if -1 <= number < self.partition_counts.get(name, 0):
            return
        # Partitions may have been added since the last lookup.
        describe = partial(self.clients.admin.describe_topics, [name])
        for found, description in (await self._retry_transient(describe)).items():
            self.mark_topic_existing(found, description)
        if not -1 <= number < self.partition_counts.get(name, 0):
            error = SerializationError(
                f"A record was sent to partition {number} of {name}, but the topic's partition "
                f"count is {self.partition_counts.get(name, 0)} (partitions are numbered from 0). "
                "The record was not sent. Fix the partition number, or omit it to partition by key."
            )
            error.is_lasting = True
            raise error

    async def require_dead_letter_topic(self, name: str) -> None:
        """Check that the dead-letter topic exists or can be created on first use."""
        self.required_queues.add(name)
        if name in self.existing or self._app.conf.topic_allow_declare:
            return
        if not await self.clients.admin.run_request(
            f"look up the topic {name}",
            lambda client, seconds: is_topic_auto_created(client, name, seconds),
        ):
            raise TopologyError(
                f"The dead-letter topic {name} does not exist and was not created, because "
                "topic_allow_declare is off. Without it, a failed record would block all commits. "
                "No records were processed. Create it with "
                f"'{format_create_command(self.brokers, name, 1, DEAD_LETTER_PLAN.config)}', or "
                "use on_error='skip' or 'stop' for all agents. See 'onceflow docs error-handling'."
            )

    async def declare_default_late_topic(self) -> None:
        """Create the default late topic, or warn: only a late record needs it."""
        name = self._context.own_late_topic
        if name is not None and (reason := await self.try_late_topic(name)):
            log.warning(
                LogEvent.TOPIC_MISSING,
                topic=name,
                error=reason,
                meaning="an input with a late record will wait until the late topic exists",
                action=self.describe_late_topic_remedy(name),
            )

    async def try_late_topic(self, name: str) -> str | None:
        """Look up a late topic, and create it if allowed. Return why it is missing, if it is."""
        reason = "topic_allow_declare is off"
        try:
            if self._app.conf.topic_allow_declare or await self.clients.admin.describe_topics(
                [name]
            ):
                await self.require_topics([name])
        except ConfigError as error:
            reason = str(error.__cause__ if isinstance(error.__cause__, ConfigError) else error)
        return None if name in self.existing else reason

    @property
    def brokers(self) -> str:
        """The brokers' addresses, for the commands in messages."""
        return self.clients.config.bootstrap_servers

    def describe_late_topic_remedy(self, name: str) -> str:
        """Return what an operator must do about a missing late topic."""
        plan = self.find_plan(name) or LATE_TOPIC_PLAN
        command = format_create_command(
            self.brokers, name, self.planned_partition_count(name), plan.config
        )
        return (
            f"create the topic with '{command}', and grant the workers DESCRIBE, DESCRIBE_CONFIGS "
            "and WRITE on it; they need no restart"
        )

    def plan_dead_letter_topic(self) -> TopicCreationPlan:
        """Return the settings of the dead-letter topic. The program may declare another config."""
        declared = self.plans.get(self._context.dead_letter_topic, DEAD_LETTER_PLAN)
        return DEAD_LETTER_PLAN._replace(config={**DEAD_LETTER_PLAN.config, **declared.config})

    def find_plan(self, name: str) -> TopicCreationPlan | None:
        """Return the settings with which a topic is created; None if it is not declared."""
        plan = self.plans.get(name)
        if plan and (history_ms := self._context.topology.history_ms.get(name)):
            plan = plan._replace(config=add_compaction_lag(plan.config, history_ms))
        if name != self._context.default_late_topic:
            return plan
        if plan is None:
            return LATE_TOPIC_PLAN
        return plan._replace(config={**LATE_TOPIC_PLAN.config, **plan.config})

    async def _describe_or_create(self, names: Iterable[str]) -> None:
        """Look up topics, create the missing topics if allowed, and cache their config limits."""
        wanted = [name for name in names if name not in self.existing]
        if not wanted:
            return
        found = await self.clients.admin.describe_topics(wanted)
        for name, description in found.items():
            self.mark_topic_existing(name, description)
        missing = [name for name in wanted if name not in found]
        if self._app.conf.topic_allow_declare:
            results = await asyncio.gather(
                *(self._create_missing_topic(name) for name in missing), return_exceptions=True
            )
            _raise_creation_errors(dict(zip(missing, results, strict=True)))
        elif missing:
            log.warning(LogEvent.TOPIC_MISSING, topics=missing, action="create these topics")
        await self._fetch_topic_limits([name for name in wanted if name in self.existing])

    async def check_table_topics(
        self,
        tables: Iterable[Any],
        sources: Mapping[str, Collection[str]],
        global_tables: Collection[str] = (),
        joins: Collection[str] = (),
        likely_sources: Mapping[str, Collection[str]] | None = None,
    ) -> None:
        """Check that each table has the same partition count as its input topics.

        Call this method before the changelog topics are created.

        Args:
            tables: The tables to check.
            sources: Maps each table's name to its input topics.
            global_tables: The names of the global tables, which are exempt from the check.
            joins: The names of the tables that belong to joins.
            likely_sources: Replaces ``sources`` for choosing partition counts, but is not checked.
        """
        changelogs: dict[str, Any] = {}
        for each in tables:
            if changelogs.setdefault(str(each.changelog_topic_name), each) is not each:
                raise ConfigError(
                    f"Two tables or aggregates are named {each.name}, and would overwrite each "
                    "other's entries. No records were processed. Rename one of them."
                )
        if not changelogs:
            return
        wanted = {*changelogs, *chain.from_iterable((likely_sources or sources).values())}
        known = self.partition_counts
        for name, description in (await self.clients.admin.describe_topics(wanted)).items():
            known[name] = description.partition_count
            if name in changelogs:
                self.existing.add(name)  # The limits of the others are not read yet.
        self.infer_partition_counts(changelogs.values(), likely_sources or sources)
        missing = [name for name in changelogs if name not in self.existing]
        if not self._app.conf.topic_allow_declare:
            await self.require_topics(missing)
        counts = {
            table: {topic: self.predict_partition_count(topic) for topic in topics}
            for table, topics in sources.items()
        }
        check_joins_copartitioned(
            {each.name: each.partition_count for each in changelogs.values() if each.name in joins},
            counts,
        )
        checked = {
            each.name: each.partition_count
            for name, each in changelogs.items()
            if name in missing or self._has_inferred_partition_count(name)
        }
        check_tables_copartitioned(
            {n: c for n, c in checked.items() if n not in global_tables}, counts
        )

    def infer_partition_counts(
        self, tables: Iterable[Any], sources: Mapping[str, Collection[str]]
    ) -> None:
        """Choose partition counts for the tables and topics that do not declare a count.

        A table must be co-partitioned with its input topics. So a new table gets the partition
        count of those topics, or ``topic_partitions`` if their counts differ. An input topic that
        does not exist yet gets a count that matches the tables that it feeds.

        ``sources`` maps each table's name to its input topics.
        """
        plans, default = self.plans, self._app.conf.topic_partitions
        counts = {
            table: {
                e: self._find_kept_count(e) or plans[e].partitions or self._aligned.get(e)
                for e in topics
            }
            for table, topics in sources.items()
        }
        listed = list(tables)
        for each in listed:
            name, fed = str(each.changelog_topic_name), counts.get(each.name, {}).values()
            if name in self.unused and fed and all(fed) and self.partition_counts[name] not in fed:
                self.replanned |= self.unused & {name, *each.alike}
        self._needed = {
            str(each.changelog_topic_name): infer_table_partitions(
                counts.get(each.name, {}), default
            )
            for each in listed
        }
        following = {name for name, plan in plans.items() if plan.like}
        leading = [each for each in listed if str(each.changelog_topic_name) not in following]
        self._needed |= infer_topic_partitions(
            {each.name: each.partition_count for each in leading}, counts, default
        )
        self._needed |= {name: each.partition_count for each in listed for name in each.alike}

    def align_partition_counts(self, peer_sets: Iterable[Mapping[str, int | None]]) -> None:
        """Give the new topics of each set the count on which its other topics agree.

        A set maps co-partitioned topics to their declared counts. They must have been looked up.
        An unused topic decides only if no other does, and is replaced if it disagrees.
        """
        self._aligned = {}
        for peers in peer_sets:
            known = {n: self._find_kept_count(n) or self.inherited_counts.get(n) for n in peers}
            binding = {peers[n] if n in self.unused else known[n] or peers[n] for n in peers}
            counts = {*filter(None, binding)} or {*filter(None, known.values())}
            if len(counts) == 1:
                count = counts.pop()
                self._aligned |= dict.fromkeys(peers, count)
                self.replanned |= {n for n in self.unused.intersection(peers) if known[n] != count}

    def _find_kept_count(self, name: str) -> int | None:
        """Return the count of an existing topic; None if the program chooses its count anew."""
        plan = self.plans.get(name)
        if name in self.unused and plan and (plan.partitions or plan.like):
            return self.planned_partition_count(name)
        return None if name in self.replanned else self.partition_counts.get(name)

    def predict_partition_count(self, name: str) -> int:
        """Return the count that a topic will have once the worker has declared its topics."""
        return self._find_kept_count(name) or self.planned_partition_count(name)

    async def predict_partition_counts(self, names: Collection[str]) -> dict[str, int]:
        """Look up these topics, and return the counts that they will have. Nothing is created."""
        for name, description in (await self.clients.admin.describe_topics(names)).items():
            self.partition_counts[name] = description.partition_count
        return {name: self.predict_partition_count(name) for name in names}

    async def look_up_leading_topics(self) -> None:
        """Look up the topics whose counts others follow; a rescale outdates the declared ones."""
        if names := {name for plan in self.plans.values() for name in plan.like}:
            await self.predict_partition_counts(sorted(names))

    def _has_inferred_partition_count(self, name: str) -> bool:
        """Return whether a topic's partition count was inferred rather than configured.

        This is the case if the app declares no count for the topic, and the planned count differs
        from the default, ``topic_partitions``. The count then comes from elsewhere, such as the
        existing topic in Kafka.
        """
        plan = self.plans[name]
        return (
            plan.partitions is None
            and not plan.like
            and self.planned_partition_count(name) != self._app.conf.topic_partitions
        )

    async def declare_internal_topic(self, name: str) -> None:
        """Create an internal topic, such as a changelog. If it exists, check its partition count.

        Only the first call for a topic sends requests to Kafka.
        """
        # An agent with `group_by` calls this after every abort, when Kafka is often unavailable.
        if name not in self.existing:
            found = await self.clients.admin.describe_topics([name])
            if name in found:
                self.mark_topic_existing(name, found[name])
        count, wanted = self.partition_counts.get(name), self.planned_partition_count(name)
        if name in self.unused and count not in (None, wanted):
            await self.delete_unused_topic(name, wanted)
            found = await self.clients.admin.describe_topics([name])
            count = None
            if name in found:
                count = self.partition_counts[name] = found[name].partition_count
        if count is None:
            await self._create_topic(name)
        elif count != wanted:
            raise TopologyError(
                f"The topic {name} belongs to the application and has {count} partitions, but "
                f"{wanted} are now required, so keys would map to different partitions than "
                "before. No records were processed and nothing was changed. Configure the table, "
                f"group_by() or sink that uses the topic with {count} partitions as before, or "
                "give it a new name to start with an empty topic. See 'onceflow docs rescaling'."
            )
        plan = self.plans.get(name)
        is_compacted = plan is not None and "compact" in plan.config.get("cleanup.policy", "")
        if not is_compacted and name not in self._declared:
            # It may have been created by others, or without the settings that were asked for.
            await self._fetch_topic_limits([name])
        self._declared.add(name)

    def planned_partition_count(self, name: str) -> int:
        """Return the partition count that a topic must have, or will be created with.

        If the app declares no count for an existing topic, return the topic's current count.
        """
        plan = self.find_plan(name)
        if self.earlier_counts and (kept := self.find_kept_count(name, plan.like if plan else ())):
            return kept
        if plan and plan.like:
            counts = [*map(self.planned_partition_count, plan.like)]
            # An input may have more partitions than it declares, for example after a rescale.
            counts += filter(None, map(self.partition_counts.get, plan.like))
            existing = self.partition_counts.get(name, 0)
            return existing if existing in counts else max(counts)
        return int(
            (plan.partitions if plan else None)
            or self._find_kept_count(name)
            or self.inherited_counts.get(name)
            or self._aligned.get(name)
            or self._needed.get(name)
            or self._app.conf.topic_partitions
        )

    def inherit_count_of_tables(self, name: str, changelogs: Collection[str]) -> None:
        """Size a repartition topic that the old version lacks for the tables that it feeds.

        They have inherited their count, which a rescale may have raised above the default.
        """
        counts = {*map(self.planned_partition_count, changelogs)}
        if len(counts) == 1 and not self.inherited_counts.keys().isdisjoint(changelogs):
            self.inherited_counts = {name: counts.pop(), **self.inherited_counts}

    def find_kept_count(self, name: str, sources: Iterable[str]) -> int | None:
        """Return the count of a topic if it, or an input that it was sized for, has grown."""
        has_grown = not self.earlier_counts.keys().isdisjoint([name, *sources])
        return self.partition_counts.get(name) if has_grown else None

    async def _create_missing_topic(self, name: str) -> None:
        try:
            await self._create_topic(name)
        except NameRefused as refused:
            self.invalid_names[name] = refused
        except TopologyError:
            # Another process has created it meanwhile, with its own number of partitions.
            found = await self.clients.admin.describe_topics([name])
            if name not in found:
                raise
            self.mark_topic_existing(name, found[name])

    async def _create_topic(self, name: str) -> None:
        """Create a topic with the highest useful size limit that the brokers accept."""
        plan = self.find_plan(name)
        declared = plan.config if plan else {}
        limits: list[int] = []
        if TOPIC_LIMIT_CONFIG not in declared:
            limits = await self.inheritance.list_limits_of_new_topic(
                name, self._find_sources(name), is_repartition=name.endswith(REPARTITION_SUFFIX)
            )
        refusal = ""
        for limit_bytes in limits:
            config = {**declared, TOPIC_LIMIT_CONFIG: str(limit_bytes)}
            try:
                await self._create_topic_with(name, config)
                break
            except TopologyError:
                raise
            except ConfigError as refused:
                refusal = refusal or str(refused)
        else:
            await self._create_topic_with(name, declared)
        if refusal:
            log.warning(LogEvent.SIZE_LIMIT_NOT_INHERITED, topics={name: limits[0]}, error=refusal)

    def _find_sources(self, name: str) -> dict[str, Mapping[str, str]] | None:
        """Return the configs of the user's topics, or None if ``name`` gets no records from them.

        Which of them feed it is not always known before the agents run.
        """
        carriers = self._list_carriers()
        if name not in carriers or name.endswith(_BOOKKEEPING_SUFFIXES):
            return None
        declared = {each: plan.config for each, plan in self.plans.items() if each not in carriers}
        return {each: {} for each in self.matched_ids if each in self.existing} | declared

    def _list_carriers(self) -> set[str | None]:
        """Return the topics to which the engine writes, as opposed to the program."""
        context = self._context
        queues = {context.dead_letter_topic, context.default_late_topic}
        internal = (name for name, plan in self.plans.items() if plan.is_internal)
        return queues.union(context.topology.late_topics, internal)

    async def _choose_replicas(self, plan: TopicCreationPlan | None) -> tuple[int, dict[str, str]]:
        carriers = self._list_carriers()
        sources = dict.fromkeys(self.matched_ids, -1) | {
            name: self.replication_factor(each.replicas)
            for name, each in self.plans.items()
            if name not in carriers
        }
        wanted = self.replication_factor(plan.replicas if plan else None)
        return await self._replicas.choose(wanted, sources)

    async def _create_topic_with(self, name: str, declared: Mapping[str, str]) -> None:
        """Create a topic; if that is rejected, retry without the optional settings."""
        plan, create = self.plans.get(name), self.clients.admin.create_topic
        partitions = self.requested_counts[name] = self.planned_partition_count(name)
        replicas, in_sync = await self._choose_replicas(plan)
        config = {**in_sync, **declared}
        adapted: dict[str, Any] = {}
        try:
            description = await create(name, partitions, replication_factor=replicas, config=config)
        except ConfigError as refused:
            # A service may impose its own number of replicas, which is at least one.
            enough = -1 if replicas == 1 else replicas
            own = plan is not None and plan.is_internal
            needed = {n: v for n, v in declared.items() if not (own and n in _OPTIONAL_CONFIGS)}
            if (enough, needed) == (replicas, config):
                raise
            description = await create(name, partitions, replication_factor=enough, config=needed)
            adapted = {
                "left_out": sorted(config.keys() - needed.keys()),
                "replicas": description.replication_factor,
                "refused": str(refused),
            }
        log.info(LogEvent.TOPIC_CREATED, topic=name, partitions=partitions, **adapted)
        self.mark_topic_existing(name, description)

    def mark_topic_existing(self, name: str, description: TopicDescription) -> None:
        """Record that a topic exists, and its partition count."""
        self.existing.add(name)
        self.partition_counts[name] = description.partition_count

    async def _fetch_topic_limits(self, names: list[str]) -> None:
        if names:
            self.cache_topic_limits(await self.clients.features.fetch_topic_configs(names))

    async def refresh_topic_limits(self, names: Iterable[str]) -> None:
        """Fetch the topics' size and timestamp limits again, after a broker rejected a record."""
        try:
            await self._fetch_topic_limits([name for name in names if name in self.existing])
        except Unreachable as error:
            log.warning(LogEvent.KAFKA_UNREACHABLE, error=str(error))

    async def refresh_size_limits(self) -> None:
        """Fetch the size limits that are below the producer's again, in case they were raised."""
        limits = [*self.size_limits.values()]
        if names := [each.topic for each in limits if each.is_limited_by_topic]:
            await self._fetch_topic_limits([*await self.clients.admin.describe_topics(names)])

    async def inherit_size_limits(self) -> None:
        """Raise the size limits of the app's own topics to those of the active version.

        A limit that the code declares stays as it is.
        """
        names = [
            name
            for name, plan in self.plans.items()
            if (plan.is_internal or name == self._context.dead_letter_topic)
            and TOPIC_LIMIT_CONFIG not in plan.config
        ]
        for name, limit_bytes in (await self.inheritance.raise_limits(names)).items():
            self.size_limits[name].set_topic_limit(limit_bytes)

    def cache_topic_limits(self, configs: Mapping[str, Mapping[str, str]]) -> None:
        """Cache each topic's limits on record sizes, timestamps and keys, from its config."""
        # Brokers other than Apache Kafka may omit any of these configs.
        for name, config in configs.items():
            self.compacted.discard(name)
            for bounds in (self.ahead_max_ms, self.behind_max_ms, self.safe_age_ms):
                bounds.pop(name, None)
            for bounds in (self.retention_ms, self.oldest_ms):
                bounds.pop(name, None)
            if "compact" in config.get("cleanup.policy", ""):
                self.compacted.add(name)
            if TOPIC_LIMIT_CONFIG in config:
                self.clients.limit_batch_size(int(config[TOPIC_LIMIT_CONFIG]))
                self.size_limits[name].set_topic_limit(int(config[TOPIC_LIMIT_CONFIG]))
            if config.get("message.timestamp.type") == "LogAppendTime":
                self.ahead_max_ms[name], self.safe_age_ms[name] = _NO_LIMIT, 0
            else:
                self._store_timestamp_limits(name, config)

    def _store_timestamp_limits(self, name: str, config: Mapping[str, str]) -> None:
        if _AFTER_MAX in config:
            self.ahead_max_ms[name] = int(config[_AFTER_MAX])
        behind_ms, retention_ms = int(config.get(_BEFORE_MAX, _NO_LIMIT)), get_retention_ms(config)
        if behind_ms < _NO_LIMIT:
            # The broker's clock decides: reject only timestamps that it is certain to reject.
            self.behind_max_ms[name] = behind_ms + _CLOCK_SKEW_MS
        if retention_ms < _NO_LIMIT:
            self.retention_ms[name] = retention_ms
        oldest_ms = max_safe_record_age_ms(config)
        if oldest_ms is not None:
            self.oldest_ms[name], self.safe_age_ms[name] = (
                oldest_ms,
                min(behind_ms, retention_ms) // 2,
            )

    def timestamp_ahead_ms(self, name: str) -> int:
        """Return the topic's limit on how far a record's timestamp may be in the future."""
        limit_ms, broker_ms = self.ahead_max_ms.get(name), self._context.mode.clock.ahead_ms
        if limit_ms is None:
            return broker_ms + TIMESTAMP_AHEAD_MAX_MS
        # The broker's clock decides; a minute covers the difference between the clocks.
        return broker_ms + max(limit_ms - _CLOCK_SKEW_MS, limit_ms // 2)


def _raise_creation_errors(results: Mapping[str, BaseException | None]) -> None:
    """Raise an error if any topic could not be created.

    ``results`` maps each topic to its error or None. Several `ConfigError` instances are combined
    into one error.
    """
    failed = {name: error for name, error in results.items() if error is not None}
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
