"""A coordinator node's Prometheus metrics, health checks and status page data.

The node's event loop publishes a status report several times a second. The HTTP thread reads only
the latest report, never the node itself. An old report therefore reveals a stalled event loop.

Reports are immutable, as in ``status_page_data``. The fields of ``NodeStatusDocument`` are a public
interface (``/status.json``).
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from dataclasses import asdict, dataclass
from enum import StrEnum
from itertools import accumulate
from typing import Literal, cast

from prometheus_client import CollectorRegistry, Metric, ProcessCollector, generate_latest
from prometheus_client.core import (
    CounterMetricFamily,
    GaugeMetricFamily,
    HistogramMetricFamily,
    InfoMetricFamily,
)
from prometheus_client.registry import Collector

from onceflow.environment import env
from onceflow.limits import PAGE_ROWS_MAX
from onceflow.observe.health import HealthVerdict
from onceflow.observe.metric_definitions import (
    MEMBER_APPEND_DURATION,
    MEMBER_INFO,
    MEMBER_NUMBERS,
    MEMBER_ROLE,
    NODE_METRIC_PREFIX,
    MetricKind,
)
from onceflow.observe.status_page_data import (
    DOCUMENT_FORMAT,
    CoordinatorNodeRow,
    InDoubtTransactionRow,
    TruncatedRows,
)

STALLED_S = 10.0
"""A coordinator node counts as stalled if its last status report is older than this.

The node's event loop publishes the reports. The limit is much longer than any normal pause, such as
loading a large state.
"""


class NodeHealthReason(StrEnum):
    """The reason why a coordinator node's health check fails.

    The values are a public interface, because scripts depend on them.
    """

    LOOP_STALLED = "event_loop_stalled"
    STARTING = "starting"
    NO_LEADER = "no_leader_known"
    NOT_CAUGHT_UP = "not_caught_up"


class NodeRole(StrEnum):
    """A coordinator node's Raft role in the current term, such as leader or follower."""

    FOLLOWER = "follower"
    PRE_CANDIDATE = "pre_candidate"
    CANDIDATE = "candidate"
    LEADER = "leader"


@dataclass(frozen=True, slots=True)
class NodeIdentity:
    """Identifies a coordinator node, its cluster, and the onceflow build that it runs."""

    cluster: str
    member: str
    engine: str
    version: str


@dataclass(frozen=True, slots=True)
class WriteLatencyHistogram:
    """A histogram of how long a coordinator node's log writes take.

    Fields:
        counts: the number of writes in each bucket of ``MEMBER_APPEND_DURATION``, not cumulative.
            An extra last item counts the writes that exceed the highest bucket.
        total_s: the sum of all durations.
    """

    counts: tuple[int, ...]
    total_s: float


@dataclass(frozen=True, slots=True)
class NodeStatusDetails:
    """The details that a coordinator node shows on its status page.

    Fields:
        first_index, last_index: the range of entries that the node's Raft log still contains.
        sessions: the number of open client sessions.
        clients: the number of open client connections.
        in_doubt: the unfinished two-phase commits in the transaction log, oldest first.
        heuristic: the number of two-phase commits with a heuristic outcome. An operator must
            investigate them.
        contradicted: how often a reported outcome (commit or abort) contradicted the transaction
            log. An operator must investigate these too.
    """

    id: int
    cluster: str
    engine: str
    version: str
    role: str
    term: int
    raft_leader: int | None
    commit_index: int
    applied_index: int
    first_index: int
    last_index: int
    is_joint: bool
    sessions: int
    clients: int
    members: tuple[CoordinatorNodeRow, ...]
    in_doubt: TruncatedRows[InDoubtTransactionRow]
    heuristic: int
    contradicted: int
    workers: int


@dataclass(frozen=True, slots=True)
class LeaderChange:
    """A change of the coordinator cluster's Raft leader.

    Fields:
        at_unix_s: The Unix time of the change.
        term: The Raft term.
        raft_leader: The new leader's id; None if there is no leader.
    """

    at_unix_s: float
    term: int
    raft_leader: int | None


@dataclass(frozen=True, slots=True)
class NodeStatusDocument:
    """The contents of a coordinator node's ``/status.json``.

    Fields:
        member: the node's details; None until the node's event loop has published a report.
        leader_changes: the most recent changes of leader, newest first.
    """

    kind: Literal["member"]
    format: int
    is_live: bool
    is_ready: bool
    reasons: tuple[str, ...]
    uptime_s: float
    facts_age_s: float | None
    member: NodeStatusDetails | None
    leader_changes: tuple[LeaderChange, ...]


@dataclass(frozen=True, slots=True)
class NodeStatusReport:
    """The status values that a coordinator node's event loop publishes at one time.

    Fields:
        numbers: the node's counters and gauges, by metric name without the prefix.
        raft_leader: the id of the leader; None while no leader is known.
        lag_entries: the number of committed entries that this node has not yet applied.
        role: the node's current role.
        appends: how long log writes took to become durable; None if unknown.
        seen: the details for the status page; None if the node has no status page.
    """

    numbers: Mapping[str, float]
    raft_leader: int | None
    lag_entries: int
    role: NodeRole = NodeRole.FOLLOWER
    appends: WriteLatencyHistogram | None = None
    seen: NodeStatusDetails | None = None


class NodeMonitor:
    """Provides a coordinator node's metrics, health checks and status document.

    The node's event loop supplies the values by calling ``publish``. Any thread may read them.
    """

    def __init__(
        self,
        identity: NodeIdentity,
        *,
        max_lag_entries: int,
        clock: Callable[[], float] | None = None,
    ) -> None:
        self.identity = identity
        self._clock = clock = clock or env.monotonic
        self._max_lag_entries = max_lag_entries
        self._facts: NodeStatusReport | None = None
        self._changes: tuple[LeaderChange, ...] = ()
        self._started_s = self._published_s = clock()
        self._registry = CollectorRegistry()
        ProcessCollector(registry=self._registry)
        self._registry.register(_NodeMetricsCollector(self))

    def publish(self, facts: NodeStatusReport, at_unix_s: float = 0.0) -> None:
        """Replace the node's current report; ``at_unix_s`` is the report's Unix time."""
        before, seen = None if self._facts is None else self._facts.seen, facts.seen
        if seen is not None and (
            before is None or (before.term, before.raft_leader) != (seen.term, seen.raft_leader)
        ):
            change = LeaderChange(at_unix_s, seen.term, seen.raft_leader)
            self._changes = (change, *self._changes[: PAGE_ROWS_MAX - 1])
        self._facts = facts
        self._published_s = self._clock()

    @property
    def facts(self) -> NodeStatusReport | None:
        """The most recent report; None before the first."""
        return self._facts

    def render_prometheus(self) -> bytes:
        """Render all metrics in Prometheus' text format; see ``EXPOSITION_CONTENT_TYPE``."""
        return generate_latest(self._registry)

    def check_liveness(self) -> HealthVerdict:
        """Return whether the node's event loop is still publishing status reports.

        If the check fails, the process should be restarted.
        """
        return self._build_health_verdict(
            [NodeHealthReason.LOOP_STALLED] if self._is_stalled else []
        )

    def check_readiness(self) -> HealthVerdict:
        """Return whether the node can serve requests: it knows a leader and is caught up."""
        facts = self._facts
        reasons: list[NodeHealthReason] = (
            [NodeHealthReason.LOOP_STALLED] if self._is_stalled else []
        )
        if facts is None:
            reasons.append(NodeHealthReason.STARTING)
        else:
            if facts.raft_leader is None:
                reasons.append(NodeHealthReason.NO_LEADER)
            if facts.lag_entries > self._max_lag_entries:
                reasons.append(NodeHealthReason.NOT_CAUGHT_UP)
        return self._build_health_verdict(reasons)

    def build_document(self) -> NodeStatusDocument:
        """Build the node's current status document."""
        live, ready = self.check_liveness(), self.check_readiness()
        seen = None if self._facts is None else self._facts.seen
        now_s = self._clock()
        return NodeStatusDocument(
            kind="member",
            format=DOCUMENT_FORMAT,
            is_live=live.ok,
            is_ready=ready.ok,
            reasons=tuple(cast("list[str]", ready.document["reasons"])),
            uptime_s=round(now_s - self._started_s, 3),
            facts_age_s=None if seen is None else round(now_s - self._published_s, 3),
            member=seen,
            leader_changes=self._changes,
        )

    @property
    def _is_stalled(self) -> bool:
        return self._clock() - self._published_s > STALLED_S

    def _build_health_verdict(self, reasons: list[NodeHealthReason]) -> HealthVerdict:
        facts = self._facts
        return HealthVerdict(
            ok=not reasons,
            document={
                "ok": not reasons,
                "reasons": [reason.value for reason in reasons],
                "leader": None if facts is None else facts.raft_leader,
                "lag_entries": None if facts is None else facts.lag_entries,
            },
        )


class _NodeMetricsCollector(Collector):
    """Exports a coordinator node's latest status report as Prometheus metrics.

    Until the first report, only the node's identity is exported.
    """

    def __init__(self, monitor: NodeMonitor) -> None:
        self._monitor = monitor

    def collect(self) -> Iterator[Metric]:
        identity, facts = self._monitor.identity, self._monitor.facts
        info = InfoMetricFamily(MEMBER_INFO.name.removesuffix("_info"), MEMBER_INFO.meaning)
        info.add_metric([], asdict(identity))
        yield info
        if facts is None:
            return
        roles = GaugeMetricFamily(MEMBER_ROLE.name, MEMBER_ROLE.meaning, labels=MEMBER_ROLE.labels)
        for role in NodeRole:
            roles.add_metric([role.value], float(facts.role is role))
        yield roles
        if facts.appends is not None:
            yield _build_write_latency_histogram(facts.appends)
        for spec in MEMBER_NUMBERS:
            value = facts.numbers.get(spec.name.removeprefix(NODE_METRIC_PREFIX))
            if value is None:
                continue
            counts = spec.kind is MetricKind.COUNTER
            make = CounterMetricFamily if counts else GaugeMetricFamily
            yield make(spec.name, spec.meaning, value=value)


def _build_write_latency_histogram(durations: WriteLatencyHistogram) -> Metric:
    below = list(accumulate(durations.counts))
    bounds = [*map(str, MEMBER_APPEND_DURATION.buckets), "+Inf"]
    return HistogramMetricFamily(
        MEMBER_APPEND_DURATION.name,
        MEMBER_APPEND_DURATION.meaning,
        buckets=[(bound, float(count)) for bound, count in zip(bounds, below, strict=True)],
        sum_value=durations.total_s,
    )
