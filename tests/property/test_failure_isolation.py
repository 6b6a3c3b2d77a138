"""A worker that follows `FailurePolicy` applies a failure action to bad records, never to good
ones.

Some records raise, some are permanently rejected, and some kill the process, which is also killed
at random. Only commit markers (position and attempts of each partition) survive a kill.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from itertools import takewhile
from random import Random

import pytest

from harness.sampling import seeds
from onceflow.decisions.commit.offset_metadata_codec import (
    CommitEpoch,
    CommitMarker,
    Incarnation,
    compute_attempt_count_on_commit,
    compute_attempt_count_on_takeover,
    count_single_record_attempts,
)
from onceflow.decisions.commit.state_machine_events import PartitionStartPosition
from onceflow.decisions.error_policy import (
    PERMANENT_AFTER_FAILURES,
    PROBE_ONE_IN,
    AbortAndRetry,
    CommitAttemptCountBeforeRetry,
    FailureKind,
    FailureOptions,
    FailurePolicy,
    PauseSuspectPartitions,
    ProcessRecordsInOwnEpoch,
    ReadUntilSuspectRecord,
    RecordFailure,
    RepeatedFailureTracker,
    is_sampled_for_retries,
)
from onceflow.ids import Offset, OnRetriesExhausted, Partition
from onceflow.sinks.row_conversion import bisect_rejected_rows

PARTITIONS = [Partition("in", number) for number in range(3)]
RECORDS = 12
NEXT = Incarnation("next")
OPTIONS = FailureOptions(retries_max=2)
STEPS_MAX = 4_000


class KilledError(Exception):
    pass


@dataclass
class Application:
    """Logs with offset gaps, what is bad in them, and what Kafka remembers of the group."""

    random: Random
    raising: set[tuple[Partition, int]]
    killing: set[tuple[Partition, int]]
    refused: set[tuple[Partition, int]]
    offsets: dict[Partition, list[int]]
    kills: float
    committed: dict[Partition, int] = field(default_factory=dict)
    attempts: dict[Partition, int] = field(default_factory=dict)
    processed: list[tuple[Partition, int]] = field(default_factory=list)
    dead: list[tuple[Partition, int]] = field(default_factory=list)
    fetched: set[Partition] = field(default_factory=set)
    batch_max: int = 5
    tries: dict[tuple[Partition, int], int] = field(default_factory=dict)

    def run(self) -> int:
        """Process everything; returns how many processes it took."""
        processes = 0
        while any(self.committed[each] <= self.offsets[each][-1] for each in PARTITIONS):
            processes += 1
            assert processes < STEPS_MAX, "never finishes"
            try:
                self.process_of_its_own()
            except KilledError:
                continue
        return processes

    def process_of_its_own(self) -> None:
        policy = FailurePolicy({}, OPTIONS)
        self.fetched.clear()
        for partition in PARTITIONS:
            marker = CommitMarker(
                Incarnation("x"), CommitEpoch(1), attempts=self.attempts[partition]
            )
            waiting = any(each >= self.committed[partition] for each in self.offsets[partition])
            self.attempts[partition] = (
                compute_attempt_count_on_takeover(marker, {NEXT}) if waiting else 0
            )
        policy.on_partitions_taken_over(
            {
                each: PartitionStartPosition(Offset(self.committed[each]), self.attempts[each])
                for each in PARTITIONS
            }
        )
        for _ in range(STEPS_MAX):
            if all(self.committed[each] > self.offsets[each][-1] for each in PARTITIONS):
                return
            self.epoch(policy)
        raise AssertionError("an attempt never ends")

    def in_hand(self) -> dict[Partition, Offset]:
        hands = {}
        for each in PARTITIONS:
            left = [offset for offset in self.offsets[each] if offset >= self.committed[each]]
            if left and (each in self.fetched or self.random.random() < 0.5):
                self.fetched.add(each)
                hands[each] = Offset(left[0])
        return hands

    def epoch(self, policy: FailurePolicy) -> None:
        committed = {each: Offset(offset) for each, offset in self.committed.items()}
        hands = self.in_hand()
        plan = policy.plan_isolation(committed, hands)
        positions = dict(self.committed)
        done: list[tuple[Partition, int]] = []
        dead: list[tuple[Partition, int]] = []
        noted = {plan.partition} if isinstance(plan, CommitAttemptCountBeforeRetry) else set()
        for partition, batch in self.batches(policy, plan, hands):
            failed = self.give(policy, partition, batch, done, dead)
            if failed is not None:
                assert isinstance(policy.handle_failure(failed), AbortAndRetry)
                return
            positions[partition] = batch[-1] + 1
        if isinstance(plan, ReadUntilSuspectRecord) and hands.get(plan.partition, 0) >= plan.offset:
            positions[plan.partition] = max(positions[plan.partition], plan.offset)
        self.commit(policy, positions, noted)
        self.processed += done
        self.dead += dead

    def batches(self, policy, plan, hands):
        """What the plan lets the agent have, in batches."""
        for partition in PARTITIONS:
            left = [o for o in self.offsets[partition] if o >= self.committed[partition]]
            size = self.random.randrange(1, self.batch_max + 1)
            match plan:
                case CommitAttemptCountBeforeRetry():
                    return
                case ProcessRecordsInOwnEpoch(suspect, records):
                    end = policy.get_isolation_end_offset(suspect) or float("inf")
                    below = sum(offset < end for offset in left)
                    size = min(records, max(1, below))
                    left = left[:size] if partition == suspect else []
                case ReadUntilSuspectRecord(suspect, offset, _) if partition == suspect:
                    left = [each for each in left if each < offset]
                case ReadUntilSuspectRecord(_, _, held) if partition in held:
                    left = []
                case PauseSuspectPartitions(partitions, _) if partition in partitions:
                    left = []
                case _:
                    pass
            if partition in hands and left:
                yield partition, left[:size]

    def give(self, policy, partition, batch, done, dead) -> RecordFailure | None:
        """One batch to the agent, all or nothing."""
        if len(batch) == 1 and not policy.has_no_pending_failures:
            ending = policy.get_failure_action(partition, Offset(batch[0]), "agent")
            if ending is not None:
                assert ending is OnRetriesExhausted.DEAD_LETTER
                dead.append((partition, batch[0]))
                return None
        given_up = policy.get_exhausted_records(partition)
        dead.extend((partition, offset) for offset in batch if offset in given_up)
        batch = [offset for offset in batch if offset not in given_up]
        for offset in batch:
            self.tries[partition, offset] = self.tries.get((partition, offset), 0) + 1
        if self.random.random() < self.kills or self.killing.intersection(
            (partition, offset) for offset in batch
        ):
            raise KilledError
        refused = [offset for offset in batch if (partition, offset) in self.refused]
        if refused:
            # A sink names them, or the agent did not get further than the first one.
            for offset in refused[: self.random.choice([1, len(refused)])]:
                at = Offset(offset), Offset(offset + 1)
                failed = RecordFailure(partition, *at, 1, "agent", FailureKind.REFUSED, "no")
                policy.handle_failure(failed)
            return failed
        if batch and self.raising.intersection((partition, offset) for offset in batch):
            first, end = Offset(batch[0]), Offset(batch[-1] + 1)
            return RecordFailure(
                partition, first, end, len(batch), "agent", FailureKind.RAISED, "no"
            )
        done.extend((partition, offset) for offset in batch)
        return None

    def commit(self, policy, positions, noted) -> None:
        for partition, offset in positions.items():
            moved = offset > self.committed[partition]
            self.attempts[partition] = compute_attempt_count_on_commit(
                self.attempts[partition], moved=moved, is_isolating=partition in noted
            )
            self.committed[partition] = offset
        policy.on_commit(
            {each: Offset(offset) for each, offset in positions.items()}, self.attempts
        )


def application(seed: int, *, kills: float) -> Application:
    random = Random(seed)
    offsets = {}
    for partition in PARTITIONS:
        offset = random.randrange(3)
        offsets[partition] = []
        for _ in range(RECORDS):
            offsets[partition].append(offset)
            offset += random.choice([1, 1, 1, 2, 4])
    records = [(each, offset) for each in PARTITIONS for offset in offsets[each]]
    raising = set(random.sample(records, random.randrange(3)))
    killing = set(random.sample(records, random.randrange(3))) - raising
    refused = set(random.sample(records, random.randrange(12))) - raising - killing
    return Application(
        random,
        raising,
        killing,
        refused,
        offsets,
        kills,
        committed=dict.fromkeys(PARTITIONS, 0),
        attempts=dict.fromkeys(PARTITIONS, 0),
    )


@pytest.mark.parametrize("block", seeds(4, regular=2))
def test_bad_records_are_dead_lettered_and_good_ones_processed_once(block: int):
    for seed in range(block * 100, block * 100 + 100):
        app = application(seed, kills=0.0)
        app.run()
        bad = app.raising | app.killing | app.refused
        every = {(each, offset) for each in PARTITIONS for offset in app.offsets[each]}
        assert sorted(app.dead) == sorted(bad), seed
        assert sorted(app.processed) == sorted(every - bad), seed


@pytest.mark.parametrize("block", range(2))
def test_random_process_kills_cause_no_loss_or_duplicates(block: int):
    for seed in range(block * 100, block * 100 + 100):
        app = application(seed, kills=0.1)
        app.run()
        every = {(each, offset) for each in PARTITIONS for offset in app.offsets[each]}
        assert sorted(app.processed + app.dead) == sorted(every), seed
        assert app.raising | app.killing | app.refused <= set(app.dead), seed


@pytest.mark.parametrize("block", seeds(5, regular=1))
def test_a_poison_pill_far_past_the_committed_offset_is_found_in_few_restarts(block: int):
    lives = []
    for seed in range(block * 5, block * 5 + 5):
        app = application(seed, kills=0.0)
        app.offsets = {each: list(range(3_000)) for each in PARTITIONS}
        app.batch_max = 3_000
        app.raising = app.refused = set()
        app.killing = {(PARTITIONS[seed % 3], app.random.randrange(3_000))}
        lives.append(app.run())
        assert set(app.dead) == app.killing
        assert len(app.processed) == 3 * 3_000 - 1
    assert max(lives) <= 40, lives


def test_policy_and_commit_marker_agree_on_recorded_attempts():
    policy = FailurePolicy({}, OPTIONS)
    policy.on_partitions_taken_over(
        {PARTITIONS[0]: PartitionStartPosition(Offset(5), attempts=2 + OPTIONS.retries_max + 1)}
    )
    assert count_single_record_attempts(2 + OPTIONS.retries_max + 1) == OPTIONS.retries_max + 1
    assert (
        policy.get_failure_action(PARTITIONS[0], Offset(5), "agent")
        is OnRetriesExhausted.DEAD_LETTER
    )


@pytest.mark.parametrize("seed", range(20))
def test_only_causes_that_never_recovered_count_as_permanent(seed):
    """Compare with the full history: consecutive records that exhausted their retries with the same
    cause.
    """
    random, causes, history = Random(seed), RepeatedFailureTracker(), []
    for offset in range(2_000):
        cause = random.choices(["a", "b", ""], [500, 1, 1])[0]
        if random.random() < 0.002:
            causes.reset_count("agent")
            history.clear()
        else:
            causes.count_exhausted_record("agent", cause)
            history.append(cause)
        for asked in ("a", "b", ""):
            alike = len(list(takewhile(asked.__eq__, reversed(history))))
            expected = (
                bool(asked)
                and alike >= PERMANENT_AFTER_FAILURES
                and not is_sampled_for_retries(offset)
            )
            assert causes.is_permanent("agent", asked, offset) is expected
            assert not causes.is_permanent("another", asked, offset)


@pytest.mark.parametrize("gap", [1, 2, 3, 4, 7, 16, 128, 1_000])
def test_some_records_are_probed_with_full_retries_whatever_the_offset_gaps(gap):
    offsets = range(1, 100 * PROBE_ONE_IN * gap, gap)
    assert 50 < sum(map(is_sampled_for_retries, offsets)) < 200


def test_a_cause_that_failed_many_records_in_a_row_is_dead_lettered_without_retries():
    policy = FailurePolicy({}, OPTIONS)

    def failed(offset, cause="KeyError"):
        at = Offset(offset), Offset(offset + 1)
        return RecordFailure(PARTITIONS[0], *at, 1, "agent", FailureKind.RAISED, "no", cause)

    for offset in range(PERMANENT_AFTER_FAILURES):
        for _ in range(OPTIONS.retries_max + 1):
            assert policy.get_action_if_not_retried(failed(offset)) is None
            policy.handle_failure(failed(offset))
        policy.on_commit(
            dict.fromkeys(PARTITIONS, Offset(offset + 1)), dict.fromkeys(PARTITIONS, 0)
        )
    assert policy.get_action_if_not_retried(failed(100)) is OnRetriesExhausted.DEAD_LETTER
    assert policy.get_action_if_not_retried(failed(100, "another")) is None
    policy.handle_failure(failed(100, "another"))
    policy.on_commit(dict.fromkeys(PARTITIONS, Offset(101)), dict.fromkeys(PARTITIONS, 0))
    assert policy.get_action_if_not_retried(failed(102)) is None, (
        "a retry succeeded, so failures may pass"
    )


@pytest.mark.parametrize("seed", range(50))
def test_exactly_the_rejected_rows_are_found(seed):
    """A row may also be rejected because of an earlier row, such as a duplicate of a unique key."""
    random = Random(seed)
    rows = [random.randrange(random.choice([3, 40, 400])) for _ in range(random.randrange(1, 80))]
    written = []

    def write(part):
        before = len(written)
        for row in part:
            if row in written or row % 7 == 0:
                del written[before:]
                return row
            written.append(row)
        return None

    found = list(bisect_rejected_rows(rows, write, lambda _: False))
    expected, seen = [], set()
    for place, row in enumerate(rows):
        if row in seen or row % 7 == 0:
            expected.append((place, row))
        seen.add(row)
    assert found == expected
    assert written == [row for place, row in enumerate(rows) if (place, row) not in expected]
