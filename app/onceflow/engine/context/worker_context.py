"""The settings, metrics, state and errors shared by an application's components."""

from __future__ import annotations

import signal
from collections.abc import Callable, Collection, Iterable, Mapping
from functools import cached_property
from typing import TYPE_CHECKING, Protocol

from mode import Worker

from onceflow.decisions.app_topology import AppTopology
from onceflow.decisions.commit.partition_takeover import OffsetResetPolicy
from onceflow.decisions.event_time.old_partition_times import OldPartitionTimes
from onceflow.decisions.rescale_plan import Backlog, RescaleStage, RescaleState
from onceflow.decisions.upgrade.policy import UpgradePolicy
from onceflow.engine.context.component_registry import get_component_registry
from onceflow.engine.context.faust_internals import is_event_loop_run_by_worker
from onceflow.engine.context.run_mode import WORKER
from onceflow.engine.context.upgrade_role_enforcement import UpgradeState
from onceflow.engine.metadata.stored_facts import StoredFacts
from onceflow.environment import env
from onceflow.errors import (
    ApplicationEnded,
    ConfigError,
    InvariantViolation,
    OnceflowError,
    Unreachable,
)
from onceflow.ids import (
    LATE_SUFFIX,
    POSITIONS_SUFFIX,
    Incarnation,
    Partition,
    new_worker_instance_id,
)
from onceflow.observe import metric_definitions
from onceflow.observe.diagnostics import DiagnosticReporter
from onceflow.observe.health import WorkerHealth, WorkerState
from onceflow.observe.log_events import LogEvent
from onceflow.observe.logs import EventLogger, replace_logged_incarnation_id
from onceflow.observe.metrics import WorkerMetrics
from onceflow.observe.status_page_data import WorkerStatusTracker
from onceflow.output_name_suffix import get_original_app_id, has_name_suffix
from onceflow.schemas.registry import RegistryClient
from onceflow.schemas.schema_cache import SchemaCache
from onceflow.settings import Settings
from onceflow.text_sanitizing import format_error_message

if TYPE_CHECKING:
    from faust.types import AppT, TopicT

    from onceflow.decisions.commit.crash_points import CrashPoint

log = EventLogger(__name__)

RECENT_ERROR_S = 60.0
"""How many seconds a Kafka error counts as recent.

If the worker stalls, a recent error is reported as the likely cause. A persistent error recurs
within this time, because no Kafka call has a timeout above 30 s.
"""

DENIAL_S_MAX = 30.0
"""How long a running worker retries a request that fails on a missing ACL or topic.

The value is the time that librdkafka allows for metadata to reach all brokers
(``topic.metadata.propagation.max.ms``).
"""


def wall_ms() -> int:
    """Return the Unix time in ms, for values that are persisted or displayed."""
    return int(env.time() * 1000)


def dead_letter_topic_name(app_id: str) -> str:
    """Return the name of an application's dead-letter topic."""
    return f"{app_id}-dead-letter"


def late_topic_name(app_id: str) -> str:
    """Return the name of an application's default late topic."""
    return app_id + LATE_SUFFIX


def offset_backup_topic_name(app_id: str) -> str:
    return app_id + POSITIONS_SUFFIX


def replay_checkpoint_topic(app_id: str) -> str:
    """Return the name of the topic that holds the checkpoints for point-in-time replay."""
    return f"{app_id}-onceflow-moments"


class TransientErrorTracker:
    """Decides which Kafka errors are retried, and remembers the most recent error.

    Attributes:
        has_committed: Whether the worker has committed at least once. A commit shows that the
            worker's configuration works.
    """

    def __init__(self) -> None:
        self.has_committed = self._expects_denials = False
        self._last: tuple[BaseException, float] | None = None
        self._first_denial_s = self._last_denial_s = float("-inf")

    def is_transient(self, error: BaseException) -> bool:
        """Return whether the request that failed with ``error`` should be retried.

        `Unreachable` is always retried. A missing ACL or topic may be temporary too, while
        metadata spreads among the brokers. Once the worker has made its first commit, such errors
        are retried for up to `DENIAL_S_MAX` seconds. Call this method for every error, so that it
        can measure how long they have lasted.
        """
        may_pass = self.has_committed or self._expects_denials
        if not isinstance(error, ConfigError) or error.is_lasting or not may_pass:
            return isinstance(error, Unreachable)
        now_s = env.monotonic()
        if now_s - self._last_denial_s > DENIAL_S_MAX:
            self._first_denial_s = now_s
        self._last_denial_s = now_s
        return now_s - self._first_denial_s <= DENIAL_S_MAX

    def restart_denial_period(self) -> None:
        """Retry missing topics for a whole new period, as one of a pattern may vanish any time."""
        self._expects_denials, self._last_denial_s = True, float("-inf")

    def record_or_raise(self, error: OnceflowError) -> None:
        """Record ``error`` if it is transient, and raise it otherwise.

        If this method returns, the caller can retry.
        """
        if not self.is_transient(error):
            raise error
        self.record(error)

    def record(self, error: BaseException) -> None:
        """Remember ``error`` as the most recent Kafka error. This method is thread-safe."""
        self._last = error, env.monotonic()

    def get_recent_error(self) -> BaseException | None:
        """Return the last error if it is younger than `RECENT_ERROR_S`."""
        if self._last is None:
            return None
        error, at_s = self._last
        return error if env.monotonic() - at_s < RECENT_ERROR_S else None


class _HasName(Protocol):
    @property
    def name(self) -> str: ...


class WorkerContext:
    """Settings, metrics and state shared by the components of one app in this process.

    Fields:
        settings: The app's onceflow settings. Do not keep a copy, because the object may be
            replaced before the worker starts.
        mode: How the host of the engine differs from a worker. It too may be replaced.
        facts: What the stored data requires. It is replaced once Kafka has been read.
        incarnation: The random id of this worker instance. It is part of the worker's
            transactional ids, and of the metadata of its committed offsets.
        former_incarnations: The instance ids that this process used earlier.
        topology: The topics and joins that are known so far, and the agents that may add more.
        has_shared_topic_names: Whether Kafka shows that the topics of `Stream.group_by` lack the
            application id. None until that has been looked up.
        described: Maps each topic name to the first `Topic` object that the application
            declared for it.
        upgrade: This version's role in a blue/green upgrade.
        rescale: The application's most recent rescale, or None if it was never rescaled.
        is_bounded: Whether the worker exits at the end of its input.
        ended: Normally None. An app that is embedded in another program can stop while the
            process keeps running. Later calls to the app then raise this error.
        http_url: The URL at which other workers reach this worker's HTTP server, or "" if it
            has no server.
        exit_with_error: A function that exits the process with an error's exit code. If the
            app is embedded in another program, the function stops only the app.
    """

    def __init__(
        self,
        app: AppT,
        settings: Settings,
        incarnation: Incarnation,
        *,
        changelog_topics: Callable[[], Iterable[str]],
        schema_topics: Collection[str],
        exit_with_error: Callable[[BaseException, int], None],
    ) -> None:
        """Create the context.

        ``schema_topics`` names the topics that use the Schema Registry. The collection is not
        copied, so later additions are seen.
        """
        self.app = app
        self.settings = settings
        self.mode = WORKER
        self.facts = StoredFacts()
        self.incarnation = incarnation
        self.former_incarnations: frozenset[Incarnation] = frozenset()
        self.metrics = WorkerMetrics()
        self.diagnostics = DiagnosticReporter(lambda: self.settings, self.metrics)
        self.declaration_checks: list[Callable[[], None]] = []
        """Functions that report diagnostics at startup, when the settings and logs are ready."""
        self.transient_errors = TransientErrorTracker()
        self.health = WorkerHealth()
        self.status_board = WorkerStatusTracker(self.health)
        self.status_board.get_diagnostics = lambda: self.diagnostics.found
        self.topology = AppTopology()
        self.has_shared_topic_names: bool | None = None
        self.described: dict[str, TopicT] = {}
        self.upgrade = UpgradeState(self.topology.repartition_topics)
        self.rescale: RescaleState | None = None
        self.record_id_prefixes: dict[str, str] = {}
        """What stands for each input topic in idempotency keys; see `record_id_prefixes`."""
        self.record_topic_ids: dict[str, str] = {}
        """The id of the topic for which each of those prefixes was chosen."""
        self.is_bounded = False
        self.is_stopping = False
        self.visited_numbers: set[int] | None = None
        """The numbers of the tasks that the commit in progress visits; None for all."""
        self.ended: ApplicationEnded | None = None
        self.exit_with_error = exit_with_error
        self.http_url = ""
        self._changelog_topics = changelog_topics
        self._schema_topics = schema_topics
        self._crash_point_hits = 0
        self.callback_topics: dict[tuple[str, str], TopicT] = {}
        """The topic objects of callbacks' synthetic records, by table name and topic name."""
        self.tables_with_late_records: set[str] = set()
        """The tables for which a record of the current epoch was late."""
        self._late: dict[tuple[str, Partition], tuple[int, int]] = {}

    def count_late_records(
        self, store: str, records: int, source: Partition | None, limit_ms: int
    ) -> None:
        """Increase the count of late records of one table or aggregate.

        ``store`` is the name of the table or aggregate, and ``records`` is the number to add.
        ``source`` is their input partition, or None for the writes of a callback. ``limit_ms`` is
        a watermark at which the newest of them would have been on time.
        """
        self.metrics.update(metric_definitions.LATE_RECORDS, records, store)
        if source is not None:
            count, known_ms = self._late.get((store, source), (0, limit_ms))
            self._late[store, source] = count + records, max(known_ms, limit_ms)
        self.tables_with_late_records.add(store)

    def pop_late_record_counts(self) -> dict[tuple[str, Partition], tuple[int, int]]:
        """Return and reset the count and the highest ``limit_ms``, by table and input partition."""
        late, self._late = self._late, {}
        return late

    def get_order_limits_ms(self) -> tuple[int, int]:
        """Return the latest time by which a record is ordered, and the latest that counts."""
        return self.mode.clock.get_order_limits_ms(self.settings.clock_ahead_ms)

    @cached_property
    def is_embedded(self) -> bool:
        """Whether the app runs inside another program, such as a web server, not in a worker."""
        if not self.mode.can_be_embedded:
            return False
        root = self.app.beacon.root
        if root is None or not isinstance(root.data, Worker):
            return True
        return not is_event_loop_run_by_worker(root.data)

    @property
    def backlogs(self) -> Mapping[Partition, Backlog]:
        return {} if self.rescale is None else self.rescale.backlogs

    @property
    def old_partition_times(self) -> tuple[OldPartitionTimes, ...]:
        return () if self.rescale is None else self.rescale.old_times

    @property
    def is_shuffle_settling(self) -> bool:
        """Whether any partition may have records whose state a rescale has yet to move there."""
        return self.rescale is not None and self.rescale.is_shuffle and self.is_rescale_settling

    @property
    def is_rescale_settling(self) -> bool:
        """Whether a rescale has added partitions that must not be read yet.

        The new partitions wait until the table entries have been moved to them.
        """
        return self.rescale is not None and self.rescale.stage is RescaleStage.SETTLING

    @property
    def upgrade_policy(self) -> UpgradePolicy:
        """What a blue/green upgrade allows the current epoch to do."""
        return self.upgrade.policy

    @property
    def has_other_version(self) -> bool:
        """Whether another version of the application may exist, as in a blue/green upgrade.

        If so, internal topic names must include the application id, because both versions have the
        same agent names.
        """
        predecessor = self.upgrade.version_info.after or self.settings.predecessor
        return has_name_suffix() or bool(predecessor)

    @property
    def original_app_id(self) -> str:
        """The id of the application that ``--into`` copies, or "" if this is no copy."""
        return get_original_app_id(str(self.app.conf.id), str(self.app.conf.name))

    @property
    def has_id_in_stream_topics(self) -> bool:
        """Whether the names of the topics of `Stream.group_by` begin with the application id."""
        return self.has_other_version or not self.has_shared_topic_names

    @property
    def is_event_time_frozen(self) -> bool:
        """Whether watermarks must not advance, because of a rescale or an upgrade."""
        return self.is_rescale_settling or self.upgrade.policy.is_event_time_frozen

    @cached_property
    def schemas(self) -> SchemaCache:
        """This process's cache of Schema Registry schemas."""
        settings = self.settings
        return SchemaCache(
            self._create_registry, settings.schema_subjects, settings.schema_registration
        )

    def _create_registry(self) -> RegistryClient:
        settings = self.settings
        if settings.schema_registry is None:
            topics = ", ".join(sorted(self._schema_topics))
            raise ConfigError(
                f"Records of {topics} use Schema Registry schemas, but no "
                "registry is configured. No records were processed. Set "
                'schema_registry="http://registry:8081" on the App. See '
                "'onceflow docs schema-registry'."
            )
        return RegistryClient(
            settings.schema_registry, settings.schema_registry_token, settings.schema_registry_tls
        )

    def exclude_read_only_tables[NamedT: _HasName](self, sources: list[NamedT]) -> list[NamedT]:
        """Return the tables, aggregates and joins in ``sources`` that this worker may write to.

        Only the standby version of a blue/green upgrade has read-only state. That state is either
        copied from the active version, or kept empty until the cutover.
        """
        frozen = self.upgrade.policy.frozen_tables
        return [each for each in sources if each.name not in frozen] if frozen else sources

    @property
    def dead_letter_topic(self) -> str:
        """The topic for records whose retries are exhausted."""
        return dead_letter_topic_name(self.app.conf.id)

    @property
    def default_late_topic(self) -> str | None:
        """The topic for late records without ``late=``; None if nothing sends there."""
        is_used = self.topology.uses_default_late_topic
        return late_topic_name(self.app.conf.id) if is_used else None

    @property
    def own_late_topic(self) -> str | None:
        """The default late topic, unless the program declares it, as it does to read it.

        Like the dead-letter topic, it is then no part of the dataflow.
        """
        name = self.default_late_topic
        return None if name in self.described else name

    @property
    def accepted_app_ids(self) -> tuple[str, ...]:
        """The ids that count as this application when a record names its recipient.

        A header can address a record to one application. For example, replayed dead letters have
        such a header. This application accepts records for its own id. After a blue/green
        upgrade, it also accepts records for the ids in `UpgradeState.predecessor_app_ids`.
        """
        return (str(self.app.conf.id), *self.upgrade.predecessor_app_ids, "")

    @property
    def own_topics(self) -> frozenset[str]:
        """The topics that only this application writes to and reads."""
        changelogs = self._changelog_topics()
        backup = offset_backup_topic_name(self.app.conf.id)
        others = filter(None, [self.dead_letter_topic, self.own_late_topic, backup])
        return frozenset(
            {*self.topology.repartition_topics, *self.upgrade.private_topics, *changelogs, *others}
        )

    @property
    def reset_policy(self) -> OffsetResetPolicy:
        """The offset reset policy for partitions without a committed offset."""
        if self.upgrade.policy.is_shadow or has_name_suffix():
            return OffsetResetPolicy.EARLIEST
        return OffsetResetPolicy(
            self.app.conf.consumer_auto_offset_reset or OffsetResetPolicy.EARLIEST
        )

    def replace_incarnation(self) -> None:
        """Draw a new instance id, and show it in the log and on the status page."""
        previous, self.incarnation = self.incarnation, new_worker_instance_id(env.token_bytes)
        self.former_incarnations |= {previous}
        replace_logged_incarnation_id(previous, self.incarnation)
        log.warning(
            LogEvent.INCARNATION_REPLACED,
            previous=previous,
            meaning="this worker lost partitions without releasing them, so its sinks fence it; it "
            "continues as a new instance, and no data is lost or duplicated",
        )
        self.status_board.rename_incarnation(self.incarnation)

    def report_state(self, state: WorkerState) -> None:
        """Publish the worker's lifecycle state to the health checks and the metrics."""
        if self.ended is not None:
            return
        self.health.worker(state)
        for each in WorkerState:
            self.metrics.update(metric_definitions.WORKER_STATE, each is state, each)

    def fail(self, error: BaseException | None) -> None:
        """Log a fatal error, and stop the worker with the error's exit code.

        Do nothing if ``error`` is None.
        """
        if error is None or self.ended is not None:
            return
        self.health.record_fatal_error(error)
        self.report_state(WorkerState.FAILED)
        if isinstance(error, InvariantViolation):
            self.metrics.update(metric_definitions.INVARIANT_VIOLATIONS, 1)
            log.critical(
                LogEvent.INVARIANT_VIOLATED,
                error=format_error_message(error),
                meaning="this is a bug in onceflow; the current transaction was not committed",
                action="keep the log and the data directory, and report the bug",
            )
        known = isinstance(error, (OnceflowError, InvariantViolation))
        exit_code = error.exit_code if known else 1
        embedded_details = {
            "meaning": "the application has stopped, but the host process keeps running"
        }
        log.critical(
            LogEvent.WORKER_FAILED,
            error=format_error_message(error),
            exit_code=exit_code,
            exc_info=error,
            **(embedded_details if self.is_embedded else {}),
        )
        # Stopping is safe at any moment, because a state store is never ahead of its changelog.
        self.exit_with_error(error, exit_code)

    def crash_if_configured(self, point: CrashPoint) -> None:
        """Kill this process if a test has configured a crash at ``point``.

        The ``crash_point`` setting names a point and a count. With a count of 3, the process dies
        the third time that it reaches the point.
        """
        env.reach(point)
        wanted = self.settings.crash_at
        if wanted is None or wanted.name is not point:
            return
        self._crash_point_hits += 1
        if self._crash_point_hits >= wanted.passing:
            env.signal_self(signal.SIGKILL)


def get_context(app: AppT) -> WorkerContext:
    """Return the context of an app whose broker is ``onceflow://``."""
    return get_component_registry(app)[WorkerContext]


def get_stored_facts(app: AppT) -> StoredFacts:
    """Return what the app's stored data requires. Ask at each use, because it is read late."""
    return get_component_registry(app)[WorkerContext].facts
