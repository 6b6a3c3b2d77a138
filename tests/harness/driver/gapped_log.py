"""Offset gaps for the topology driver, like those that transactions leave in Kafka."""

from __future__ import annotations

from onceflow.testing.memory_clients import MemoryLog


def add_offset_gaps(monkeypatch, topic, step, run_records=lambda most: most):
    """Let only every ``step``-th offset of a topic have a record.

    ``run_records`` maps the maximum size of a run to its actual size.
    """
    read, end = MemoryLog.read, MemoryLog.end

    def stretched(log, partition, offset, most, fetch):
        if partition.topic != topic:
            return read(log, partition, offset, most, fetch)
        run = read(log, partition, -(-offset // step), run_records(most), fetch)
        if run is not None:
            run.offsets = [step * each for each in run.offsets]
        return run

    def stretched_end(log, partition):
        count = end(log, partition)
        return step * (count - 1) + 1 if count and partition.topic == topic else count

    monkeypatch.setattr(MemoryLog, "read", stretched)
    monkeypatch.setattr(MemoryLog, "end", stretched_end)
