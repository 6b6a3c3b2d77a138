"""A frontier never passes a record that existed when the wait began, and always ends the wait."""

from __future__ import annotations

from random import Random

import pytest

from harness.sampling import seeds
from onceflow.decisions.order.sort_state import LAST_KEY, NO_KEY, get_key_time_ms
from onceflow.decisions.order.wait_graph import WaitGraph
from onceflow.decisions.progress.bounds import Poll
from onceflow.decisions.progress.source_progress import PartitionSnapshot, SourceProgress
from onceflow.decisions.progress.tracker import PartitionProgress, ProgressTracker, Scope, Target
from onceflow.ids import Partition

LAST = Partition("last", 0)


def create_tracker():
    tracker = ProgressTracker()
    return tracker, tracker.partitions.setdefault(LAST, PartitionProgress())


def test_an_end_counts_only_if_it_was_requested_after_the_arrival_and_has_been_reached():
    tracker, at = create_tracker()
    tracker.add_ends(Scope.COMMITTED, Poll(10, 0, {}), {LAST: 5})
    assert at.find_frontier(Scope.COMMITTED, 5, 10) == LAST_KEY
    assert at.find_frontier(Scope.COMMITTED, 5, 11) == NO_KEY
    assert at.find_frontier(Scope.COMMITTED, 4, 10) == NO_KEY
    assert at.find_frontier(Scope.WRITTEN, 5, 10) == NO_KEY
    tracker.add_ends(Scope.COMMITTED, Poll(12, 0, {}), {LAST: 3})  # Kafka has lost records.
    assert at.find_frontier(Scope.COMMITTED, 3, 10) == LAST_KEY


def test_a_reader_that_is_always_far_behind_still_advances():
    tracker, at = create_tracker()
    for second in range(2000):
        at.fetched_to = max(0, second - 200)
        tracker.add_ends(Scope.COMMITTED, Poll(second, 0, {}), {LAST: second})
    assert at.find_frontier(Scope.COMMITTED, at.fetched_to, 1500) == LAST_KEY


def test_a_source_is_waited_for_while_it_has_lag_or_has_just_advanced():
    slow, fast = Partition("in", 0), Partition("in", 1)
    progress = SourceProgress(
        WaitGraph({}, {}, {}, {}).build_upstream(["in"], {"in": 2}), lambda _: 1.0
    )

    def poll(at_s, offset, fast_offset=10):
        snapshots = {
            slow: PartitionSnapshot(offset, 10, 100 + offset),
            fast: PartitionSnapshot(fast_offset, fast_offset, 500 + fast_offset),
        }
        progress.add_poll(Poll(at_s, 1000, {}), snapshots)
        return progress.bounds[0].key[:8]

    assert poll(0, 5) == poll(60, 5, 90) == (105).to_bytes(8)
    assert (progress.slowest, progress.find_sources_ahead(50)) == (slow, {fast})
    assert poll(61, 10, 90) == (110).to_bytes(8)
    assert (poll(62, 10, 90), progress.find_sources_ahead(50)) == (LAST_KEY, set())


@pytest.mark.parametrize("count", [48, 480])
def test_a_poll_visits_each_source_once_however_long_one_is_down(count, monkeypatch):
    upstream = WaitGraph({}, {}, {}, {}).build_upstream(["in"], {"in": count})
    progress, visits = SourceProgress(upstream, lambda _: 0), []
    get_bound = progress._get_bound
    monkeypatch.setattr(progress, "_get_bound", lambda *e: visits.append(e) or get_bound(*e))
    for second in range(1, 40):
        snapshots = dict.fromkeys(upstream.inputs, PartitionSnapshot(second, second, second))
        snapshots[down := upstream.inputs[7]] = PartitionSnapshot(0, second, 1)
        visits.clear()
        progress.add_poll(Poll(second, second, {}), snapshots)
    assert progress.slowest == down
    assert len(visits) < count + 40


@pytest.mark.parametrize("seed", seeds(100, regular=5))
def test_no_record_is_on_its_way_below_the_frontier(seed):
    """A record is the step at which it entered a random graph of topics."""
    rng, (tracker, at), names = Random(seed), create_tracker(), [*"abcd", "last"]
    targets = {e: rng.choices(names[n + 1 :], k=2) for n, e in enumerate(names[:-1])}
    graph = WaitGraph({}, {}, {}, {})
    graph.add_sources(["last"], {e: [s for s in targets if e in targets[s]] for e in names})
    upstream = graph.build_upstream(graph.sources["last"], dict.fromkeys(names, 1))
    logs, offsets = {e: [] for e in names}, dict.fromkeys(names, 0)
    for step in range(1, 400):
        if step < 100 and rng.random() < 0.4:
            logs[rng.choice(upstream.inputs).topic].append(step)
        name = rng.choice(names)
        for record in logs[name][offsets[name] :][: rng.randrange(5)]:
            offsets[name] += 1
            logs.get(rng.choice(targets.get(name, [None])), []).append(record)
        snapshots = {
            Partition(e, 0): PartitionSnapshot(n, len(logs[e]), max(logs[e][:n], default=None))
            for e, n in offsets.items()
        }
        at.fetched_to, since = offsets["last"], rng.randint(max(0, step - 30), step)
        tracker.add_sources(
            Poll(step, step, {}), {Target("last"): upstream}, snapshots, lambda *_: 0
        )
        frontier_ms = get_key_time_ms(at.find_frontier(Scope.UPSTREAM, at.fetched_to, since))
        assert all(r >= frontier_ms for e in names for r in logs[e][offsets[e] :] if r <= since)
    assert at.find_frontier(Scope.UPSTREAM, at.fetched_to, 399) == LAST_KEY


def test_only_the_wait_that_closes_a_cycle_is_left_out():
    merge = {"orders", "customers"}
    graph = WaitGraph({}, dict.fromkeys(merge, merge), {}, {})
    graph.add_sources(["customers"], {"customers": ["orders", "changes"], "changes": ["raw"]})
    assert graph.sources == {"customers": {"changes"}, "changes": {"raw"}}
    assert graph.cyclic == {"customers"}


def test_a_source_that_another_source_waits_for_is_never_paused():
    graph = WaitGraph({"sorted": ["orders", "changes", "clicks"]}, {"orders": ["table"]}, {}, {})
    graph.add_sources(["table"], {"table": ["changes"]})
    assert graph.pausable_topics == {"orders", "clicks"}


def test_a_topic_is_not_processed_while_it_has_lag():
    tracker, source = ProgressTracker(), Partition("in", 0)
    targets = {
        Target("in", is_processed=True): WaitGraph({}, {}, {}, {}).build_upstream(["in"], {"in": 1})
    }

    def poll(at_s, offset):
        snapshots = {source: PartitionSnapshot(offset, 10, 100)}
        tracker.add_sources(Poll(at_s, 1000, {}), targets, snapshots, lambda *_: 0)
        return tracker.find_processed_s("in")

    assert poll(1, 5) < 1
    assert poll(2, 9) < 1
    assert poll(3, 10) >= 1


def test_queued_records_are_not_mistaken_for_idleness_or_transaction_markers():
    at = PartitionProgress()
    at.on_queued(last_offset=4, now_s=1)
    at.fetched_to = 6
    at.on_consumer_report(10)
    assert (at.is_idle(4, since_s=5), at.skip_markers(4)) == (False, 4)
    assert (at.is_idle(5, since_s=5), at.skip_markers(5)) == (True, 6)
