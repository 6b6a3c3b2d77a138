import pytest

from onceflow.decisions.commit.commit_scheduling import ROWS_MAX, CommitPacer, TableWriteStats
from onceflow.settings import Settings


def paced(*costs_s, interval_s=0.1, interval_s_max=2.0):
    pace = CommitPacer(interval_s, interval_s_max, early_s=0.02)
    for closed_s in costs_s:
        pace.record_commit(at_s=10.0, open_s=0.09, closed_s=closed_s)
    return pace


def due_s(pace, *, is_behind=True, opened_at_s=10.0):
    return pace.next_commit_time(closed_at_s=10.0, opened_at_s=opened_at_s, is_behind=is_behind)


def test_a_worker_that_keeps_up_commits_at_every_interval_however_slow_a_commit_is():
    assert due_s(paced(*[0.08] * 20), is_behind=False) == pytest.approx(10.1)


def test_commits_take_a_tenth_of_the_time_where_agents_always_have_work():
    assert due_s(paced(*[0.06] * 20), opened_at_s=10.06) == pytest.approx(10.6)


def test_quick_commits_leave_the_interval_as_it_is():
    assert due_s(paced(*[0.005] * 20), opened_at_s=10.005) == pytest.approx(10.1)


def test_the_interval_is_bounded_and_shrinks_again():
    slow = [0.9] * 7
    assert due_s(paced(*slow)) == pytest.approx(12.0)
    assert due_s(paced(*slow, interval_s_max=0.1)) == pytest.approx(10.1)
    assert due_s(paced(*slow, *[0.005] * 4)) == pytest.approx(10.1)


def test_a_single_slow_commit_changes_nothing():
    assert due_s(paced(*[0.005] * 4, 3.0, 0.005)) == pytest.approx(10.1)


def test_the_gate_stays_open_for_a_while_after_a_slow_commit():
    assert due_s(paced(), is_behind=False, opened_at_s=11.0) == pytest.approx(11.025)


def test_the_current_interval_reflects_recent_commit_durations():
    pace = paced(0.01)
    assert pace.interval_s == 0.1
    for _ in range(7):
        pace.record_commit(at_s=10.0, open_s=0.54, closed_s=0.06)
    assert pace.interval_s == 0.54


def test_epochs_start_short_after_an_abort_and_grow_while_no_other_follows():
    pace = paced(*[0.2] * 20)
    assert due_s(pace) == pytest.approx(11.8)
    pace.record_abort(at_s=9.9)
    assert due_s(pace) == pytest.approx(10.1)
    pace.record_abort(at_s=0.0)
    assert due_s(pace) == pytest.approx(11.0)
    pace.record_abort(at_s=-100.0)
    assert due_s(pace) == pytest.approx(11.8)


def test_the_longest_interval_is_a_setting():
    assert Settings.load({"commit_interval_max_ms": 100}, {}).commit_interval_max_ms == 100


def test_an_early_commit_is_allowed_a_while_after_the_previous_one():
    assert paced().earliest_idle_commit_time_s < 0
    assert paced(0.01).earliest_idle_commit_time_s == pytest.approx(10.02)


def test_early_commits_are_off_when_commit_early_ms_equals_the_interval():
    settings = Settings.load({"commit_interval_ms": 50, "commit_early_ms": 50}, {})
    pace = CommitPacer(settings.commit_interval_ms / 1000, 2.0, settings.commit_early_ms / 1000)
    assert pace.earliest_idle_commit_time_s == float("inf")


def commits_of(work_at_s):
    """Times of commits, if each piece of work is done at once and a commit takes no time."""
    pace, commits, last_s = paced(), [], 0.0
    for at_s in work_at_s:
        if at_s <= last_s:
            continue  # committed together with an earlier one
        regular_s = pace.next_commit_time(last_s, last_s, is_behind=False)
        last_s = max(at_s, min(pace.earliest_idle_commit_time_s, regular_s))
        pace.record_commit(last_s, 0.1, 0.0)
        commits.append(last_s)
    return commits


def test_a_lone_record_and_its_downstream_records_are_committed_immediately():
    work = [1.0, 1.03, 1.06, 5.0]
    assert commits_of(work) == work


def test_steady_work_costs_no_more_commits_than_the_interval_alone():
    commits = commits_of([n / 50 for n in range(1, 1_000)])
    assert len(commits) <= 20 / 0.1 + 10


def after_rows(rows, waited_s):
    pace = paced()
    for _ in range(7):
        pace.record_commit(
            10.0, open_s=2.0, closed_s=0.3 + waited_s, written=TableWriteStats(rows, 0.3)
        )
    return due_s(pace) - 10.0


def test_an_epoch_stops_growing_when_its_changed_rows_make_the_commit_pause_long():
    assert after_rows(ROWS_MAX, waited_s=0.01) == pytest.approx(2.0)
    assert after_rows(2 * ROWS_MAX, waited_s=0.01) == pytest.approx(1.0)


def test_waiting_for_slow_sinks_stays_a_tenth_of_the_time_however_many_rows_change():
    assert after_rows(5 * ROWS_MAX, waited_s=0.2) == pytest.approx(1.8)


def test_epochs_that_all_change_the_same_many_rows_leave_agents_two_thirds_of_the_time():
    pace, open_s = paced(), 2.0
    for _ in range(20):
        pace.record_commit(10.0, open_s, closed_s=0.41, written=TableWriteStats(4 * ROWS_MAX, 0.4))
        open_s = due_s(pace) - 10.0
    assert open_s == pytest.approx(0.82)


def allowance_s(wait_s, *, epoch_s_max=15.0, aborted_s=None):
    """The allowance of a busy worker, whose commits wait for ``wait_s(open_s)``."""
    pace, open_s = CommitPacer(0.1, 2.0, 0.02, epoch_s_max), 0.025
    if aborted_s is not None:
        pace.record_abort(aborted_s)
    for _ in range(40):
        pace.record_commit(10.0, open_s, wait_s(open_s), remote_s=wait_s(open_s))
        open_s = pace.compute_work_allowance_s(opened_at_s=10.0)
    return open_s


@pytest.mark.parametrize("wait_s", [0.005, 0.02, 0.1, 0.5, 1.0, 3.0])
def test_the_share_of_work_does_not_depend_on_the_duration_of_commits(wait_s):
    open_s = allowance_s(lambda _: wait_s)
    assert open_s / (open_s + wait_s) == pytest.approx(0.8)


def test_the_allowance_of_quick_commits_ends_within_the_interval():
    assert allowance_s(lambda _: 0.02) + 0.02 == pytest.approx(0.1)


def test_an_epoch_and_its_commit_fit_into_their_timeout():
    assert allowance_s(lambda _: 6.0) == pytest.approx(9.0)
    assert allowance_s(lambda open_s: 2 * open_s) == pytest.approx(5.0)
    assert allowance_s(lambda _: 20.0) == 2.0


def test_an_explicit_maximum_interval_limits_the_allowance():
    assert allowance_s(lambda _: 3.0, epoch_s_max=0.0) == 2.0


def test_after_an_abort_an_epoch_risks_as_much_work_as_a_commit_costs():
    assert allowance_s(lambda _: 1.0, aborted_s=10.0) == 1.0
    assert allowance_s(lambda _: 1.0, aborted_s=-10.0) == 2.0
