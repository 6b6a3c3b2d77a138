"""Scheduling of async calls, compared with a naive loop that checks every record each time."""

from __future__ import annotations

import itertools
from dataclasses import dataclass

from hypothesis import given
from hypothesis import strategies as st

from onceflow.decisions.async_io_scheduling import AsyncCallScheduler, ResultMemoryBudget
from onceflow.ids import Partition

PARTITIONS = [Partition("orders", number) for number in range(3)]
ROOM_BYTES = 12


@dataclass
class Record:
    offset: int
    key: bytes | None
    together: int
    state: str = "waits"
    size_bytes: int = 0


class Loop:
    """Keeps all records in lists, and looks through them for each answer."""

    def __init__(self, at_once, together):
        self.at_once, self.together = at_once, together
        self.records = {each: [] for each in PARTITIONS}
        self.ends = dict.fromkeys(PARTITIONS, 0)
        self.turns = []
        self.running = []
        self.urged = {}
        self.usual_bytes = 0.0

    def ready(self, partition):
        found, busy = [], set()
        for each in self.records[partition]:
            if each.state == "waits" and (each.key is None or each.key not in busy):
                found.append(each)
            if each.state != "ended":
                busy.add(each.key)
        return found

    def look(self):
        ready = [each for each in PARTITIONS if self.ready(each)]
        self.turns = [each for each in self.turns if each in ready]
        self.turns += [each for each in ready if each not in self.turns]

    def begin(self):
        self.look()
        if not self.turns or len(self.running) >= self.at_once:
            return None
        partition = next(filter(self.may_begin, self.turns), None)
        if partition is None:
            return None
        self.turns.remove(partition)
        taken, most = [], self.together if self.has_room(partition) else 1
        for each in self.ready(partition):
            most = min(most, each.together)
            if len(taken) >= most:
                break
            taken.append(each)
        for each in taken:
            each.state = "runs"
        self.look()
        self.running.append((partition, taken))
        return partition, [each.offset for each in taken]

    def has_room(self, partition):
        """Results take less than what is left for all, with what running calls may return."""
        own, others = self.records[partition], itertools.chain(*self.records.values())
        running = [at for at, _ in self.running]
        own_bytes = sum(each.size_bytes for each in own)
        left_bytes = ROOM_BYTES - sum(each.size_bytes for each in others)
        may_take = running.count(partition) * self.usual_bytes
        return own_bytes + may_take < left_bytes - len(running) * self.usual_bytes

    def may_begin(self, partition):
        is_urged = self.ready(partition)[0].offset == self.urged.get(partition)
        return is_urged or self.has_room(partition)

    def going(self, partition, offsets):
        ended = {each.offset for each in self.records[partition] if each.state == "ended"}
        count = 0
        for offset in offsets:
            if offset not in ended:
                break
            count += 1
        return count


class Both:
    """Does the same to the turns and to the loop, and compares what they answer."""

    def __init__(self, at_once, together):
        self.at_once, self.together = at_once, together
        self.room = ResultMemoryBudget(ROOM_BYTES)
        self.turns, self.loop = (
            AsyncCallScheduler(at_once, together, self.room),
            Loop(at_once, together),
        )

    def arrive(self, at, key, many):
        """Records come, with gaps between their offsets."""
        for _ in range(many):
            offset = self.loop.ends[at]
            self.loop.ends[at] += many
            self.loop.records[at].append(Record(offset, key, self.together))
            assert self.turns.add_record(at, offset, key)
            self.loop.look()

    def begin(self, *_):
        """A call begins, if one may."""
        assert self.turns.start_next_call() == self.loop.begin()

    def end(self, *chosen):
        """A call returns."""
        self._over(chosen, is_failure=False)

    def fail(self, *chosen):
        """A call fails, and its records are called for again."""
        self._over(chosen, is_failure=True)

    def _over(self, chosen, *, is_failure):
        at, _, many = chosen
        if not self.loop.running:
            return
        at, called = self.loop.running.pop(at.number % len(self.loop.running))
        size_bytes = 0 if is_failure else many * len(called)
        self.turns.on_call_returned(at, size_bytes)
        self.loop.usual_bytes += (size_bytes - self.loop.usual_bytes) / 8
        for each in called:
            if is_failure:
                each.state, each.together = "waits", many
                self.turns.schedule_retry(at, each.offset, many)
            else:
                each.state, each.size_bytes, each.together = "ended", many, self.together
                self.turns.mark_record_completed(at, each.offset, many)
            self.loop.look()

    def commit(self, at, *_):
        """All records that may have gone to the agent are committed."""
        records = self.loop.records[at]
        going = self.loop.going(at, [each.offset for each in records])
        gone, self.loop.records[at] = [each.offset for each in records[:going]], records[going:]
        assert self.turns.pop_committed_offsets(at, gone[-1] + 1 if gone else 0) == gone

    def abort(self, at, *_):
        """All records since the last commit come again; their calls are not repeated."""
        records = self.loop.records[at]
        assert not any(self.turns.add_record(at, each.offset, each.key) for each in records)

    def urge(self, at, *_):
        """The agent has nothing else to read."""
        waiting = [each.offset for each in self.loop.records[at] if each.state != "ended"]
        if waiting:
            self.turns.exempt_record_from_memory_budget(at, waiting[0])
            self.loop.urged[at] = waiting[0]

    def repeat(self, at, *_):
        """An aborted attempt has used up the results of the first records that have ended."""
        for each in self.loop.records[at]:
            if each.state == "ended" and each.key is None:
                each.state, each.size_bytes = "waits", 0
                self.turns.requeue_completed_record(at, each.offset)
                self.loop.look()

    def lose(self, at, *_):
        """Another worker gets the partition."""
        self.turns.drop_partitions([at])
        self.loop.urged.pop(at, None)
        self.loop.records[at] = []
        self.loop.running = [each for each in self.loop.running if each[0] != at]
        self.loop.look()

    def compare(self):
        """Which records may go on, and how many calls run."""
        assert self.turns.running == len(self.loop.running) <= self.at_once
        results = [each.size_bytes for records in self.loop.records.values() for each in records]
        assert self.room.free_bytes == ROOM_BYTES - sum(results)
        for each, records in self.loop.records.items():
            offsets = [record.offset for record in records]
            assert self.turns.count_deliverable(each, offsets) == self.loop.going(each, offsets)
            assert self.turns.get_first_uncommitted_offset(each) == next(iter(offsets), None)


STEPS = st.lists(
    st.tuples(
        st.sampled_from([
            *(Both.arrive, Both.begin, Both.begin, Both.end, Both.fail),
            *(Both.commit, Both.abort, Both.lose, Both.urge, Both.repeat),
        ]),
        st.sampled_from(PARTITIONS),
        st.sampled_from([None, b"a", b"b"]),
        st.integers(1, 3),
    ),
    max_size=120,
)  # fmt: skip


@given(STEPS, st.integers(1, 4), st.integers(1, 4))
def test_call_scheduling_matches_a_naive_loop(steps, at_once, together):
    both = Both(at_once, together)
    for step, *chosen in steps:
        step(both, *chosen)
        both.compare()


def test_after_a_cancel_only_records_with_finished_calls_are_delivered():
    turns, [first, *_] = AsyncCallScheduler(1, 1, ResultMemoryBudget(ROOM_BYTES)), PARTITIONS
    for offset in range(3):
        turns.add_record(first, offset)
    turns.start_next_call()
    turns.on_call_returned(first)
    turns.mark_record_completed(first, 0)
    turns.start_next_call()
    turns.cancel_queued_calls([first, PARTITIONS[1]])
    assert turns.start_next_call() is None
    assert turns.running == 0
    assert turns.count_deliverable(first, [0, 1, 2]) == 1
