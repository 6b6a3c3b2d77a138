"""A worker that reads as `FailurePolicy` says: bad records are ended, good ones never.

Some records raise, some are refused for good, some kill the process, which is also killed for no
reason. Markers survive (position and attempts of each partition), everything else is lost with it.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from itertools import takewhile
from random import Random

import pytest

from harness.sampling import seeds
from onceflow.decisions.commit.events import Start
from onceflow.decisions.commit.marker import (
    CommitEpoch,
    Incarnation,
    Marker,
    claim_attempts,
    commit_attempts,
    noted_attempts,
)
from onceflow.decisions.error_policy import (
    EQUAL_FAILURES,
    EQUAL_FAILURES_PROBED,
    Ending,
    Failure,
    FailureKind,
    FailureOptions,
    FailurePolicy,
    Hold,
    LastingCauses,
    NoteFirst,
    ReadUpTo,
    Replay,
    TryAlone,
    is_probed,
)
from onceflow.ids import Offset, Partition
from onceflow.sinks.rows import refusals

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
            marker = Marker(Incarnation("x"), CommitEpoch(1), attempts=self.attempts[partition])
            waiting = any(each >= self.committed[partition] for each in self.offsets[partition])
            self.attempts[partition] = claim_attempts(marker, {NEXT}) if waiting else 0
        policy.claimed(
            {each: Start(Offset(self.committed[each]), self.attempts[each]) for each in PARTITIONS}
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
        plan = policy.plan(committed, hands)
        positions = dict(self.committed)
        done: list[tuple[Partition, int]] = []
        dead: list[tuple[Partition, int]] = []
        noted = {plan.partition} if isinstance(plan, NoteFirst) else set()
        for partition, batch in self.batches(policy, plan, hands):
            failed = self.give(policy, partition, batch, done, dead)
            if failed is not None:
                assert isinstance(policy.record_failed(failed), Replay)
                return
            positions[partition] = batch[-1] + 1
        if isinstance(plan, ReadUpTo) and hands.get(plan.partition, 0) >= plan.offset:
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
                case NoteFirst():
                    return
                case TryAlone(suspect, records):
                    end = policy.end_of_try(suspect) or float("inf")
                    below = sum(offset < end for offset in left)
                    size = min(records, max(1, below))
                    left = left[:size] if partition == suspect else []
                case ReadUpTo(suspect, offset, _) if partition == suspect:
                    left = [each for each in left if each < offset]
                case ReadUpTo(_, _, held) if partition in held:
                    left = []
                case Hold(partitions, _) if partition in partitions:
                    left = []
                case _:
                    pass
            if partition in hands and left:
                yield partition, left[:size]

    def give(self, policy, partition, batch, done, dead) -> Failure | None:
        """One batch to the agent, all or nothing."""
        if len(batch) == 1 and not policy.quiet:
            ending = policy.ending(partition, Offset(batch[0]), "agent")
            if ending is not None:
                assert ending is Ending.DEAD_LETTER
                dead.append((partition, batch[0]))
                return None
        given_up = policy.given_up(partition)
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
                failed = Failure(partition, *at, 1, "agent", FailureKind.REFUSED, "no")
                policy.record_failed(failed)
            return failed
        if batch and self.raising.intersection((partition, offset) for offset in batch):
            first, end = Offset(batch[0]), Offset(batch[-1] + 1)
            return Failure(partition, first, end, len(batch), "agent", FailureKind.RAISED, "no")
        done.extend((partition, offset) for offset in batch)
        return None

    def commit(self, policy, positions, noted) -> None:
        for partition, offset in positions.items():
            moved = offset > self.committed[partition]
            self.attempts[partition] = commit_attempts(
                self.attempts[partition], moved=moved, noted=partition in noted
            )
            self.committed[partition] = offset
        policy.committed(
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
def test_a_process_killed_for_no_reason_loses_and_doubles_nothing(block: int):
    for seed in range(block * 100, block * 100 + 100):
        app = application(seed, kills=0.1)
        app.run()
        every = {(each, offset) for each in PARTITIONS for offset in app.offsets[each]}
        assert sorted(app.processed + app.dead) == sorted(every), seed
        assert app.raising | app.killing | app.refused <= set(app.dead), seed


@pytest.mark.parametrize("block", seeds(5, regular=1))
def test_a_record_that_kills_far_behind_the_committed_offset_is_found_in_few_lives(block: int):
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


def test_noted_attempts_are_what_policy_and_marker_agree_on():
    policy = FailurePolicy({}, OPTIONS)
    policy.claimed({PARTITIONS[0]: Start(Offset(5), attempts=2 + OPTIONS.retries_max + 1)})
    assert noted_attempts(2 + OPTIONS.retries_max + 1) == OPTIONS.retries_max + 1
    assert policy.ending(PARTITIONS[0], Offset(5), "agent") is Ending.DEAD_LETTER


@pytest.mark.parametrize("seed", range(20))
def test_only_causes_that_never_healed_count_as_lasting(seed):
    """Against the whole history: records given up for the same cause since the last other end."""
    random, causes, history = Random(seed), LastingCauses(), []
    for offset in range(2_000):
        cause = random.choices(["a", "b", ""], [500, 1, 1])[0]
        if random.random() < 0.002:
            causes.healed("agent")
            history.clear()
        else:
            causes.given_up("agent", cause)
            history.append(cause)
        for asked in ("a", "b", ""):
            alike = len(list(takewhile(asked.__eq__, reversed(history))))
            expected = bool(asked) and alike >= EQUAL_FAILURES and not is_probed(offset)
            assert causes.is_lasting("agent", asked, offset) is expected
            assert not causes.is_lasting("another", asked, offset)


@pytest.mark.parametrize("gap", [1, 2, 3, 4, 7, 16, 128, 1_000])
def test_some_records_are_tried_completely_whatever_lies_between_them(gap):
    offsets = range(1, 100 * EQUAL_FAILURES_PROBED * gap, gap)
    assert 50 < sum(map(is_probed, offsets)) < 200


def test_what_fails_as_many_before_is_given_up_without_further_attempts():
    policy = FailurePolicy({}, OPTIONS)

    def failed(offset, cause="KeyError"):
        at = Offset(offset), Offset(offset + 1)
        return Failure(PARTITIONS[0], *at, 1, "agent", FailureKind.RAISED, "no", cause)

    for offset in range(EQUAL_FAILURES):
        for _ in range(OPTIONS.retries_max + 1):
            assert policy.ending_at_once(failed(offset)) is None
            policy.record_failed(failed(offset))
        policy.committed(
            dict.fromkeys(PARTITIONS, Offset(offset + 1)), dict.fromkeys(PARTITIONS, 0)
        )
    assert policy.ending_at_once(failed(100)) is Ending.DEAD_LETTER
    assert policy.ending_at_once(failed(100, "another")) is None
    policy.record_failed(failed(100, "another"))
    policy.committed(dict.fromkeys(PARTITIONS, Offset(101)), dict.fromkeys(PARTITIONS, 0))
    assert policy.ending_at_once(failed(102)) is None, "a retry succeeded, so failures may pass"


@pytest.mark.parametrize("seed", range(50))
def test_all_refused_rows_are_found_and_no_others(seed):
    """A row may also be refused for one before it, such as a second one of a unique key."""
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

    found = list(refusals(rows, write, lambda _: False))
    expected, seen = [], set()
    for place, row in enumerate(rows):
        if row in seen or row % 7 == 0:
            expected.append((place, row))
        seen.add(row)
    assert found == expected
    assert written == [row for place, row in enumerate(rows) if (place, row) not in expected]
