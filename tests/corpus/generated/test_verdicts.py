"""The comparison of two outcomes sees each kind of break, and overlooks only chance."""

from __future__ import annotations

from dataclasses import replace

import pytest

from corpus.generated.causes import has_cause
from corpus.generated.comparison import find_diagnostic_differences, find_differences
from corpus.generated.design import FEATURES, Design, Part, draw_design
from corpus.generated.intended import CHANGES, explain_change
from corpus.generated.outcome import Outcome
from corpus.generated.properties import Verdict
from corpus.generated.source import write_source
from corpus.generated.traffic import USERS
from onceflow.kafka.partitioner import partition_for


def record(key=b"ann", value=b"1", time_ms=1000, headers=(), partition=0, committed_s=3):
    return key, value, time_ms, headers, partition, committed_s


def sent(*records, **fields):
    return Outcome(records={"totals": [*records]}, **fields)


SECOND = record(value=b"2")
EXPECTED = sent(record(), SECOND)


@pytest.mark.parametrize(
    ("found", "names"),
    [
        (sent(record(), SECOND), ""),
        (sent(record(committed_s=2), SECOND), ""),
        (sent(record(committed_s=5), SECOND), ""),
        (sent(record(committed_s=7), SECOND), "totals:late"),
        (sent(record()), "totals:count"),
        (sent(record(), SECOND, SECOND), "totals:count"),
        (sent(SECOND, record()), "totals:order"),
        (sent(record(value=b"0"), SECOND), "totals:value"),
        (sent(record(key=b"al"), SECOND), "totals:key"),
        (sent(record(partition=1), SECOND), "totals:partition"),
        (sent(record(time_ms=2000), SECOND), "totals:timestamp"),
        (sent(record(time_ms=2950), SECOND), "totals:timestamp"),
        (sent(record(headers=[("trace", b"7")]), SECOND), "totals:headers"),
        (Outcome(error="ConfigError"), "error"),
    ],
)
def test_each_change_of_a_record_is_named(found, names):
    assert sorted(find_differences(EXPECTED, found)) == names.split()


def test_times_from_the_wall_clock_are_equal():
    assert not find_differences(sent(record(time_ms=2917)), sent(record(time_ms=2950)))


def test_calls_may_repeat_but_keep_their_idempotency_keys():
    def called(*keys):
        return Outcome(requests={"bank": [(3, {"user": "ann"}, key) for key in keys]})

    assert not find_differences(called("a"), called("a", "a"))
    assert [*find_differences(called("a"), called("b"))] == ["bank:key"]


def test_a_changelog_is_compared_by_its_final_entries():
    def logged(*values):
        return Outcome(records={"t-changelog": [record(value=each) for each in values]})

    assert not find_differences(logged(b"1", b"2"), logged(b"2"))
    assert [*find_differences(logged(b"1", b"2"), logged(b"1"))] == ["t-changelog:value"]


def test_a_run_may_get_further_than_an_incomplete_one_but_must_have_its_results():
    incomplete = sent(record(), is_complete=False)
    assert not find_differences(incomplete, EXPECTED)
    assert [*find_differences(incomplete, sent(SECOND))] == ["totals:count"]
    assert [*find_differences(EXPECTED, incomplete)] == ["totals:late"]


def test_a_diagnostic_may_only_become_advice():
    quiet, warned, advised = Outcome(), Outcome(diagnostics={"a:t"}), Outcome(advice={"a:t"})
    assert not find_diagnostic_differences(warned, advised)
    assert [*find_diagnostic_differences(quiet, warned)] == ["diagnostics:new a"]
    assert [*find_diagnostic_differences(warned, quiet)] == ["diagnostics:missing a"]


@pytest.mark.parametrize(
    ("found", "names"),
    [
        (Outcome(advice={"a:true"}), []),
        (Outcome(advice={"a:true", "a:false"}), ["advice:new a"]),
        (Outcome(diagnostics={"field_dropped:true"}), []),
        (Outcome(diagnostics={"field_dropped:false"}), ["diagnostics:new field_dropped"]),
        (Outcome(diagnostics={"table_key_split:true"}), ["diagnostics:new table_key_split"]),
    ],
)
def test_only_advice_and_wrong_results_with_a_cause_may_be_new(found, names):
    assert [*find_diagnostic_differences(Outcome(), found, lambda each: "true" in each)] == names
    assert not find_diagnostic_differences(found, found)


def test_a_cause_counts_only_for_its_own_name_and_part():
    design = Design((Part("orders", route="send", timeout="timer"), Part("mails")), None, 2, "wait")
    assert has_cause(design, "order_not_guaranteed:orders-relayed")
    assert not has_cause(design, "order_not_guaranteed:mails-input")
    assert not has_cause(design, "calls_conflict:orders-timeout")


def test_a_rule_explains_only_the_differences_to_which_it_applies(monkeypatch):
    def is_late_timeout(_design, part, name, _difference):
        return part.timeout and name.endswith(":late")

    monkeypatch.setitem(CHANGES, "Timers fire later", is_late_timeout)
    design = Design((Part("orders", timeout="timer"), Part("mails")), None, 2, "wait")
    assert explain_change(design, "orders-timeouts:late", "") == "Timers fire later"
    assert explain_change(design, "orders-timeouts:count", "") is None
    assert explain_change(design, "mails-results:late", "") is None


def no_reason(*_):
    return None


@pytest.mark.parametrize(("late_timings", "is_wait"), [({0, 1, 2, 3}, True), ({0, 2}, False)])
def test_a_delay_is_a_wait_only_if_it_shows_with_every_timing(late_timings, is_wait):
    def run_found(timing):
        return sent(record(committed_s=9 if timing in late_timings else 3), SECOND)

    verdict = Verdict(0, None)
    verdict.judge(lambda _: EXPECTED, run_found, find_differences, no_reason)
    assert [*(verdict.failures if is_wait else verdict.by_chance)] == ["totals:late"]


@pytest.mark.parametrize("does_vary", [False, True])
def test_chance_explains_a_difference_only_if_the_expected_run_varies(does_vary):
    def run_expected(timing):
        return sent(record(value=b"5"), SECOND) if does_vary and timing == 2 else EXPECTED

    verdict = Verdict(0, None)
    changed = sent(record(value=b"0"), SECOND)
    verdict.judge(run_expected, lambda t: EXPECTED if t else changed, find_differences, no_reason)
    assert [*(verdict.by_chance if does_vary else verdict.failures)] == ["totals:value"]
    assert not (verdict.failures if does_vary else verdict.by_chance)


def test_designs_have_every_form():
    forms = {form for each in FEATURES.values() for form in each}
    designs = [draw_design(seed) for seed in range(200)]
    drawn = {getattr(part, name) for e in designs for part in e.parts for name in FEATURES}
    assert forms <= drawn
    for design in designs:
        compile(write_source(design), "shop.py", "exec")


@pytest.mark.parametrize("count", [2, 3])
def test_the_users_reach_every_partition(count):
    part = replace(draw_design(0).parts[0], route="group_by", reference="rekeyed")
    for topic in "-input", "-reference", "-notes":
        keys = [part.get_key(topic, user).encode() for user in USERS]
        assert len({partition_for(key, count) for key in keys}) == count
