"""Settings, metrics, state and errors that all parts of an application in this process share."""

from __future__ import annotations

import signal
from collections import Counter
from collections.abc import Callable, Collection, Iterable
from dataclasses import dataclass
from functools import cached_property
from typing import TYPE_CHECKING, Protocol, TypeVar

from mode import Worker

from onceflow.decisions.commit.takeover import ResetPolicy
from onceflow.decisions.event_time.watermarks import Patience
from onceflow.decisions.rescale import Growth, Stage
from onceflow.engine.clients.components import components_of
from onceflow.engine.clients.faust_internals import runs_event_loop
from onceflow.engine.clients.upgrade_role import Succession
from onceflow.environment import env
from onceflow.errors import (
    ApplicationEnded,
    ConfigError,
    InvariantViolation,
    OnceflowError,
    Unreachable,
)
from onceflow.ids import POSITIONS_SUFFIX, Incarnation, Partition
from onceflow.name_suffix import is_elsewhere
from onceflow.observe import catalogue
from onceflow.observe.health import Health, WorkerState
from onceflow.observe.log_events import LogEvent
from onceflow.observe.logs import EventLogger
from onceflow.observe.metrics import WorkerMetrics
from onceflow.observe.status_snapshot import WorkerBoard
from onceflow.safe_text import message_of
from onceflow.schemas.registry import Registry
from onceflow.schemas.schema_cache import Schemas
from onceflow.settings import Settings

if TYPE_CHECKING:
    from faust.types import AppT, TopicT

    from onceflow.decisions.commit.crash_points import CrashPoint

log = EventLogger(__name__)

TROUBLE_S = 60.0
"""How long an error explains why nothing progresses: a retry fails again within half a minute, the
longest bound of a call."""

DENIAL_S_MAX = 30.0
"""How long a running worker retries a missing ACL or topic: the time that librdkafka allows for
metadata to reach all brokers (``topic.metadata.propagation.max.ms``)."""


def wall_ms() -> int:
    """Return the Unix time in ms, for values that outlive the process or are shown to people."""
    return int(env.time() * 1000)


def dead_letter_topic(app_id: str) -> str:
    """Return the topic for records that an application gives up."""
    return f"{app_id}-dead-letter"


def positions_topic(app_id: str) -> str:
    return app_id + POSITIONS_SUFFIX


def moments_topic(app_id: str) -> str:
    """Return the name of the topic with what leads back to an application's past."""
    return f"{app_id}-onceflow-moments"


class Trouble:
    """The last error after which something was retried.

    Attributes:
        has_committed: whether the worker has committed, which shows that its configuration works.
    """

    def __init__(self) -> None:
        self.has_committed = False
        self._last: tuple[BaseException, float] | None = None
        self._first_denial_s = self._last_denial_s = float("-inf")

    def is_transient(self, error: BaseException) -> bool:
        """Return whether to retry after an error of Kafka; call it each time that one occurs.

        A missing ACL or topic is transient for a worker that has committed, until such errors have
        kept recurring for `DENIAL_S_MAX`.
        """
        if not isinstance(error, ConfigError) or error.is_lasting or not self.has_committed:
            return isinstance(error, Unreachable)
        now_s = env.monotonic()
        if now_s - self._last_denial_s > DENIAL_S_MAX:
            self._first_denial_s = now_s
        self._last_denial_s = now_s
        return now_s - self._first_denial_s <= DENIAL_S_MAX

    def note_or_raise(self, error: OnceflowError) -> None:
        """Remember an error after which the caller retries; raise it if it is not transient."""
        if not self.is_transient(error):
            raise error
        self.note(error)

    def note(self, error: BaseException) -> None:
        """Remember an error. Thread-safe."""
        self._last = error, env.monotonic()

    def last(self) -> BaseException | None:
        """Return the last error if it is younger than `TROUBLE_S`."""
        if self._last is None:
            return None
        error, at_s = self._last
        return error if env.monotonic() - at_s < TROUBLE_S else None


@dataclass(frozen=True, slots=True, order=True)
class DeclaredJoin:
    """A join as its user sees it.

    Attributes:
        name: of the join.
        left, right: the joined topics or tables, as ``topic:name`` or ``table:name``.
        how: which rows are passed on without a partner: ``inner`` and so on.
        by: the condition of the join, in words.
        parts: its agents, tables and topics, with names of the same form.
    """

    name: str
    left: tuple[str, ...]
    right: tuple[str, ...]
    how: str
    by: str
    parts: tuple[str, ...]


class _Named(Protocol):
    @property
    def name(self) -> str: ...


_NamedT = TypeVar("_NamedT", bound=_Named)


class Context:
    """Settings, metrics and state that the parts of one app share in this process.

    Fields:
        settings: of the worker; always read here, because they may be replaced before it starts.
        incarnation: random; part of the worker's transactional ids and markers.
        former_incarnations: those that this process has replaced.
        partition_counts: of the subscribed topics, pinned when they are subscribed.
        joins: all joins, to be shown.
        repartition_topics: topics between parts of the app; records are deleted once they are
            processed.
        patience: per topic of which the app says it, how long its silence says nothing of its time.
        other_names: per topic of `App.group_by` its name in the other form; see
            `repartition_names`.
        has_predecessor: whether a command has found out in Kafka that it replaces another version.
        regrouping: agents that have not begun and may carry records on to a topic that others read.
            Only after their begin is it known which topics follow others.
        joined_topics: those that were subscribed when their tasks were running already.
        placed: topics whose records were seen to be where their keys belong, or not.
        described: per topic its first description in the application.
        unpublished: per topic the private fields that sends are known to have left out.
        has_event_time: whether a table has windows that close for good.
        succession: its role beside another version of it.
        growth: how the application's partitions grew last; None if they never did.
        is_bounded: whether the worker ends once all is read; then no new records wait for it.
        ended: the error of all that is asked of an application which has ended, while its process
            goes on; None before.
        http_url: under which other workers reach the HTTP server of this one; "" without one.
        leave: ends the worker's process because of an error, with its exit code; in the process of
            another program, it ends the application.
    """

    def __init__(
        self,
        app: AppT,
        settings: Settings,
        incarnation: Incarnation,
        *,
        changelog_topics: Callable[[], Iterable[str]],
        schema_topics: Collection[str],
        leave: Callable[[BaseException, int], None],
    ) -> None:
        """Create the context; ``schema_topics`` is a live view of those that need the registry."""
        self.app = app
        self.settings = settings
        self.incarnation = incarnation
        self.former_incarnations: frozenset[Incarnation] = frozenset()
        self.metrics = WorkerMetrics()
        self.trouble = Trouble()
        self.health = Health()
        self.board = WorkerBoard(self.health)
        self.partition_counts: dict[str, int] = {}
        self.joins: list[DeclaredJoin] = []
        self.repartition_topics: set[str] = set()
        self.patience: dict[str, Patience] = {}
        self.other_names: dict[str, str] = {}
        self.has_predecessor = False
        self.regrouping: set[str] = set()
        self.joined_topics: set[str] = set()
        self.placed: set[str] = set()
        self.described: dict[str, TopicT] = {}
        self.unpublished: dict[str, set[str]] = {}
        self.has_event_time = False
        self.succession = Succession(self.repartition_topics)
        self.growth: Growth | None = None
        self.is_bounded = False
        self.is_stopping = False
        self.ended: ApplicationEnded | None = None
        self.leave = leave
        self.http_url = ""
        self._changelog_topics = changelog_topics
        self._schema_topics = schema_topics
        self._crash_passings = 0
        self._late = Counter[str]()

    def count_late(self, store: str, records: int) -> None:
        """Count records that are late for a table or aggregate."""
        self.metrics.update(catalogue.LATE_RECORDS, records, store)
        self._late[store] += records

    def take_late(self) -> Counter[str]:
        """Return how many records were late since the last call, by table or aggregate."""
        late, self._late = self._late, Counter()
        return late

    @cached_property
    def is_guest(self) -> bool:
        """Whether another program runs this process, such as a web server, and no worker."""
        root = self.app.beacon.root
        if root is None or not isinstance(root.data, Worker):
            return True
        return not runs_event_loop(root.data)

    @property
    def is_settling(self) -> bool:
        """Whether topics have partitions that wait until the application's rows have moved."""
        return self.growth is not None and self.growth.stage is Stage.SETTLING

    @property
    def has_twin(self) -> bool:
        """Whether another version has agents of the same names, so that topics need its id."""
        predecessor = self.succession.begun.after or self.settings.predecessor
        return is_elsewhere() or self.has_predecessor or bool(predecessor)

    @property
    def stands_still(self) -> bool:
        """Whether event time stands still."""
        return self.is_settling or self.succession.stands_still

    @cached_property
    def schemas(self) -> Schemas:
        """The schemas that this process knows."""
        settings = self.settings
        return Schemas(self._registry, settings.schema_subjects, settings.schema_registration)

    def _registry(self) -> Registry:
        settings = self.settings
        if settings.schema_registry is None:
            topics = ", ".join(sorted(self._schema_topics))
            raise ConfigError(
                f"Records of {topics} use Schema Registry schemas, but no "
                "registry is configured. No records were processed. Set "
                'schema_registry="http://registry:8081" on the App. See '
                "app/docs/schema-registry.md."
            )
        return Registry(
            settings.schema_registry, settings.schema_registry_token, settings.schema_registry_tls
        )

    @property
    def subscribed(self) -> frozenset[Partition]:
        counts = self.partition_counts.items()
        return frozenset(Partition(topic, number) for topic, n in counts for number in range(n))

    def unfrozen(self, sources: list[_NamedT]) -> list[_NamedT]:
        """Leave out the tables, aggregates and joins that a standby version does not compute."""
        frozen = self.succession.frozen
        return [each for each in sources if each.name not in frozen] if frozen else sources

    @property
    def dead_letter_topic(self) -> str:
        """The topic for records whose attempts are used up."""
        return dead_letter_topic(self.app.conf.id)

    @property
    def app_ids(self) -> tuple[str, ...]:
        """The ids of those applications whose records to themselves this one processes."""
        return (str(self.app.conf.id), *self.succession.predecessors, "")

    @property
    def own_topics(self) -> frozenset[str]:
        """The topics that only this application writes to and reads."""
        changelogs = self._changelog_topics()
        others = self.dead_letter_topic, positions_topic(self.app.conf.id)
        return frozenset({*self.repartition_topics, *self.succession.own, *changelogs, *others})

    @property
    def reset_policy(self) -> ResetPolicy:
        """Where a partition without a committed offset starts."""
        if self.succession.is_silent or is_elsewhere():
            return ResetPolicy.EARLIEST
        return ResetPolicy(self.app.conf.consumer_auto_offset_reset or ResetPolicy.EARLIEST)

    def show(self, state: WorkerState) -> None:
        """Report the worker's state to health and metrics."""
        if self.ended is not None:
            return
        self.health.worker(state)
        for each in WorkerState:
            self.metrics.update(catalogue.WORKER_STATE, each is state, each)

    def fail(self, error: BaseException | None) -> None:
        """End the worker; safe at any moment, because the store is a prefix of the changelog."""
        if error is None or self.ended is not None:
            return
        self.health.fatal(error)
        self.show(WorkerState.FAILED)
        if isinstance(error, InvariantViolation):
            self.metrics.update(catalogue.INVARIANT_VIOLATIONS, 1)
            log.critical(
                LogEvent.INVARIANT_VIOLATED,
                error=message_of(error),
                meaning="this is a bug in onceflow; the current transaction was not committed",
                action="keep the log and the data directory, and report the bug",
            )
        known = isinstance(error, (OnceflowError, InvariantViolation))
        exit_code = error.exit_code if known else 1
        goes_on = {"meaning": "the application has stopped, but the host process keeps running"}
        log.critical(
            LogEvent.WORKER_FAILED,
            error=message_of(error),
            exit_code=exit_code,
            exc_info=error,
            **(goes_on if self.is_guest else {}),
        )
        self.leave(error, exit_code)

    def crash(self, point: CrashPoint) -> None:
        """Kill this process if the settings name this crash point and this passing of it."""
        env.reach(point)
        wanted = self.settings.crash_at
        if wanted is None or wanted.name is not point:
            return
        self._crash_passings += 1
        if self._crash_passings >= wanted.passing:
            env.signal_self(signal.SIGKILL)


def context_of(app: AppT) -> Context:
    """Return the context of an app whose broker is ``onceflow://``."""
    return components_of(app)[Context]
