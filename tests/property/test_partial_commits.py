"""Commits that omit unchanged offsets leave Kafka as full commits would (INV-EPOCH-5)."""

from __future__ import annotations

from typing import NamedTuple

from hypothesis import example, given, settings
from hypothesis import strategies as st

from harness.sampling import examples
from onceflow.decisions.commit import state_machine_effects as fx
from onceflow.decisions.commit import state_machine_events as ev
from onceflow.decisions.commit.offset_metadata_codec import (
    CommitMarker,
    CommittedOffset,
    MarkerWatermark,
    parse_marker,
)
from onceflow.decisions.commit.state_machine import CommitStateMachine
from onceflow.ids import Partition

ALL = frozenset(Partition("in", number) for number in range(6))
P, Q, *_ = sorted(ALL)


class Epoch(NamedTuple):
    read: frozenset = frozenset()
    ticked: frozenset = frozenset()
    resorted: frozenset = frozenset()
    due: str = ""
    is_committed: bool = True
    is_known: bool = True


SOME = st.frozensets(st.sampled_from(sorted(ALL)), max_size=2)
MOSTLY = st.sampled_from([True] * 5 + [False])
DUE = st.sampled_from([""] * 8 + ["backup", "request", "rebalance"])
EPOCHS = st.lists(st.builds(Epoch, SOME, SOME, SOME, DUE, MOSTLY, MOSTLY), min_size=4, max_size=16)
SETTLED = [Epoch(), Epoch()]


def parse(written):
    return {p: CommittedOffset(at.offset, parse_marker(at.metadata)) for p, at in written.items()}


class Worker:
    """A state machine, the transactions that it has committed, and what they should amount to."""

    def __init__(self, epochs=(), sinks=()):
        self.machine, self.log = CommitStateMachine("own", sinks), []
        self.expected = dict.fromkeys(ALL, (0, 0))
        (begin,) = self.machine.handle(ev.PartitionsAssigned(ALL, 1))
        starts = dict.fromkeys(ALL, ev.PartitionStartPosition(0, watermark=MarkerWatermark(0)))
        *_, claim = self.machine.handle(ev.TakeoverCompleted(begin.assignment, starts))
        self.log.append(claim.offsets)
        self.machine.handle(ev.TransactionEnded(1, ev.CommitOutcome.COMMITTED))
        for each in epochs:
            self.run(each)

    def read(self, log=None):
        return parse({p: at for each in log or self.log for p, at in each.items()})

    def send(self, epoch):
        handle, number = self.machine.handle, self.machine.commit_epoch
        after = {
            p: (offset + (p in epoch.read), at_ms + (p in epoch.ticked))
            for p, (offset, at_ms) in self.expected.items()
        }
        if epoch.due == "rebalance":
            handle(ev.PartitionsAssigned(frozenset(), number))
            handle(ev.RecordsDrained(number, self.machine.committed_offsets, has_effects=False))
        handle(ev.CommitDue(ev.CommitReason.INTERVAL))
        offsets = {p: offset for p, (offset, _) in after.items()}
        flags = True, epoch.due == "backup", epoch.due == "request"
        handle(ev.RecordsDrained(number, offsets, *flags))
        clocks = {p: MarkerWatermark(at_ms) for p, (_, at_ms) in after.items()}
        (commit,) = handle(
            ev.EpochOutputsProduced(number, watermarks=clocks, new_sort_states=epoch.resorted)
        )
        if epoch.is_committed:
            self.expected = after
            self.log.append(commit.offsets)
        return commit.offsets

    def resolve(self, found):
        handle = self.machine.handle
        handle(ev.TransactionEnded(self.machine.commit_epoch, ev.CommitOutcome.UNKNOWN))
        (read,) = handle(ev.ProducerReady())
        return handle(ev.CommitMarkersRead({p: found[p] for p in read.partitions}))

    def run(self, epoch):
        handle, number, written = self.machine.handle, self.machine.commit_epoch, self.send(epoch)
        if not epoch.is_known:
            first, *_ = self.resolve(self.read())
            due = fx.WriteEpochToStores if epoch.is_committed else fx.DiscardUncommittedWork
            assert isinstance(first, due)
        elif epoch.is_committed:
            handle(ev.TransactionEnded(number, ev.CommitOutcome.COMMITTED))
        else:
            handle(ev.TransactionEnded(number, ev.CommitOutcome.NOT_COMMITTED))
            handle(ev.AbortCompleted(number))
        if epoch.is_committed:
            handle(ev.EpochWrittenToStores(number))
        return written


@settings(max_examples=examples(150))
@given(EPOCHS)
def test_readers_and_the_backup_show_the_whole_last_commit(epochs):
    worker = Worker()
    for epoch in epochs:
        before, written = worker.read(), worker.run(epoch)
        assert epoch.resorted <= written.keys()
        assert (worker.read() != before) == epoch.is_committed, "a savepoint's cut needs this"
        # The other producer's transaction may not be visible yet.
        for log in (worker.log, [*worker.log[:-2], worker.log[-1]]):
            found = {p: (at.offset, at.marker.clock.clock_ms) for p, at in worker.read(log).items()}
            assert found == worker.expected
        backups = {p: at for each in worker.log for p, at in each.items() if at.backup}
        for partition, (offset, _) in worker.expected.items():
            assert worker.machine.committed_offsets[partition] == offset
            at = backups[partition]
            assert not at.backup.is_last or at.offset == offset, "INV-KEPT-1"


@given(EPOCHS, st.sampled_from([(), (), ("db",)]))
def test_a_commit_is_full_only_where_the_protocol_needs_it(epochs, sinks):
    worker, last = Worker(SETTLED, sinks), Epoch()
    for epoch in epochs:
        written = worker.run(epoch).keys()
        if sinks or epoch.due or not (last.is_committed and last.is_known):
            assert written == ALL
        elif last.due != "backup":
            assert written == (set().union(*epoch[:3], *last[:3]) or {P})
        last = epoch


@given(EPOCHS, SOME)
@example([*SETTLED, Epoch(read=frozenset({Q}))], frozenset({Q}))
def test_an_outcome_is_never_guessed_after_partitions_are_lost(epochs, lost):
    worker, last = Worker(epochs[:-1]), epochs[-1]
    written = worker.send(last)
    worker.machine.handle(ev.PartitionsLost(lost))
    first, *rest = worker.resolve(worker.read())
    if written.keys() <= lost:
        dropped, takeover = rest
        assert first.sends is fx.AbortedSendAction.UNKNOWN
        assert (dropped.partitions, takeover.partitions) == (ALL, ALL - lost)
    else:
        assert isinstance(first, fx.WriteEpochToStores) == last.is_committed


@given(EPOCHS, st.sampled_from(sorted(ALL)), st.sampled_from([None, CommitMarker("other", 1)]))
def test_a_foreign_commit_is_noticed_in_written_and_omitted_partitions(epochs, partition, marker):
    worker = Worker(epochs[:-1])
    worker.send(epochs[-1])
    first, *_ = worker.resolve(worker.read() | {partition: CommittedOffset(0, marker)})
    assert isinstance(first, fx.LogWorkerFenced if marker else fx.FailWorker)


def test_a_release_with_records_is_a_full_commit():
    worker = Worker(SETTLED)
    worker.machine.handle(ev.RevokeRequested(frozenset({Q})))
    assert worker.send(Epoch()).keys() == ALL
