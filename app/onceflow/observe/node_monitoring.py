"""What a member of the replicated group shows: counts for Prometheus, health, and its status page.

The member's loop publishes a table of numbers several times a second; the HTTP thread renders the
last one. So no other thread reads the member itself, and a table that is not renewed shows that the
loop stands still. Whole values are replaced, never changed, as in ``board``. The
fields of ``MemberDocument`` are an interface (``/status.json``).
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
from onceflow.observe.catalogue import (
    MEMBER_APPEND_DURATION,
    MEMBER_INFO,
    MEMBER_NUMBERS,
    MEMBER_ROLE,
    PREFIX,
    MetricKind,
)
from onceflow.observe.health import HealthVerdict
from onceflow.observe.status_snapshot import DOCUMENT_FORMAT, InDoubtRow, MemberRow, Rows

STALLED_S = 10.0
"""Age of the last table from which on the loop counts as stuck: far above any pause of a member
that still does its work, such as loading a large state."""


class MemberReason(StrEnum):
    """Why a verdict on a member is negative; the values are an interface for scripts."""

    LOOP_STALLED = "event_loop_stalled"
    STARTING = "starting"
    NO_LEADER = "no_leader_known"
    NOT_CAUGHT_UP = "not_caught_up"


class MemberRole(StrEnum):
    """What a member does in the present term."""

    FOLLOWER = "follower"
    PRE_CANDIDATE = "pre_candidate"
    CANDIDATE = "candidate"
    LEADER = "leader"


@dataclass(frozen=True, slots=True)
class MemberIdentity:
    """Identifies the member and its group, and the build that it runs."""

    cluster: str
    member: str
    engine: str
    version: str


@dataclass(frozen=True, slots=True)
class Durations:
    """How long writes took.

    counts: how many lie at or below each bound of ``MEMBER_APPEND_DURATION`` and above the one
        before, then those above the last. total_s: the sum of all.
    """

    counts: tuple[int, ...]
    total_s: float


@dataclass(frozen=True, slots=True)
class MemberSeen:
    """One report of the member's loop for people; indexes are those of its log.

    Fields:
        first_index, last_index: the entries that its log still has.
        sessions: open sessions of clients. clients: connections of clients.
        in_doubt: unfinished two-phase epochs in the register, the oldest first.
        heuristic, contradicted: outcomes that a person has to look into.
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
    members: tuple[MemberRow, ...]
    in_doubt: Rows[InDoubtRow]
    heuristic: int
    contradicted: int
    workers: int


@dataclass(frozen=True, slots=True)
class LeaderChange:
    """A leader (None: there was none), since when (Unix time), and in which term."""

    at_unix_s: float
    term: int
    raft_leader: int | None


@dataclass(frozen=True, slots=True)
class MemberDocument:
    """Everything that a member shows; ``member`` is None before its loop's first report.

    ``leader_changes``: since this process started, the last one first.
    """

    kind: Literal["member"]
    format: int
    is_live: bool
    is_ready: bool
    reasons: tuple[str, ...]
    uptime_s: float
    facts_age_s: float | None
    member: MemberSeen | None
    leader_changes: tuple[LeaderChange, ...]


@dataclass(frozen=True, slots=True)
class MemberFacts:
    """One report of the member's loop.

    numbers: counts and states by name, without the prefix.
    raft_leader: id of the leader; None while none is known.
    lag_entries: committed entries that are not applied here.
    role: its present role.
    appends: how long writes took to be durable; None if it is not known.
    seen: what people are shown; None for a member without a page.
    """

    numbers: Mapping[str, float]
    raft_leader: int | None
    lag_entries: int
    role: MemberRole = MemberRole.FOLLOWER
    appends: Durations | None = None
    seen: MemberSeen | None = None


class MemberView:
    """All that a member shows. ``publish`` is called by its loop, the rest by any thread."""

    def __init__(
        self,
        identity: MemberIdentity,
        *,
        max_lag_entries: int,
        clock: Callable[[], float] | None = None,
    ) -> None:
        self.identity = identity
        self._clock = clock = clock or env.monotonic
        self._max_lag_entries = max_lag_entries
        self._facts: MemberFacts | None = None
        self._changes: tuple[LeaderChange, ...] = ()
        self._started_s = self._published_s = clock()
        self._registry = CollectorRegistry()
        ProcessCollector(registry=self._registry)
        self._registry.register(_Numbers(self))

    def publish(self, facts: MemberFacts, at_unix_s: float = 0.0) -> None:
        """Show ``facts`` from now on; ``at_unix_s`` is their Unix time."""
        before, seen = None if self._facts is None else self._facts.seen, facts.seen
        if seen is not None and (
            before is None or (before.term, before.raft_leader) != (seen.term, seen.raft_leader)
        ):
            change = LeaderChange(at_unix_s, seen.term, seen.raft_leader)
            self._changes = (change, *self._changes[: PAGE_ROWS_MAX - 1])
        self._facts = facts
        self._published_s = self._clock()

    @property
    def facts(self) -> MemberFacts | None:
        """The last facts; None before the first."""
        return self._facts

    def exposition(self) -> bytes:
        """Render everything in Prometheus' text format, of ``EXPOSITION_CONTENT_TYPE``."""
        return generate_latest(self._registry)

    def live(self) -> HealthVerdict:
        """Return whether the member's loop runs; if not, the process should be restarted."""
        return self._verdict([MemberReason.LOOP_STALLED] if self._is_stalled else [])

    def ready(self) -> HealthVerdict:
        """Return whether the member can serve: there is a leader, and the member is not behind."""
        facts = self._facts
        reasons: list[MemberReason] = [MemberReason.LOOP_STALLED] if self._is_stalled else []
        if facts is None:
            reasons.append(MemberReason.STARTING)
        else:
            if facts.raft_leader is None:
                reasons.append(MemberReason.NO_LEADER)
            if facts.lag_entries > self._max_lag_entries:
                reasons.append(MemberReason.NOT_CAUGHT_UP)
        return self._verdict(reasons)

    def document(self) -> MemberDocument:
        """Return everything that the page shows at this moment."""
        live, ready = self.live(), self.ready()
        seen = None if self._facts is None else self._facts.seen
        now_s = self._clock()
        return MemberDocument(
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

    def _verdict(self, reasons: list[MemberReason]) -> HealthVerdict:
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


class _Numbers(Collector):
    """The last facts as metrics; before the first ones only the member's identity."""

    def __init__(self, view: MemberView) -> None:
        self._view = view

    def collect(self) -> Iterator[Metric]:
        identity, facts = self._view.identity, self._view.facts
        info = InfoMetricFamily(MEMBER_INFO.name.removesuffix("_info"), MEMBER_INFO.meaning)
        info.add_metric([], asdict(identity))
        yield info
        if facts is None:
            return
        roles = GaugeMetricFamily(MEMBER_ROLE.name, MEMBER_ROLE.meaning, labels=MEMBER_ROLE.labels)
        for role in MemberRole:
            roles.add_metric([role.value], float(facts.role is role))
        yield roles
        if facts.appends is not None:
            yield _histogram(facts.appends)
        for spec in MEMBER_NUMBERS:
            value = facts.numbers.get(spec.name.removeprefix(PREFIX))
            if value is None:
                continue
            counts = spec.kind is MetricKind.COUNTER
            make = CounterMetricFamily if counts else GaugeMetricFamily
            yield make(spec.name, spec.meaning, value=value)


def _histogram(durations: Durations) -> Metric:
    below = list(accumulate(durations.counts))
    bounds = [*map(str, MEMBER_APPEND_DURATION.buckets), "+Inf"]
    return HistogramMetricFamily(
        MEMBER_APPEND_DURATION.name,
        MEMBER_APPEND_DURATION.meaning,
        buckets=[(bound, float(count)) for bound, count in zip(bounds, below, strict=True)],
        sum_value=durations.total_s,
    )
