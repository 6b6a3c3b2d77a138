"""Who runs, on which input, by which command, and how its output is checked."""

from __future__ import annotations

import os
import sys
from dataclasses import dataclass, replace
from enum import Enum
from functools import partial
from typing import TYPE_CHECKING

from bench import state
from bench.peers import quix, streams
from bench.places import PEERS, TESTS
from bench.topics import PARTITIONS

if TYPE_CHECKING:
    from collections.abc import Callable
    from pathlib import Path

COMMIT_MS = 100


class Output(Enum):
    """What a contestant puts out, and so how it is verified."""

    RESULTS = "results"
    """Counts and sums per window."""
    COPIES = "copies"
    """The events themselves."""
    COUNTS = "counts"
    """Nothing but the changelog of a table of counts."""


@dataclass(frozen=True)
class Input:
    """A topic of events. Slow contestants get fewer of the same kind, so that rounds end."""

    name: str
    keys: int
    share: float = 1.0
    least: int = 0
    partitions: int = PARTITIONS

    def events(self, full):
        """How many events the topic has when the full one has ``full``."""
        return max(round(full * self.share), min(full, self.least))


SMALL = Input("1k", 1_000)
LARGE = Input("100k", 100_000)
SMALL_TENTH = Input("1k-tenth", 1_000, 0.1, 60_000)
LARGE_TENTH = Input("100k-tenth", 100_000, 0.1, 60_000)
SMALL_HUNDREDTH = Input("1k-hundredth", 1_000, 0.01, 20_000)
MORE_KEYS = Input("10k-tenth", 10_000, 0.1, 60_000)
MORE_PARTITIONS = Input("1k-tenth-40", 1_000, 0.1, 60_000, partitions=40)


@dataclass(frozen=True)
class Job:
    """One run: addresses and names that the command line is made of."""

    bootstrap: str
    source: str
    output: str
    group: str
    directory: Path
    commit_ms: int = COMMIT_MS


def _ready():
    """Nothing to install: the environment of the project has it."""


def _bare(work):
    program = str(PEERS / "bare_program.py")
    return lambda _, job: [
        sys.executable,
        *(program, work, job.bootstrap, job.source, job.output, job.group),
    ]


def _faust(app):
    return lambda _, job: [
        sys.executable,
        *("-m", "faust", "-A", f"bench.apps.{app}"),
        *("worker", "-l", "warn", "--without-web"),
    ]


@dataclass(frozen=True)
class Contestant:
    """One line of the table.

    ``prepare`` installs or builds what is needed and may raise NotRun; what it returns goes into
    ``command``. ``scheme`` is of the broker URL that Faust programs see. ``layout`` and ``read``
    are for `bench.state`.
    """

    name: str
    title: str
    source: Input
    command: Callable
    output: Output = Output.RESULTS
    prepare: Callable = _ready
    scheme: str = "onceflow"
    tables: int = 1
    broken: str = ""
    layout: str = ""
    read: Callable | None = None

    def environ(self, job):
        """Variables for the process, those of Faust programs included."""
        return {
            "PYTHONPATH": os.pathsep.join(
                [str(TESTS), *filter(None, [os.environ.get("PYTHONPATH")])]
            ),
            "BENCH_GROUP": job.group,
            "BENCH_BROKER": f"{self.scheme}://{job.bootstrap}",
            "BENCH_IN": job.source,
            "BENCH_OUT": job.output,
            "BENCH_DATA": str(job.directory / "state"),
            "BENCH_PARTITIONS": str(self.source.partitions),
            "BENCH_TABLES": str(self.tables),
            "BENCH_BROKEN": self.broken,
            "BENCH_LAYOUT": self.layout,
            "ONCEFLOW_COMMIT_INTERVAL_MS": str(job.commit_ms),
        }

    def checked_topic(self, job):
        """The topic that is compared with the input."""
        return f"{job.group}-count-changelog" if self.output is Output.COUNTS else job.output


BATCH = _faust("aggregate")
CONTESTANTS = (
    Contestant("limit", "client alone: consume + produce", SMALL, _bare("copy"), Output.COPIES),
    Contestant("batch-1k", "ours, batch agent, 1,000 keys", SMALL, BATCH),
    Contestant(
        "streams-1k",
        "Kafka Streams, 1,000 keys",
        SMALL,
        streams.command,
        prepare=streams.prepare,
    ),
    Contestant(
        "streams-transactional-1k",
        "Kafka Streams, its stores transactional",
        SMALL,
        partial(streams.command, transactional=True),
        prepare=streams.prepare,
    ),
    Contestant(
        "quix-1k", "Quix Streams, 1,000 keys", SMALL_TENTH, quix.command, prepare=quix.prepare
    ),
    Contestant("batch-100k", "ours, batch agent, 100,000 keys", LARGE, BATCH),
    Contestant(
        "streams-100k",
        "Kafka Streams, 100,000 keys",
        LARGE,
        streams.command,
        prepare=streams.prepare,
    ),
    Contestant(
        "quix-100k", "Quix Streams, 100,000 keys", LARGE_TENTH, quix.command, prepare=quix.prepare
    ),
    Contestant(
        "record", "ours, agent with a Record, 1 table", SMALL, _faust("record"), Output.COUNTS
    ),
    Contestant(
        "record-bare",
        "client alone with a mapping, the same",
        SMALL,
        _bare("record"),
        Output.COUNTS,
    ),
    Contestant(
        "record-faust",
        "stock Faust, at least once, the same",
        SMALL_HUNDREDTH,
        _faust("record"),
        Output.COUNTS,
        scheme="kafka",
    ),
    Contestant(
        "windowed", "ours, Record, 2 windowed tables, output", SMALL_TENTH, _faust("windowed")
    ),
    Contestant(
        "windowed-bare",
        "client alone with two mappings, the same",
        SMALL_TENTH,
        _bare("windowed"),
    ),
    Contestant(
        "windowed-faust",
        "stock Faust, at least once, the same",
        SMALL_HUNDREDTH,
        _faust("windowed"),
        scheme="kafka",
    ),
)
UNMEASURED = "unmeasured-"
GROWTH = "growth-"
BESIDE = "beside-"
ON_REQUEST = (
    Contestant(
        "unmeasured-batch-1k",
        "ours, batch agent, 1,000 keys, measuring nothing",
        SMALL,
        _faust("unmeasured_aggregate"),
    ),
    Contestant(
        "unmeasured-record",
        "ours, agent with a Record, measuring nothing",
        SMALL,
        _faust("unmeasured_record"),
        Output.COUNTS,
    ),
    *(
        Contestant(
            f"{GROWTH}{name}", title, source, _faust("growing"), Output.COUNTS, tables=tables
        )
        for name, title, source, tables in (
            ("1", "ours, agent with a Record and a table", SMALL_TENTH, 1),
            ("keys", "the same, ten times the keys", MORE_KEYS, 1),
            ("tables", "the same, ten tables changed by each event", SMALL_TENTH, 10),
            ("partitions", "the same, ten times the partitions", MORE_PARTITIONS, 1),
        )
    ),
    *(
        Contestant(
            f"{BESIDE}{broken or 'alone'}",
            title,
            SMALL_TENTH,
            _faust("beside"),
            Output.COUNTS,
            broken=broken,
        )
        for broken, title in (
            ("", "ours, agent with a Record and a table"),
            ("typing-error", "the same beside an agent that raises AttributeError"),
            ("after-a-write", "the same beside one that writes and sends before it raises"),
            ("after-a-wait", "the same beside one that writes, waits and raises"),
            ("away", "the same beside an agent whose service is away"),
            ("hangs", "the same beside an agent whose call hangs"),
        )
    ),
)
"""What metrics cost, how cost grows, and what a broken part costs the others: only if named."""
LATENCY_OF = {"batch": CONTESTANTS[1], "streams": CONTESTANTS[2]}
LATENCY_WITH = {
    "100": (100, 10_000, {}),
    "20": (20, 10_000, {"ONCEFLOW_KAFKA__FETCH_MIN_BYTES": "4000"}),
    "lone": (COMMIT_MS, 3, {}),
}
"""Milliseconds between commits, events per second, and what we are told besides."""
ROUND_TRIP = "round-trip-"
DISTANT = tuple(
    replace(
        each,
        name=f"{ROUND_TRIP}{partitions}-{name}",
        title=f"{each.title}, {partitions} partitions",
        source=Input(f"1k-{partitions}", 1_000, 0.25, partitions=partitions),
    )
    for partitions in (4, 32, 64)
    for name, each in LATENCY_OF.items()
)
"""Those that reach Kafka through a delaying proxy: only if named."""
LARGE_STATE_BY_TIME = ("state-window", "state-session")


def _large_state(name, layout="", read=None, streams_read=None):
    """Ours and Kafka Streams with a row per customer, perhaps in a window or session."""
    where = f" in a {layout}" if layout else ""
    return (
        Contestant(
            name,
            f"ours, a row per customer{where}",
            SMALL,
            _faust("rows"),
            layout=layout,
            read=read,
        ),
        Contestant(
            f"{name}-streams",
            "Kafka Streams, the same",
            SMALL,
            partial(streams.command, program="Rows", layout=layout),
            prepare=streams.prepare,
            layout=layout,
            read=streams_read,
        ),
    )


LARGE_STATE = (
    *_large_state("state-rows"),
    *_large_state("state-window-rows", "window", state.window, state.streams_window),
    *_large_state("state-session-rows", "session", state.session, state.streams_session),
)
"""In the names of turns, the kind of customers stands in place of "rows"."""
CALLS = Contestant(
    "calls-answers", "ours, 200 calls of 1 to 3 s in key order", SMALL, _faust("calls")
)
RESTORING = Contestant("restore", "ours, a table restored", SMALL, _faust("restored"))
FAILOVER = Contestant(
    "failover-onceflow", "ours, standby replicas", replace(SMALL, partitions=6), _faust("failover")
)
FAILOVER_STREAMS = Contestant(
    "failover-streams",
    "Kafka Streams, standby replicas",
    FAILOVER.source,
    partial(streams.command, program="Failover"),
    prepare=streams.prepare,
)
FOLLOWING = Contestant(
    "failover-following", "ours, cost of a replica", replace(SMALL, partitions=1), FAILOVER.command
)
SAVEPOINT = replace(FAILOVER, name="savepoint", title="ours, a savepoint created and restored")
