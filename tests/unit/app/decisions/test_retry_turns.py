from onceflow.decisions.retry_turns import RetryTurns


def test_retries_of_one_table_leave_as_much_time_between_them_as_they_take():
    turns = RetryTurns()

    assert [turns.reserve("days", 30, now_s=0) for _ in range(3)] == [30, 90, 150]


def test_a_quick_failure_does_not_wait_for_the_retries_of_another_table():
    turns = RetryTurns()
    for _ in range(48):
        turns.reserve("days", 30, now_s=0)

    assert turns.reserve("timers", 0.01, now_s=0) < 0.1


def test_two_tables_that_hang_together_take_half_of_the_time():
    turns = RetryTurns()
    waits_s = [turns.reserve(each, 30, now_s=0) for each in ["days", "timers"] * 50]

    assert 0.45 < len(waits_s) * 30 / max(waits_s) < 0.55


def test_turns_that_have_passed_delay_nothing():
    turns = RetryTurns()
    turns.reserve("days", 30, now_s=0)

    assert turns.reserve("timers", 30, now_s=100) == 30
