"""The Bloom filter of a join buffer's segment grows with its keys, and forgets none."""

from __future__ import annotations

from onceflow.engine.joins.join_buffer import JoinBufferTimeSegment


def test_keys_that_were_evicted_before_the_filter_grew_are_looked_up():
    segment, evicted = JoinBufferTimeSegment(b"", is_new=True), set()
    for count in (1, 10, 100, 1_000):
        keys = [b"%d-%d" % (count, number) for number in range(count)]
        segment.buffer_records(keys, [(0, 0, b"value")] * count)
        segment.evict_rows()
        evicted.update(keys)
        assert set(segment.find_uncached_keys(evicted)) == evicted
        assert len(segment._bloom) <= 16 * len(evicted)
    assert len(segment.find_uncached_keys({b"%d" % number for number in range(1_000)})) < 150
