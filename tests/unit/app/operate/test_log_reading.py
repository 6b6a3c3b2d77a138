"""Records written after the end offset of a read are left out."""

from __future__ import annotations

from onceflow.ids import Partition
from onceflow.kafka import cli_transaction_writer
from onceflow.kafka.changelog_reader import drop_records_from_offset
from onceflow.kafka.records import RecordRun
from onceflow.limits import LOG_IDLE_TIMEOUT_S


def run(offsets, headers=None):
    keys = [b"k%d" % n for n in offsets]
    return RecordRun(Partition("t", 0), offsets, keys, [b"v"] * len(keys), offsets, headers, 9, 0)


def test_runs_are_cut_at_the_end():
    whole, cut, behind = run([1, 2]), run([3, 7], [None, [("h", b"1")]]), run([8])
    assert drop_records_from_offset([whole, cut, behind], 7)[0] is whole
    (_, part) = drop_records_from_offset([whole, cut, behind], 7)
    assert (part.offsets, part.keys, part.values) == ([3], [b"k3"], [b"v"])
    assert (part.kafka_timestamps, part.headers, part.size_bytes) == ([3], [None], 3)
    assert drop_records_from_offset([behind], 8) == []
    assert drop_records_from_offset([behind], 9) == [behind]
    assert drop_records_from_offset([run([1, 9])], 5)[0].headers is None


def test_a_reader_waits_out_the_transaction_of_a_killed_command():
    """Brokers check for timed-out transactions every 10 s."""
    assert LOG_IDLE_TIMEOUT_S * 1000 > cli_transaction_writer._TIMEOUT_MS + 10_000
