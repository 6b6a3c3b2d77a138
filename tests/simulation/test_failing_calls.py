"""A record that keeps failing holds up only its partition or key, and an outage few records."""

import pytest

from onceflow.simulation.runner import run_in_subprocesses
from simulation.failing_calls import (
    BAD_RECORDS,
    BUSY_HOSTS,
    CALL_S,
    OUTAGE_S,
    OUTAGES,
    QUOTAS,
    SCENARIOS,
    SLOTS,
)

PROBES_MAX = 20
"""During `OUTAGE_S`, including one for each partition."""


def cases(scenarios, *regular):
    """Make a long test of each scenario whose name has none of the ``regular`` endings."""
    return [
        pytest.param(name, marks=() if name.endswith(regular) else pytest.mark.long)
        for name in scenarios
    ]


@pytest.fixture(scope="module")
def outcomes(request):
    items = [each for each in request.session.items if each.module is request.module]
    names = {each.callspec.params["name"] for each in items if "name" in each.fixturenames}
    return dict(run_in_subprocesses("simulation.failing_calls:play", sorted(names)))


@pytest.fixture
def outcome(outcomes, name):
    found, scenario = outcomes[name], SCENARIOS[name]
    assert (found["missing"], found["repeated"]) == ([], 0)
    assert found["running_max"] <= scenario.options.get(SLOTS.get(scenario.style), 100)
    return found


@pytest.mark.parametrize("name", cases(BAD_RECORDS, ": retry after", "one slot", "rate limit"))
def test_records_that_keep_failing_hold_no_slot(outcome, name):
    # Most keys are bad, and each probe that happens to draw one costs up to 5 s.
    assert outcome["last_result_s"] < (40 if name.startswith("key order") else 8)
    assert not outcome["dead_letters"]


@pytest.mark.parametrize("name", cases(BUSY_HOSTS, ""))
def test_a_retry_after_for_one_customer_delays_no_other(outcome, name):
    assert outcome["last_result_s"] < 3
    if name.startswith("busy host"):
        assert 0 < len(outcome["dead_letters"]) <= 4, "the others wait for the Retry-After"
    elif "ahead" in name:
        assert sorted(outcome["dead_letters"]) == [*range(0, SCENARIOS[name].records, 4)]
    else:
        assert outcome["dead_letters"] == [0, 4, 8], "in key order, one per Retry-After"


@pytest.mark.parametrize("name", cases(OUTAGES, "ahead: transient", "dead letter"))
def test_an_outage_does_not_run_through_the_backlog(outcome, name):
    scenario = OUTAGES[name]
    options, slots = scenario.options, scenario.options[SLOTS[scenario.style]]
    if options.get("on_error") == "dead_letter":
        rounds = OUTAGE_S // scenario.retry_after_s + 1
        lost_max = rounds * (1 if "rate_limit" in options else slots)
    elif scenario.retry_after_s or options.get("transient") != ():
        lost_max = 0
    else:
        lost_max = slots * OUTAGE_S / (0.1 + 0.2 + 0.4 + 4 * CALL_S)
    assert len(outcome["dead_letters"]) <= lost_max
    assert len({value for _, value in outcome["refused"]}) <= lost_max + slots + PROBES_MAX
    assert len(outcome["refused"]) <= 4 * lost_max + slots * OUTAGE_S + PROBES_MAX


@pytest.mark.parametrize("name", cases(QUOTAS, "ahead: retry after"))
def test_a_quota_causes_no_retry_storm_and_uses_up_no_retries(outcome, name):
    scenario = QUOTAS[name]
    assert len(outcome["refused"]) < (2 if scenario.retry_after_s else 5) * scenario.records
    is_retried = scenario.options.get("on_error") != "dead_letter"
    assert len(outcome["dead_letters"]) <= (0 if is_retried else scenario.records / 4)


def test_a_record_that_fails_before_a_suspect_keeps_its_backoff():
    target = "simulation.failing_calls:count_retries_before_a_suspect"
    [(_, calls)] = run_in_subprocesses(target, [6])
    assert 3 <= calls <= 10
