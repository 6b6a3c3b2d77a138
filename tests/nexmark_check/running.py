"""Runs a query's program over a topic of bids, and reads what it put out.

A run ends by itself: when all that the program reads is read and committed, the topics that it
sends to itself included, and its windows are closed.
"""

from __future__ import annotations

import os
import subprocess
import time
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

import orjson

from bench.topics import PARTITIONS
from bench.watch import CommittedOffsets, ProcessTree
from harness.kafka.topics import read_committed_records
from harness.waiting import until
from harness.workers.app_workers import LONG_TIMEOUTS, BoundedRun, Worker
from harness.workers.fork_server import script
from nexmark_check.judge import QUERIES, Form
from onceflow.decisions.commit.crash_points import CrashPoint
from onceflow.decisions.event_time.window_closing_rules import LATE_WINDOWS_HEADER
from onceflow.state.coordinator_token import ensure_token_file
from onceflow.supervisor.embedded_coordinator import (
    build_coordinator_directory_args,
    run_embedded_coordinator,
)

TESTS = Path(__file__).resolve().parents[1]
EXAMPLES = TESTS.parent / "examples"
KILLS = (CrashPoint.AFTER_PRODUCE, CrashPoint.BEFORE_COMMIT, CrashPoint.AFTER_COMMIT)
"""Where a worker is killed in turn, each time in its third epoch: before, at and after the
decision."""

MORE = 12
"""Partitions of a topic that has grown."""

GROWING = {
    "q5": (),
    "q17": ("prices=nexmark_check.running:first_word",),
    "q18": ("times=nexmark_check.running:last_word",),
    "q20": (),
}
"""Queries with state that can move, and which of their tables have other keys than the records."""

PAUSE_S = 8
"""How long a worker waits between two portions of events: longer than `idle_after_ms`."""

EPOCHS = 40
"""At least so many has a run with kills."""


@dataclass(frozen=True)
class Place:
    """Where a program runs: the broker, the topic of bids, the application's id, a directory."""

    bootstrap: str
    bids: str
    app_id: str
    directory: Path


@dataclass(frozen=True)
class Usage:
    """What a run took from its first task until it found nothing left.

    Fields: seconds by the clock; of the processor, None if workers were killed.
    """

    wall_s: float
    cpu_s: float | None


def run(place, names, kills=()):
    """Run queries in one worker until all is read; it is killed at each of ``kills`` on the way.

    Several queries read copies of the topic of bids, named after them.
    """
    with _coordinator(place, names) as coordinator:
        told = {"NEXMARK_QUERIES": ",".join(names), **coordinator}
        if len(names) == 1:
            return _run(place, place.bids, f"nexmark.{names[0]}", kills, told)
        return _run(place, f"{place.bids}-{names[0]}", "nexmark_check.every", kills, told)


@contextmanager
def _coordinator(place, names):
    """Run a coordinator if a query has a two-phase sink, and yield the variables that name it."""
    if all(QUERIES[name].form is not Form.FILES for name in names):
        yield {}
        return
    arguments = build_coordinator_directory_args(place.directory / "coordinator")
    with run_embedded_coordinator(arguments) as addresses:
        yield {
            "ONCEFLOW_COORDINATOR": addresses,
            "ONCEFLOW_COORDINATOR_TOKEN_FILE": str(
                ensure_token_file(place.directory / "coordinator")
            ),
        }


def topics_of(place):
    """The topic of each kind of events."""
    return {kind: place.bids.removesuffix("bid") + kind for kind in ("bid", "person", "auction")}


def environ_of(place):
    """What a query's program reads of its environment."""
    topics = topics_of(place)
    return {
        "PYTHONPATH": os.pathsep.join([str(EXAMPLES), str(TESTS)]),
        "NEXMARK_APP": place.app_id,
        "NEXMARK_BROKER": f"onceflow://{place.bootstrap}",
        "NEXMARK_BIDS": topics["bid"],
        "NEXMARK_PEOPLE": topics["person"],
        "NEXMARK_AUCTIONS": topics["auction"],
    }


def _run(place, source, program, kills, told):
    offsets = CommittedOffsets(place.bootstrap, place.app_id, source)
    environ = environ_of(place) | told
    if kills:
        # It comes back under its name, so that nobody waits for its session to end.
        environ |= {
            **LONG_TIMEOUTS,
            "ONCEFLOW_WORKER_ID": "one",
            "ONCEFLOW_COMMIT_RECORDS": str(max(1, offsets.events // EPOCHS)),
        }
    else:
        environ["ONCEFLOW_ON_ERROR"] = "stop"

    def start(**more):
        return BoundedRun(
            "one", place.directory, environ | more, program=program, place=place.directory
        )

    workers, began_s = [], None
    try:
        for point in [*kills, None]:
            workers.append(start(**({"ONCEFLOW_CRASH_POINT": f"{point}:3"} if point else {})))
            if began_s is None:
                workers[0].wait_log("task_running")
                began_s = time.monotonic()
            if point:
                workers[-1].wait_killed()
        tree = ProcessTree(workers[-1].pid)
        began_cpu_s = tree.cpu_s()
        workers[-1].wait_log("run_over")
        ended_s = time.monotonic()
        cpu_s = None if kills else tree.cpu_s() - began_cpu_s
        code = workers[-1].wait()
        assert code == 0, f"the worker ended with {code}:\n{workers[-1].tail()}"
        return Usage(ended_s - began_s, cpu_s)
    finally:
        offsets.close()
        for worker in workers:
            worker.kill()


def _command(place, name, *words):
    """The exit code and the document of a command about a query's application."""
    told = {**os.environ, **environ_of(place), "NEXMARK_QUERIES": name}
    whole = [script("onceflow"), words[0], f"nexmark.{name}:app", *words[1:], "-o", "json"]
    done = subprocess.run(whole, cwd=place.directory, env=told, capture_output=True, check=False)
    return done.returncode, orjson.loads(done.stdout or b"{}")


def paused(place, name, pause_s=PAUSE_S):
    """Let a worker read all that there is, and wait for more. No topic gets more partitions."""

    def has_caught_up():
        assert worker.running, "the worker has exited"
        return _command(place, name, "lag")[1].get("lag") == 0

    with _coordinator(place, [name]) as coordinator:
        program, environ = f"nexmark.{name}", environ_of(place) | coordinator
        worker = Worker("one", place.directory, environ, program=program, place=place.directory)
        try:
            until(has_caught_up, worker.tail)
            time.sleep(pause_s)
            worker.stop()
        finally:
            worker.kill()
    return dict.fromkeys(topics_of(place), PARTITIONS)


def grown(place, name):
    """Let a worker read all that there is, and give its application more partitions.

    Returns how many the topic of each kind of events has then.
    """
    paused(place, name, pause_s=0)
    keys = [f"--record-key={each}" for each in GROWING[name]]
    wish = [f"{place.bids}={MORE}", "--producers-stopped", "--execute"]
    code, document = _command(place, name, "rescale", *wish, *keys)
    assert code == 0, f"the rescale ended with {code}"
    have_more = {each["topic"] for each in document["topics"]}
    topics = topics_of(place)
    return {kind: MORE if topics[kind] in have_more else PARTITIONS for kind in topics}


def first_word(key):
    """The auction in a key of q17's table."""
    return key.split()[0]


def last_word(key):
    """The auction in a key of q18's table."""
    return key.split()[-1]


def judged(judge, name, place, *, may_be_late=True):
    """What the judge says about the output that a query's program has left."""
    if QUERIES[name].form is Form.FILES:
        return judge.files(name, place.directory / f"nexmark-{name}")
    found = read_committed_records(place.bootstrap, f"nexmark-{name}", PARTITIONS)
    late = []
    if QUERIES[name].has_late:
        late = read_committed_records(place.bootstrap, f"nexmark-{name}-late", PARTITIONS)
        assert may_be_late or not late, f"{len(late)} records are late"
    return judge.documents(
        name,
        [(record.key, record.value) for record in found],
        [(record.value, dict(record.headers)[LATE_WINDOWS_HEADER]) for record in late],
    )
