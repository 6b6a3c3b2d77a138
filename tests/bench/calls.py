"""Slow calls in key order: their rate, and what calls that hang cost a counter in their worker."""

from __future__ import annotations

import time
from collections import defaultdict
from contextlib import ExitStack, closing

import orjson
from confluent_kafka import Consumer

from bench.load import fill_events
from bench.places import RunFailed
from bench.topics import make_topics, read_columns
from bench.verify import last_counts
from bench.watch import LOOK_S, CommittedOffsets, ProcessTree

TICKETS, KEYS = 20_000, 5_000
WARM_UP_S = 5.0
HANGING = {"own": "its own topic", "same": "the counter's topic"}
"""What the agent whose calls hang reads."""


def measure_answers(job, start, size):
    """Measure the answers per second that a ``read_committed`` consumer receives."""
    make_topics(job.bootstrap, [job.source])
    _fill_tickets(job)
    settings = {"group.id": f"{job.group}-reader", "auto.offset.reset": "earliest"}
    with closing(Consumer({"bootstrap.servers": job.bootstrap, **settings})) as consumer:
        consumer.subscribe([job.output])
        with start(job, {"BENCH_HANGS": ""}) as process:
            _wait_for(lambda: _count_received(consumer, LOOK_S), process, size.bound_s)
            _count_received(consumer, WARM_UP_S)
            tree = ProcessTree(process.pid)
            before_s = tree.cpu_s()
            answered = _count_received(consumer, size.latency_s)
            cpu_s, peak_mb = tree.cpu_s() - before_s, tree.peak_rss_mb()
    return {
        "per_wall_s": round(answered / size.latency_s, 1),
        "per_cpu_s": round(answered / cpu_s),
        "peak_rss_mb": peak_mb,
        "verified": _has_right_answers(job),
    }


def measure_hanging(jobs, start, size, hangs):
    """Run a worker without the hanging agent and one with it at once; compare their counters."""
    for job in jobs:
        _fill_tickets(job)
    with ExitStack() as stack:
        offsets = [
            stack.enter_context(closing(CommittedOffsets(job.bootstrap, job.group, job.source)))
            for job in jobs
        ]
        with (
            start(jobs[0], {"BENCH_HANGS": ""}) as alone,
            start(jobs[1], {"BENCH_HANGS": hangs}) as beside,
        ):
            _wait_for(offsets[0].done, alone, size.bound_s)
            _wait_for(offsets[1].done, beside, size.bound_s)
            trees = ProcessTree(alone.pid), ProcessTree(beside.pid)
            before_s = [tree.cpu_s() for tree in trees]
            wall_s, (without, counted) = _count_committed(offsets, size.latency_s)
            cpu_s = [tree.cpu_s() - each for tree, each in zip(trees, before_s, strict=True)]
            if not (without and alone.alive() and beside.alive()):
                raise RunFailed(f"a counter ended early: {alone.log_tail()}\n{beside.log_tail()}")
            peak_mb = trees[1].peak_rss_mb()
        is_counted = [*map(_sum_counts, jobs)] == [each.done() for each in offsets]
    return {
        "wall_s": round(wall_s, 1),
        "per_wall_s": round(counted / wall_s),
        "alone_per_wall_s": round(without / wall_s),
        "cores_by_worker": [round(each / wall_s, 2) for each in cpu_s],
        "kept_share": round(counted / without, 3),
        "peak_rss_mb": peak_mb,
        "verified": is_counted and all(map(_has_right_answers, jobs)),
    }


def _fill_tickets(job):
    make_topics(job.bootstrap, [job.output])
    fill_events(job.bootstrap, f"{job.group}-tickets", TICKETS, KEYS)


def _wait_for(has_progress, process, bound_s):
    until_s = time.monotonic() + bound_s
    while not has_progress():
        if not process.alive() or time.monotonic() > until_s:
            raise RunFailed(f"nothing was committed; its log: {process.log_tail()}")
        time.sleep(LOOK_S)


def _count_received(consumer, duration_s):
    return sum(not each.error() for each in consumer.consume(TICKETS, duration_s))


def _count_committed(offsets, limit_s):
    """Return the time until the limit or the end of an input, and each group's events in it."""
    first = last = [each.done() for each in offsets]
    begun_s = time.monotonic()
    while max(last) < offsets[0].events and time.monotonic() < begun_s + limit_s:
        time.sleep(LOOK_S)
        last = [each.done() for each in offsets]
    return time.monotonic() - begun_s, [b - a for a, b in zip(first, last, strict=True)]


def _sum_counts(job):
    return last_counts(read_columns(job.bootstrap, f"{job.group}-count-changelog"))["n"].sum()


def _has_right_answers(job):
    """Return whether each key's first tickets were answered once, in order, with their history."""
    tickets = _read_by_key(job.bootstrap, f"{job.group}-tickets")
    return all(
        answers == [[n, each["ts"]] for n, each in enumerate(tickets[key][: len(answers)])]
        for key, answers in _read_by_key(job.bootstrap, job.output).items()
    )


def _read_by_key(bootstrap, topic):
    found = defaultdict(list)
    for keys, values in read_columns(bootstrap, topic):
        for key, value in zip(keys, values, strict=True):
            found[key].append(orjson.loads(value))
    return found
