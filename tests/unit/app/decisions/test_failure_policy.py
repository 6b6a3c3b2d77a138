from __future__ import annotations

import pytest
from msgspec.structs import replace

from onceflow.decisions.commit.state_machine_events import PartitionStartPosition
from onceflow.decisions.error_policy import (
    AbortAndRetry,
    ApplyFailureActionNow,
    CommitAttemptCountBeforeRetry,
    FailureKind,
    FailureOptions,
    FailurePolicy,
    PauseSuspectPartitions,
    ProcessRecordsInOwnEpoch,
    ReadUntilSuspectRecord,
    RecordFailure,
    without_retries,
)
from onceflow.errors import InvariantViolation
from onceflow.ids import Offset, OnRetriesExhausted, Partition
from onceflow.limits import CAREFUL_GROWTH, CAREFUL_RECORDS_MAX

P = Partition("in", 0)
Q = Partition("in", 1)
OPTIONS = FailureOptions(retries_max=2, backoff_s=0.1, backoff_s_max=0.15)


def policy(**options: FailureOptions) -> FailurePolicy:
    return FailurePolicy(options, OPTIONS)


def failure(offset: int, count: int = 1, agent: str = "a", kind=FailureKind.RAISED, at=P):
    return RecordFailure(
        at, Offset(offset), Offset(offset + count), count, agent, kind, "ValueError: no"
    )


def commit(failures: FailurePolicy, offset: int, attempts: int = 0) -> None:
    failures.on_commit({P: Offset(offset), Q: Offset(0)}, {P: attempts, Q: 0})


def plan(failures: FailurePolicy, committed: int, in_hand: int | None):
    hands = {} if in_hand is None else {P: Offset(in_hand)}
    return failures.plan_isolation({P: Offset(committed), Q: Offset(0)}, hands)


def test_without_failures_reading_is_unrestricted():
    quiet = policy()
    assert quiet.has_no_pending_failures
    assert plan(quiet, 0, 0) is None
    assert quiet.get_failure_action(P, Offset(0), "a") is None


def test_a_failing_record_is_tried_alone_without_counting_the_attempt_as_a_crash():
    failures = policy()
    assert failures.handle_failure(failure(7)) == AbortAndRetry(after_s=0.1)
    assert not failures.has_no_pending_failures
    assert plan(failures, 3, 3) == ReadUntilSuspectRecord(P, Offset(7), frozenset())
    commit(failures, 7)
    assert plan(failures, 7, 7) == ProcessRecordsInOwnEpoch(P, 1)
    commit(failures, 8)
    assert failures.has_no_pending_failures


def test_retries_back_off_up_to_a_limit_and_end_in_the_dead_letter_topic():
    failures = policy()
    waits = [failures.handle_failure(failure(7)) for _ in range(3)]
    assert waits == [AbortAndRetry(0.1), AbortAndRetry(0.15), AbortAndRetry(0.0)]
    assert failures.get_failure_action(P, Offset(7), "a") is OnRetriesExhausted.DEAD_LETTER
    assert failures.get_failure_action(P, Offset(7), "another") is None
    assert failures.get_failure_action(P, Offset(6), "a") is None
    assert plan(failures, 7, 7) == ProcessRecordsInOwnEpoch(P, 1)


def test_a_failure_in_an_unnamed_task_does_not_dead_letter_the_record_for_agents():
    failures = policy()
    for _ in range(OPTIONS.retries_max + 1):
        failures.handle_failure(failure(7, agent=""))
    assert failures.get_failure_action(P, Offset(7), "") is OnRetriesExhausted.DEAD_LETTER
    assert failures.get_failure_action(P, Offset(7), "agent") is None


def test_each_attempt_at_a_record_that_may_crash_the_worker_is_counted_first():
    failures = policy()
    failures.on_partitions_taken_over({P: PartitionStartPosition(Offset(7), attempts=2)})
    assert plan(failures, 7, 7) == CommitAttemptCountBeforeRetry(P)
    commit(failures, 7, attempts=3)
    failures.handle_failure(failure(7))
    assert plan(failures, 7, 7) == CommitAttemptCountBeforeRetry(P)
    commit(failures, 7, attempts=4)
    assert plan(failures, 7, 7) == ProcessRecordsInOwnEpoch(P, 1, is_recorded=True)


def test_a_failing_batch_is_halved_until_one_record_is_left():
    failures = policy()
    assert failures.handle_failure(failure(10, 8)) == AbortAndRetry()
    assert plan(failures, 10, 10) == ProcessRecordsInOwnEpoch(P, 4)
    assert failures.handle_failure(failure(10, 4)) == AbortAndRetry()
    assert plan(failures, 10, 10) == ProcessRecordsInOwnEpoch(P, 2)
    assert failures.handle_failure(failure(10, 2)) == AbortAndRetry()
    assert plan(failures, 10, 10) == ProcessRecordsInOwnEpoch(P, 1)


def test_a_half_that_succeeds_moves_the_search_to_the_other_half():
    failures = policy()
    failures.handle_failure(failure(10, 8))
    commit(failures, 14)
    assert plan(failures, 14, 14) == ProcessRecordsInOwnEpoch(P, 4)
    failures.handle_failure(failure(14, 4))
    assert plan(failures, 14, 14) == ProcessRecordsInOwnEpoch(P, 2)
    commit(failures, 18)
    assert failures.has_no_pending_failures


def test_undecodable_bytes_are_not_retried():
    failures = policy(skipping=replace(OPTIONS, action=OnRetriesExhausted.SKIP))
    assert failures.handle_failure(failure(7, kind=FailureKind.DECODE)) == ApplyFailureActionNow(
        OnRetriesExhausted.DEAD_LETTER
    )
    skipped = failure(7, agent="skipping", kind=FailureKind.DECODE)
    assert failures.handle_failure(skipped) == ApplyFailureActionNow(OnRetriesExhausted.SKIP)
    assert failures.has_no_pending_failures


@pytest.mark.parametrize("kind", [FailureKind.DECODE, FailureKind.TOO_SLOW])
def test_stop_exits_after_the_abort_and_names_the_record(kind):
    failures = policy(a=without_retries(replace(OPTIONS, action=OnRetriesExhausted.STOP)))
    decision = failures.handle_failure(failure(7, kind=kind))
    assert isinstance(decision, AbortAndRetry)
    assert decision.stop_message is not None
    assert "in[0] offset 7" in decision.stop_message


def test_a_partition_whose_owners_were_lost_twice_is_tried_alone():
    failures = policy()
    failures.on_partitions_taken_over({P: PartitionStartPosition(Offset(7), attempts=2)})
    assert plan(failures, 7, 7) == CommitAttemptCountBeforeRetry(P)


def test_after_repeated_owner_crashes_epochs_start_small_and_grow_until_unrestricted():
    failures = policy()
    failures.on_partitions_taken_over(
        {
            P: PartitionStartPosition(Offset(7), attempts=2),
            Q: PartitionStartPosition(Offset(0), attempts=1),
        }
    )
    assert plan(failures, 7, None) == PauseSuspectPartitions(frozenset([P]), frozenset([P]))
    assert plan(failures, 7, 7) == CommitAttemptCountBeforeRetry(P)
    commit(failures, 7, attempts=3)
    sizes, offset = [], 7
    while (attempt := plan(failures, offset, offset)) is not None:
        assert isinstance(attempt, ProcessRecordsInOwnEpoch)
        sizes.append(attempt.records)
        offset += attempt.records
        commit(failures, offset)
    assert sizes == [1, 4, 16, 64, 256, 1024]
    assert sizes[-1] == CAREFUL_RECORDS_MAX
    assert sizes[1] == CAREFUL_GROWTH
    assert failures.has_no_pending_failures


def test_an_ordinary_kill_changes_nothing():
    failures = policy()
    failures.on_partitions_taken_over({P: PartitionStartPosition(Offset(7), attempts=1)})
    assert failures.has_no_pending_failures


def test_a_suspect_whose_record_is_not_yet_fetched_blocks_only_its_partition():
    failures = policy()
    failures.on_partitions_taken_over({P: PartitionStartPosition(Offset(7), attempts=2)})
    assert plan(failures, 7, None) == PauseSuspectPartitions(frozenset([P]), frozenset([P]))


def test_a_failure_inside_a_suspect_range_blames_its_own_record_alone():
    failures = FailurePolicy({}, without_retries(OPTIONS))
    failures.handle_failure(failure(7, count=3, agent="b"))
    failures.handle_failure(failure(8, agent="a"))
    assert failures.get_failure_action(P, Offset(7), "a") is None
    assert failures.get_failure_action(P, Offset(8), "a") is OnRetriesExhausted.DEAD_LETTER
    assert plan(failures, 7, 7) == ProcessRecordsInOwnEpoch(P, 1)
    commit(failures, 8)
    assert failures.get_exhausted_records(P) == {8: {"a"}}
    commit(failures, 9)
    assert not failures.get_exhausted_records(P)
    assert plan(failures, 9, 9) == ProcessRecordsInOwnEpoch(P, 1)
    commit(failures, 10)
    assert failures.has_no_pending_failures


def test_an_unread_partition_does_not_delay_the_failure_action_of_another():
    failures = policy()
    failures.handle_failure(failure(9))
    for _ in range(2):
        failures.handle_failure(failure(0, at=Q))
    committed = {P: Offset(3), Q: Offset(0)}
    assert failures.plan_isolation(committed, {Q: Offset(0)}) == ProcessRecordsInOwnEpoch(Q, 1)
    assert failures.plan_isolation(committed, {}) == ReadUntilSuspectRecord(
        P, Offset(9), frozenset([Q])
    )
    assert failures.plan_isolation(committed, committed) == ReadUntilSuspectRecord(
        P, Offset(9), frozenset([Q])
    )


def test_while_a_recorded_suspect_is_missing_only_its_partition_changes_the_plan():
    """Its commit marker already counts an attempt, so no other suspect may be tried."""
    failures = policy()
    failures.on_partitions_taken_over(
        {
            P: PartitionStartPosition(Offset(7), attempts=2),
            Q: PartitionStartPosition(Offset(0), attempts=2),
        }
    )
    there = {P: Offset(7), Q: Offset(0)}
    assert failures.plan_isolation(there, there) == CommitAttemptCountBeforeRetry(P)
    failures.on_commit(there, {P: 3, Q: 2})
    missing = PauseSuspectPartitions(frozenset([P, Q]), frozenset([P]))
    assert failures.plan_isolation(there, {Q: Offset(0)}) == missing
    assert failures.plan_isolation(there, there) == ProcessRecordsInOwnEpoch(P, 1, is_recorded=True)


def test_the_first_record_after_a_gap_is_the_suspect():
    failures = policy()
    failures.on_partitions_taken_over({P: PartitionStartPosition(Offset(7), attempts=5)})
    assert plan(failures, 7, 9) == ProcessRecordsInOwnEpoch(P, 1)
    assert failures.get_failure_action(P, Offset(9), "any agent") is OnRetriesExhausted.DEAD_LETTER


def test_poison_pills_get_the_failure_action_for_every_agent():
    failures = policy()
    failures.on_partitions_taken_over({P: PartitionStartPosition(Offset(7), attempts=4)})
    assert failures.get_failure_action(P, Offset(7), "a") is None
    failures.on_partitions_taken_over({P: PartitionStartPosition(Offset(7), attempts=5)})
    assert failures.get_failure_action(P, Offset(7), "a") is OnRetriesExhausted.DEAD_LETTER


def test_the_least_tried_suspect_comes_first():
    failures = policy()
    failures.on_partitions_taken_over(
        {
            P: PartitionStartPosition(Offset(0), attempts=4),
            Q: PartitionStartPosition(Offset(0), attempts=2),
        }
    )
    hands = {P: Offset(0), Q: Offset(0)}
    assert failures.plan_isolation(hands, hands) == CommitAttemptCountBeforeRetry(Q)


def test_partitions_that_left_are_forgotten():
    failures = policy()
    failures.handle_failure(failure(7))
    failures.forget_partitions([P, Q])
    assert failures.has_no_pending_failures


def test_a_failure_without_records_breaks_inv_fail_1():
    with pytest.raises(InvariantViolation, match="INV-FAIL-1"):
        policy().handle_failure(failure(7, count=0))


def test_a_range_is_tried_up_to_the_bad_record_in_it_and_no_further():
    """If it were tried together with later records, it would fail forever because of them."""
    failures = policy()
    failures.handle_failure(failure(10, 8, agent="lists"))
    for _ in range(OPTIONS.retries_max + 1):
        failures.handle_failure(failure(12))
    assert plan(failures, 10, 10) == ProcessRecordsInOwnEpoch(P, 2)
    commit(failures, 12)
    assert plan(failures, 12, 12) == ProcessRecordsInOwnEpoch(P, 1)
    assert failures.get_failure_action(P, Offset(12), "a") is OnRetriesExhausted.DEAD_LETTER
    commit(failures, 13)
    assert plan(failures, 13, 13) == ProcessRecordsInOwnEpoch(P, 4)
