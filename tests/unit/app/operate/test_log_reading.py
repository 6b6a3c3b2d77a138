"""What was written behind the end of a reading is left out."""

from __future__ import annotations

from onceflow.ids import Partition
from onceflow.kafka import producer
from onceflow.kafka.changelog_reader import before
from onceflow.kafka.records import Run
from onceflow.limits import LOG_SILENCE_S


def run(offsets, headers=None):
    keys = [b"k%d" % n for n in offsets]
    return Run(Partition("t", 0), offsets, keys, [b"v"] * len(keys), offsets, headers, 9, 0)


def test_runs_are_cut_at_the_end():
    whole, cut, behind = run([1, 2]), run([3, 7], [None, [("h", b"1")]]), run([8])
    assert before([whole, cut, behind], 7)[0] is whole
    (_, part) = before([whole, cut, behind], 7)
    assert (part.offsets, part.keys, part.values) == ([3], [b"k3"], [b"v"])
    assert (part.kafka_timestamps, part.headers, part.size_bytes) == ([3], [None], 3)
    assert before([behind], 8) == []
    assert before([behind], 9) == [behind]
    assert before([run([1, 9])], 5)[0].headers is None


def test_whoever_reads_outlasts_the_transaction_of_a_command_that_was_killed():
    """Brokers look every 10 s for transactions that are over their timeout."""
    assert LOG_SILENCE_S * 1000 > producer._TIMEOUT_MS + 10_000
