"""Renders the status of a worker or coordinator node as a self-contained HTML page.

The page begins with a summary, which the templates call the *verdict*. The summary either says that
all is well, or lists the problems and their remedies.

The style sheet and the refresh script are inline. The content security policy lists their hashes,
and allows no other styles or scripts. The template engine escapes all values. If the script cannot
run, the page reloads itself.

This is the only module that imports jinja2.
"""

from __future__ import annotations

import base64
import hashlib
from collections.abc import Iterator
from dataclasses import dataclass
from datetime import UTC, datetime
from enum import StrEnum
from functools import cache
from importlib.resources import files
from typing import TYPE_CHECKING, Any, Final, cast

from onceflow.http.chart_layout import FlowDirection, layout_topology, layout_trend_plot
from onceflow.limits import PAGE_STALE_S
from onceflow.observe.diagnostics import Diagnostic
from onceflow.observe.status_page_data import WorkerStatusDocument
from onceflow.text_sanitizing import escape_controls, format_duration, format_timestamp

if TYPE_CHECKING:
    from onceflow.observe.coordinator_monitoring import NodeStatusDocument

if TYPE_CHECKING:
    from jinja2 import Environment

PAGE_IN_DOUBT_S = 5.0
"""Age at which the status page highlights an in-doubt transaction. Most take milliseconds."""


TERM_DEFINITIONS: Final = {
    "incarnation": (
        "A worker instance: one start of a worker process. Its transactions carry this id."
    ),
    "lag (records)": "Input records that are not committed yet, including those being processed.",
    "time lag": "Age of the oldest input record that is not committed yet.",
    "last commit": "When output, state and input offsets were last committed, in one transaction.",
    "in doubt": (
        "Sink transactions that are neither committed nor rolled back yet. They normally last "
        "milliseconds. If a worker fails, another worker resolves its transactions."
    ),
    "dead-letter records": (
        "Records that failed permanently and were sent to the dead-letter queue."
    ),
    "topology": (
        "The topics, agents, tables and sinks of the application, and how records flow between "
        "them."
    ),
    "committed offset": "The offset at which processing resumes after a restart or failover.",
    "end offset": (
        "The end of the partition. Transaction markers also occupy offsets, so it can be greater "
        "than the committed offset even when the lag is 0."
    ),
    "event time": "The point that event time has reached, based on the timestamps of the records.",
    "restores": (
        "Tables that are being restored from their changelogs, because the local state is missing "
        "or out of date."
    ),
    "commit epochs": (
        "An epoch is the work between two commits, in one Kafka transaction. It is either "
        "committed as a whole, or aborted and reprocessed."
    ),
    "paused for commit": "How long processing was paused for the commit (the gate was closed).",
    "process": "The agents process records.",
    "seal": "Changed table entries are written to the changelogs.",
    "prepare": "Two-phase-commit sinks prepare their rows, which are not visible yet.",
    "offsets": "The input offsets are added to the transaction.",
    "flush": "The producer waits until Kafka has acknowledged all records.",
    "commit": "Kafka commits the transaction.",
    "coordinator cluster": "A replicated service that logs open and in-doubt sink transactions.",
    "term": "The election term. It increases with every leader election.",
    "leader": "The node that orders the entries of the replicated log.",
    "commit index": "The last log entry that is committed by a majority of the nodes.",
    "applied index": "The last log entry that the node has applied.",
    "sessions": "Open client sessions. A session makes a retried request take effect only once.",
}


_ROLE_HEADLINES: Final[dict[str | None, str]] = {
    "standby": "Not active yet: this version prepares its state, and emits no output",
    "ready": "Ready: this version is about to become active",
    "draining": "Draining: this version finishes its records for the cutover",
    "inactive": "Inactive: this version emits no output, and is kept for a rollback",
}
"""Maps each non-active role in a blue/green upgrade to a headline for the status page.

The headline is shown only if the worker has no problems.
"""

_NO_COMMIT_S = 60.0
"""How long records may wait without a commit before the page reports a problem."""

_AGENTS_NAMED_MAX = 3
"""The maximum number of failing agents that are listed in the status page's summary.

The page's dead-letter section lists more failing agents, up to ``PAGE_ROWS_MAX``.
"""


class ProblemSeverity(StrEnum):
    """Severity of a problem, or of the whole page."""

    GOOD = "good"
    NOTE = "note"
    BAD = "bad"


@dataclass(frozen=True, slots=True)
class StatusProblem:
    """A problem, and what to do about it."""

    level: ProblemSeverity
    what: str
    do: str


@dataclass(frozen=True, slots=True)
class StatusPageSummary:
    """The page's headline and all problems, the most severe first."""

    level: ProblemSeverity
    headline: str
    problems: tuple[StatusProblem, ...]


def build_status_page_summary(
    document: WorkerStatusDocument | NodeStatusDocument,
) -> StatusPageSummary:
    if isinstance(document, WorkerStatusDocument):
        problems = sorted(
            _find_worker_problems(document), key=lambda each: each.level is not ProblemSeverity.BAD
        )
        good = _ROLE_HEADLINES.get(document.role, "Running: everything is committed exactly once")
    else:
        problems = sorted(
            _find_coordinator_node_problems(document),
            key=lambda each: each.level is not ProblemSeverity.BAD,
        )
        good = "Running: this node is up to date"
    if not problems:
        return StatusPageSummary(ProblemSeverity.GOOD, good, ())
    level = problems[0].level
    headline = (
        "Something needs attention" if level is ProblemSeverity.BAD else "Running, with warnings"
    )
    if (
        level is ProblemSeverity.NOTE
        and isinstance(document, WorkerStatusDocument)
        and document.state == "starting"
    ):
        headline = "Starting"
    return StatusPageSummary(level, headline, tuple(problems))


def _find_worker_problems(document: WorkerStatusDocument) -> Iterator[StatusProblem]:
    level = (
        ProblemSeverity.NOTE
        if document.is_live and document.state != "failed"
        else ProblemSeverity.BAD
    )
    for each in document.reasons:
        yield StatusProblem(level, f"{each.what}: {each.why}", each.do)
    if document.facts_age_s is not None and document.facts_age_s > PAGE_STALE_S:
        yield StatusProblem(
            ProblemSeverity.BAD,
            f"this status is {document.facts_age_s:.0f} s old: the event loop is blocked",
            "look for a blocking call in an agent, and make it asynchronous or move it to a thread",
        )
    if document.state == "running" and document.commit_for_s > PAGE_STALE_S:
        yield StatusProblem(
            ProblemSeverity.BAD,
            f"a commit has been in progress for {document.commit_for_s:.0f} s, and processing is "
            "paused until it ends",
            "check that Kafka and the sinks are available; no data is lost, and the worker either "
            "continues or exits so that it can be restarted",
        )
    if document.held_partitions:
        yield StatusProblem(
            ProblemSeverity.BAD,
            f"{_pluralize(document.held_partitions, 'partition')} paused; other partitions are "
            "still being processed",
            "see the reasons under Partitions, and search the log for participant_unavailable or "
            "record_failed",
        )
    yield from _find_in_doubt_problems(document)
    age_s = document.last_commit_age_s
    if document.offset_lag and age_s is not None and age_s > _NO_COMMIT_S:
        yield StatusProblem(
            ProblemSeverity.BAD,
            f"records are waiting, but nothing has been committed for {age_s:.0f} s",
            "search the log for kafka_unreachable and offsets_pending",
        )
    for row in document.failing_agents.rows[:_AGENTS_NAMED_MAX]:
        yield StatusProblem(ProblemSeverity.NOTE, f"{row.agent or 'a stream'}: {row.what}", row.do)
    yield from map(_describe_diagnostic, document.diagnostics)
    yield from _find_cluster_problems(document)


def _describe_diagnostic(found: Diagnostic) -> StatusProblem:
    place = f" ({found.code})" if found.code else ""
    return StatusProblem(
        ProblemSeverity.NOTE, f"{found.selector}: {found.message}{place}", found.fix
    )


def _find_cluster_problems(document: WorkerStatusDocument) -> Iterator[StatusProblem]:
    """Yield the problems of the consumer group and of the coordinator cluster."""
    if document.standby is not None and (count := document.standby.tasks_without_standby):
        yield StatusProblem(
            ProblemSeverity.NOTE,
            f"{_pluralize(count, 'task')} without a warm standby replica",
            "run a worker in another failure domain, and search its log for standby_unavailable",
        )
    if document.crew is not None and document.crew.why:
        yield StatusProblem(
            ProblemSeverity.NOTE, "the consumer group could not be queried", document.crew.why
        )
    if document.crew is not None and document.crew.without_worker.count:
        left = document.crew.without_worker
        yield StatusProblem(
            ProblemSeverity.NOTE,
            f"no worker is assigned to {_pluralize(left.count, 'partition')}, such as "
            f"{left.rows[0]}",
            "run the same version of the application on all workers; restarting a worker that "
            "subscribes to different topics reassigns the partitions",
        )
    if document.group is not None and not document.group.is_connected:
        yield StatusProblem(
            ProblemSeverity.NOTE,
            "the coordinator cluster is unavailable; processing and commits continue without it",
            "check that a majority of its nodes is running: onceflow meta status",
        )
    elif document.group is not None and not all(m.is_reachable for m in document.group.members):
        yield StatusProblem(
            ProblemSeverity.NOTE,
            "a coordinator node is unreachable",
            "restart the node; the cluster stays available while a majority of its nodes is "
            "running",
        )


def _find_in_doubt_problems(document: WorkerStatusDocument) -> Iterator[StatusProblem]:
    old = [row for row in document.in_doubt.rows if (row.age_s or 0.0) > PAGE_IN_DOUBT_S]
    if old:
        yield StatusProblem(
            ProblemSeverity.BAD,
            f"{_pluralize(len(old), 'transaction')} in doubt for more than {PAGE_IN_DOUBT_S:.0f} s",
            f"inspect the oldest: {old[0].command}",
        )


def _pluralize(count: int, what: str) -> str:
    return f"{count:,} {what}" if count == 1 else f"{count:,} {what}s"


def _find_coordinator_node_problems(document: NodeStatusDocument) -> Iterator[StatusProblem]:
    for reason in document.reasons:
        yield StatusProblem(ProblemSeverity.BAD, reason.replace("_", " "), _NODE_ADVICE[reason])
    member = document.member
    if member is None:
        return
    lost = [row for row in member.members if not row.is_reachable]
    if lost:
        yield StatusProblem(
            ProblemSeverity.NOTE,
            "this node has no connection to " + ", ".join(f"node {row.id}" for row in lost),
            "check that those nodes are running and that the network allows connections between "
            "nodes",
        )
    if member.heuristic or member.contradicted:
        yield StatusProblem(
            ProblemSeverity.BAD,
            f"{_pluralize(member.heuristic, 'heuristic outcome')} (a sink contradicts Kafka) and "
            f"{_pluralize(member.contradicted, 'reported decision')} in conflict with the "
            "coordinator's log",
            "list them with 'onceflow txn list'; see 'onceflow docs in-doubt'",
        )


_NODE_ADVICE = {
    "event_loop_stalled": "restart the node, and check its CPU and disk",
    "starting": "wait; the node is reading its log",
    "no_leader_known": (
        "check that a majority of the nodes is running and that they can reach each other"
    ),
    "not_caught_up": "wait; the node is applying the log entries that it missed",
}


CONTENT_TYPE: Final = "text/html"

_FOLDER = files("onceflow.http") / "templates"
_NEVER: Final = "not yet"
_FEW_PER_S: Final = 10
_ROWS_OPEN: Final = 10
"""How many partitions the status page lists before it collapses the rest of the list.

The limit keeps the page usable on small screens.
"""
_PHASES: Final = ("process", "seal", "prepare", "offsets", "flush", "commit")
"""The phases of a transaction, from processing to commit, as shown on the status page."""


def render_status_page(document: WorkerStatusDocument | NodeStatusDocument) -> str:
    is_worker = isinstance(document, WorkerStatusDocument)
    template = _get_jinja_environment().get_template("worker.html" if is_worker else "member.html")
    return template.render(
        it=document,
        verdict=build_status_page_summary(document),
        **(
            _build_plots_and_diagrams(document)
            if isinstance(document, WorkerStatusDocument)
            else {"called": {}}
        ),
        phases=_PHASES,
        style=_read_asset("style.css"),
        script=_read_asset("refresh.js"),
        rows_open=_ROWS_OPEN,
        stale_s=PAGE_STALE_S,
        doubt_s=PAGE_IN_DOUBT_S,
    )


def _build_plots_and_diagrams(document: WorkerStatusDocument) -> dict[str, object]:
    return {
        "called": {node.id: node.label or node.name for node in document.topology.nodes},
        "drawings": [
            ("wide", layout_topology(document.topology, FlowDirection.ACROSS)),
            ("narrow", layout_topology(document.topology, FlowDirection.DOWN)),
        ],
        "rates": layout_trend_plot([(row.age_s, row.records_per_s) for row in document.trend]),
        "waited": layout_trend_plot(
            [(row.age_s, row.offset_lag) for row in document.trend if not row.unmeasured_partitions]
        ),
    }


@cache
def build_content_security_policy() -> str:
    """Return the ``Content-Security-Policy`` of the page."""
    return (
        f"default-src 'none'; style-src '{_hash_asset('style.css')}'; "
        f"script-src '{_hash_asset('refresh.js')}'; connect-src 'self'; img-src data:; "
        "base-uri 'none'; form-action 'none'; frame-ancestors 'none'"
    )


@cache
def _get_jinja_environment() -> Environment:
    # Imported for the first page, because most processes never render one.
    from jinja2 import Environment, StrictUndefined, select_autoescape  # noqa: PLC0415
    from jinja2.loaders import FunctionLoader  # noqa: PLC0415

    environment = Environment(
        loader=FunctionLoader(_read_asset),
        autoescape=select_autoescape(["html"]),
        undefined=StrictUndefined,
        finalize=_sanitize_for_html,
        trim_blocks=True,
        lstrip_blocks=True,
    )
    cast("dict[str, Any]", environment.globals)["words"] = TERM_DEFINITIONS
    filters = cast("dict[str, Any]", environment.filters)
    filters |= {
        "count": format_count,
        "rate": format_rate,
        "duration": format_seconds,
        "percent": format_percent,
        "moment": format_unix_time,
        "clock": format_time_of_day,
    }
    return environment


def _sanitize_for_html(value: object) -> object:
    """Make a string safe to display in HTML; return markup and other values unchanged."""
    return escape_controls(value) if type(value) is str else value


@cache
def _read_asset(name: str) -> str:
    return (_FOLDER / name).read_text("utf-8")


def _hash_asset(name: str) -> str:
    digest = hashlib.sha256(_read_asset(name).encode()).digest()
    return f"sha256-{base64.b64encode(digest).decode()}"


def format_count(number: int | None) -> str:
    """Format a number with thousands separators: 1,234,567."""
    return _NEVER if number is None else f"{number:,}"


def format_rate(per_s: float) -> str:
    """Format a per-second rate as an integer, or with one decimal place if it is below 10."""
    is_small = 0 < per_s < _FEW_PER_S
    return f"{per_s:.1f}" if is_small else f"{per_s:,.0f}"


def format_seconds(seconds: float | None) -> str:
    """Format a duration with two or three significant digits."""
    return _NEVER if seconds is None else format_duration(seconds)


def format_percent(part: float, whole: float) -> str:
    """Format ``part`` as a percentage of ``whole``. Return "100" if ``whole`` is 0."""
    return f"{100 * part / whole:.0f}" if whole else "100"


def format_unix_time(unix_s: float | None) -> str:
    """Format a Unix time in UTC."""
    return _NEVER if unix_s is None else format_timestamp(unix_s)


def format_time_of_day(unix_s: float) -> str:
    """Format a Unix time as the time of day in UTC, with milliseconds."""
    return datetime.fromtimestamp(unix_s, UTC).strftime("%H:%M:%S.%f")[:-3]
