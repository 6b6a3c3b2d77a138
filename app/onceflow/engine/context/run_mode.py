"""How each host of the engine differs from a worker in production, and why.

The hosts are a worker, the test driver, the simulation, ``onceflow try`` and ``onceflow replay``. A
host passes its `RunMode` to `EngineComponents.set_mode` before the application starts. Components
read ``context.mode`` at each use, and never ask which host they run in.

Besides its mode, a host decides only what the engine is connected to: the Kafka clients, and
whether a fatal error ends the process.
"""

from __future__ import annotations

from collections.abc import Callable, Hashable, Mapping
from dataclasses import dataclass, field, replace
from typing import TYPE_CHECKING, Final, Protocol

from onceflow.environment import env
from onceflow.kafka.records import RecordRun
from onceflow.limits import ORDER_AHEAD_MS_MAX
from onceflow.settings import ShadowCalls

if TYPE_CHECKING:
    from onceflow.decisions.event_time.watermarks import FeedingTopics
    from onceflow.engine.metadata.values import PatternTopic
    from onceflow.errors import ConfigError
    from onceflow.ids import TaskId

type RecordedWatermarks = "Callable[[TaskId, set[FeedingTopics]], Mapping[FeedingTopics, int]]"
"""Returns the watermarks that the tables of a task originally had, by their input topics."""

DEBUGGER_TIMEOUT_S: Final = 86_400.0
"""The timeout for processing in a replay: one day, because the user may be in a debugger."""

_HOUR_MS: Final = 3_600_000


class Clock:
    """The time by which event time advances and records wait: that of the worker's machine.

    Retries, the processing timeout and the commit interval use ``env`` directly, so no host can
    stop their time.

    Attributes:
        ahead_ms: How far this clock, and that of the brokers, is ahead of the machine's.
    """

    ahead_ms = 0

    def wall_ms(self) -> int:
        """Return the Unix time."""
        return int(env.time() * 1000)

    def process_ms(self) -> int:
        """Return the monotonic time, which measures idle periods and waits for tables."""
        return int(env.monotonic() * 1000)

    def age_ms(self, event_ms: int) -> int:
        """Return how far an event time is in the past."""
        return max(0, self.wall_ms() - event_ms)

    def get_order_limits_ms(self, tolerance_ms: int) -> tuple[int, int]:
        """Return the time at which sort keys are capped, and the latest plausible event time."""
        return self.wall_ms() + ORDER_AHEAD_MS_MAX, self.wall_ms() + tolerance_ms


class RecordedCallbackFailures(Protocol):
    """The callbacks and rows that a replay leaves out. ``identity`` is the same in each attempt."""

    def has_row(self, row: RecordRun, identity: Hashable, *, has_exact_time: bool) -> bool: ...

    def has_call(
        self, table: str, key: bytes, stored: bytes | None, identity: Hashable
    ) -> bool: ...


@dataclass(frozen=True, slots=True, kw_only=True)
class RunMode:
    """What a host may change in the engine's behaviour. The defaults are those of a worker.

    Attributes:
        settings: The onceflow settings that replace the application's.
        faust_settings: The Faust settings that replace the application's.
        can_be_embedded: Whether the application may run inside another program, which a fatal
            error must not end.
        tunes_process: Whether the worker configures the garbage collector, and flushes the
            process's log handlers before a fatal exit.
        needs_coordinator: Whether two-phase sinks get an embedded coordinator if they have none.
        enforces_size_limits: Whether entries and records must fit Kafka's size limits.
        probes_topics: Whether the first record of a shared topic is paced; see `reader_pacing`.
        backs_off_after_aborts: Whether a partition pauses after its record has caused an abort.
        outage_failures_max: After how many failures a record stops waiting for a service that its
            agent waits for by default. None leaves that to the outcomes of other calls.
        spaces_watermark_commits: Whether commits that only pass on watermarks keep an interval.
        skips_quiet_tasks: Whether most commits visit only the tasks with news; see `commit_scope`.
        progress_poll_s: The interval between polls for end offsets. None lets each poll choose.
        waits_for_producers: Whether a sort allows for input that is about to be written.
        waits_for_full_lists: Whether the test driver waits for the ``within`` of ``take()``.
        waits_for_sources: Whether readers of an intermediate topic wait for its senders.
        views_wait_for_commit: Whether sends outside background work return only after their commit.
        follows_global_tables: Whether records wait until the replicas of global tables catch up.
        counts_dead_letters: Whether the dead-letter queue is read for a gauge.
        reads_close_times: Whether the metadata says how far windows with ``expires=`` are closed.
        has_peers: Whether other workers may have the partitions that this one lacks.
        recorded_watermarks: Replaces the computation of the tables' watermarks.
        recorded_failures: Tells which callbacks and rows the original run has dead-lettered.
        recorded_pattern_topics: Replaces the stored list of the topics that match a pattern.
        on_repeated_call: If set, the records were processed before, so an external call would be a
            duplicate. The function gets the error of a blocked call, and must stop the run.
    """

    clock: Clock = field(default_factory=Clock)
    settings: Mapping[str, object] = field(default_factory=dict[str, object])
    faust_settings: Mapping[str, object] = field(default_factory=dict[str, object])
    can_be_embedded: bool = True
    tunes_process: bool = True
    needs_coordinator: bool = True
    enforces_size_limits: bool = True
    probes_topics: bool = True
    backs_off_after_aborts: bool = True
    outage_failures_max: int | None = None
    spaces_watermark_commits: bool = True
    skips_quiet_tasks: bool = True
    progress_poll_s: float | None = None
    waits_for_producers: bool = True
    waits_for_full_lists: bool = True
    waits_for_sources: bool = True
    views_wait_for_commit: bool = True
    follows_global_tables: bool = True
    counts_dead_letters: bool = True
    reads_close_times: bool = True
    has_peers: bool = True
    recorded_watermarks: RecordedWatermarks | None = None
    recorded_failures: RecordedCallbackFailures | None = None
    recorded_pattern_topics: Mapping[str, PatternTopic] | None = None
    on_repeated_call: Callable[[ConfigError], None] | None = None


WORKER: Final = RunMode()

_GUEST: Final = replace(
    WORKER,
    settings={"http": "off"},  # Nothing may listen on a port, here and in `web_enabled`.
    faust_settings={
        "web_enabled": False,
        "topic_allow_declare": True,  # The cluster begins without topics.
    },
    can_be_embedded=False,  # The host must see the error with which a worker would exit.
    tunes_process=False,  # The process belongs to the host.
    needs_coordinator=False,  # Recovery does not depend on it.
)
"""What all hosts without a real Kafka cluster have in common."""

SIMULATION: Final = replace(
    _GUEST,
    settings={**_GUEST.settings, "coordinator": None},  # The simulation has no sockets.
    views_wait_for_commit=False,  # Nor has it requests, and its scripts run on other threads.
)
"""A simulated worker. It keeps the worker's clock, because the simulation replaces ``env``."""

SIMULATE_COMMAND: Final = replace(
    SIMULATION,
    settings={**SIMULATION.settings, "strict": False},  # The report lists all diagnostics.
)
"""A simulated worker of ``onceflow simulate``."""

SIMULATE_COMMAND_ORDER: Final = replace(
    SIMULATE_COMMAND,
    waits_for_producers=False,  # The input is fed in order, so the wait would only cost time.
)
"""The same, in the runs that compare live input with a backlog."""


def build_test_mode(clock: Clock, *, enforces_size_limits: bool) -> RunMode:
    """Return the mode of `TopologyDriver`, whose results must not depend on the machine's speed."""
    return replace(
        _GUEST,
        clock=clock,  # Only the test says that time passes.
        settings={
            **_GUEST.settings,
            "state_history": "off",  # Nothing can replay a log in memory.
            "standby_replicas": 0,  # There is no other worker.
            # The driver commits, so that a test has the same epochs in every run.
            "commit_interval_ms": _HOUR_MS,
            "commit_interval_max_ms": _HOUR_MS,
            "commit_early_ms": _HOUR_MS,
        },
        enforces_size_limits=enforces_size_limits,  # The limits of the real topics are unknown.
        probes_topics=False,  # The order of agents would depend on how fast they are.
        backs_off_after_aborts=False,  # An epoch stays open while the test does other things.
        outage_failures_max=10,  # A test cannot wait for minutes.
        spaces_watermark_commits=False,  # The clock stands still between two commits.
        skips_quiet_tasks=False,  # Each commit must see the time that the test has set.
        progress_poll_s=0.001,  # A poll of the log in memory costs nothing.
        waits_for_producers=False,  # No record arrives while the test waits for results.
        views_wait_for_commit=False,  # The test commits, after the view has responded.
        counts_dead_letters=False,  # Nothing scrapes the gauge.
        has_peers=False,  # The log in memory has one reader.
    )


def build_try_mode(test: RunMode) -> RunMode:
    """Return the mode of ``onceflow try``, which runs in the test driver."""
    return replace(
        test,
        settings={
            **test.settings,
            "retries_max": 0,  # The user waits for the error.
            "strict": False,  # The command lists all diagnostics.
        },
        waits_for_full_lists=False,  # The next line is fed only after the results of this one.
    )


def build_replay_mode(
    test: RunMode,
    recorded_watermarks: RecordedWatermarks,
    recorded_failures: RecordedCallbackFailures,
    on_repeated_call: Callable[[ConfigError], None],
    *,
    pattern_topics: Mapping[str, PatternTopic],
    is_whole: bool,
    with_calls: bool,
) -> RunMode:
    """Return the mode of ``onceflow replay`` and ``onceflow audit``, which run in the test driver.

    The clock of ``test`` must show the time of the commit that is being replayed.
    """
    return replace(
        test,
        settings={
            **build_try_mode(test).settings,
            "record_timeout_s": DEBUGGER_TIMEOUT_S,
            "shadow_calls": ShadowCalls.ALLOW if with_calls else ShadowCalls.REFUSE,
        },
        outage_failures_max=0,  # The user waits for the error.
        waits_for_full_lists=False,  # The original commit has delivered them.
        waits_for_sources=is_whole,  # Otherwise intermediate topics have their recorded content.
        follows_global_tables=False,  # Replicas stay at the start; lookups find changes in tasks.
        reads_close_times=False,  # They describe the present.
        recorded_watermarks=recorded_watermarks,  # The same records must be late.
        recorded_failures=recorded_failures,  # They never took effect.
        recorded_pattern_topics=pattern_topics,  # Topics in memory cannot show whose they are.
        on_repeated_call=on_repeated_call,  # The original run has made the calls.
    )
