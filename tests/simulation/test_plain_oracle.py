"""The oracle of plain programs gives results worked out by hand, and its verdict is strict."""

import pytest

from simulation.plain.design import Record, draw_design
from simulation.plain.features import FEATURES
from simulation.plain.oracle import run_on_dictionaries
from simulation.plain.verdict import Committed, Judge


def build(*features, partitions=2, seed=0):
    return draw_design(seed, features=features, partitions=partitions).build_program()


def order(number, at_s, topic="orders", **fields):
    value = {"id": number, "customer": "ann", "payee": "ann", "item": "tea", "cents": 10}
    value |= {"kind": "purchase", "wait": 1, "quantity": "1"} | fields
    return Record(number, at_s, topic, 0, value["customer"], value)


def reference(number, at_s, topic, key="ann"):
    return Record(number, at_s, topic, 0, key, number)


def results_of(program, *records):
    expected = run_on_dictionaries(
        program.write_source(), records, 0.0, program.conditionally_assigned
    )
    return [value[1:] for _, value in expected.results]


def kinds_of(program, records, **committed):
    return [kind for kind, _ in Judge(program, records).judge(Committed(**committed)).problems]


@pytest.mark.parametrize("route", ["group_by", "send", "concurrency", "take", "noack", "faust_app"])
def test_records_of_two_agents_are_processed_in_event_time_order(route):
    records = order(3, 0.3), order(1, 0.1, cents=1), order(2, 0.2, "returns", cents=2)
    assert results_of(build("counter", "two_agents", route), *records) == [[1, 0], [2, 1], [3, 3]]


def test_a_change_in_place_stays_unless_its_assignment_is_conditional():
    records = order(1, 0.1, cents=30), order(2, 0.2, cents=500), order(3, 0.3, cents=20)
    assert results_of(build("changed_after_assignment"), *records)[-1] == [3, [1, 2, 3]]
    assert results_of(build("conditional_assignment"), *records) == [[1, 70], [2, -430], [3, 50]]


def test_a_transfer_to_oneself_creates_no_money():
    assert results_of(build("transfer"), order(1, 0.1)) == [[1, 1000]]


def test_a_timer_fires_between_records_unless_it_is_replaced_or_cancelled():
    records = order(1, 0.1), order(2, 0.2), order(3, 0.6), order(4, 0.7, kind="checkout")
    found = results_of(build("timer"), *records)
    assert found == [[1, 10], [2, 20], [2, "due", 20], [3, 10], [4, 20]]


def test_an_entry_expires_after_its_last_write():
    found = results_of(build("ttl"), order(1, 0.1), order(2, 0.4), order(3, 0.7), order(4, 1.1))
    assert [e for e in found if "expired" not in e] == [[1, None], [2, 1], [3, 2], [4, None]]


def test_a_session_ends_after_its_gap_or_at_close():
    records = order(1, 0.1), order(2, 0.5), order(3, 0.95, kind="checkout"), order(4, 1.0)
    sessions = sorted(each for each in results_of(build("session"), *records) if each[1])
    assert sessions == [[0.1, [1, 2]], [0.95, [3]], [1.0, [4]]]


def test_a_record_counts_in_each_of_its_hopping_windows():
    programs = (build("window", seed=each) for each in range(20))
    program = next(each for each in programs if "hopping" in each.write_source())
    found = results_of(program, order(11, 1.5, cents=1), order(12, 2.5, cents=2))
    assert found == [[11, 1], [0.0, 1], [12, 2], [1.0, 3], [2.0, 2]]


def test_a_sliding_window_ends_at_its_record():
    records = order(1, 0.1, cents=1), order(2, 1.1, cents=2), order(3, 1.2, cents=4)
    assert results_of(build("sliding_window"), *records) == [[1, 1], [2, 3], [3, 6]]


def test_a_window_closes_after_its_grace_period():
    records = order(1, 0.5), order(2, 1.1), order(3, 1.3)
    assert results_of(build("window_into_table"), *records) == [[1, 0], [2, 0], [3, 10]]


def test_the_previous_window_can_be_read_even_if_it_has_closed():
    records = order(1, 0.1), order(2, 0.2), order(3, 1.9), order(4, 3.1)
    for seed in range(4):
        found = results_of(build("previous_window", seed=seed), *records)
        assert found == [[1, 0], [2, 0], [3, 2], [4, 0]]


def test_a_join_pairs_the_records_of_a_key_within_its_interval():
    records = order(1, 0.1, "shipments"), order(2, 0.5, "shipments"), order(3, 0.7, "receipts")
    other = order(4, 0.8, "receipts", customer="bob")
    assert results_of(build("join"), *records, other) == [[3, 2]]


COUNTED = [["ann", ["counter", 1, 0]], ["ann", ["counter", 2, 10]]]
SPENT = {"spent": [(0, "ann", 20)]}


@pytest.mark.parametrize(
    ("committed", "kinds"),
    [
        ({}, []),
        ({"results": COUNTED[:1]}, ["missing result of counter"]),
        ({"results": [*COUNTED, COUNTED[1]]}, ["wrong result of counter"]),
        ({"results": [COUNTED[0], ["ann", ["counter", 2, 0]]]}, ["wrong result of counter"]),
        ({"entries": {"spent": [(0, "ann", 10)]}}, ["stale entry of spent"]),
        ({"entries": {"spent": [(0, "ann", 15), (0, "ann", 20)]}}, ["wrong entry of spent"]),
        ({"dead_letters": [2]}, ["dead letter"]),
        ({"refusals": ["Table spent is wrong."]}, ["right program refused"]),
    ],
)
def test_a_right_program_must_commit_everything_once(committed, kinds):
    committed = {"results": COUNTED, "entries": SPENT} | committed
    assert kinds_of(build("counter"), [order(1, 0.1), order(2, 0.2)], **committed) == kinds


@pytest.mark.parametrize(
    ("partitions", "message", "results", "kinds"),
    [
        (2, "Table spent is split.", COUNTED[:1], []),
        (2, "Table spent is split.", [["ann", ["counter", 2, 0]]], ["wrong result of counter"]),
        (2, "Something is split.", [], ["refusal names no mistake"]),
        (1, "Table spent is split.", [], ["right program refused"]),
    ],
)
def test_a_refusal_must_name_a_mistake_and_come_in_time(partitions, message, results, kinds):
    program = build("counter", "missing_group_by", partitions=partitions)
    records = [order(1, 0.1), order(2, 0.2)]
    assert kinds_of(program, records, results=results, refusals=[message]) == kinds


@pytest.mark.parametrize(
    ("feature", "at_s", "started_s", "allowed"),
    [
        ("followed_table", 0.1, 0.15, [None]),
        ("followed_table", 0.1, 5, [None, 1]),
        ("followed_table", 0.25, 5, [1]),
        ("versioned_table", 0.1, 5, [None]),
        ("global_lookup", 0.35, 5, [2, 3]),
    ],
)
def test_a_lookup_sees_only_the_values_that_the_exceptions_allow(feature, at_s, started_s, allowed):
    program = build(feature)
    topic = [*program.inputs][-1]
    key = "tea" if feature == "global_lookup" else "ann"
    records = [order(9, at_s), *(reference(n, (n + 1) / 10, topic, key) for n in (1, 2, 3))]

    def is_allowed(value):
        results = [["ann", [feature, 9, value]]]
        return not kinds_of(program, records, results=results, first_result_s={"ann": started_s})

    assert [*filter(is_allowed, [None, 1, 2, 3])] == allowed


@pytest.mark.parametrize(
    ("numbers", "kinds"),
    [
        ([1, 2], []),
        ([2], []),
        ([1], ["missing row of latest_rows"]),
        ([2, 1], ["reordered rows of latest_rows"]),
        ([2, 7], ["wrong row of latest_rows"]),
    ],
)
def test_the_last_row_of_a_key_must_win(numbers, kinds):
    programs = (build("upsert", seed=each) for each in range(20))
    program = next(each for each in programs if each.state)
    rows = {"latest_rows": [{"id": n, "customer": "ann", "item": "tea"} for n in numbers]}
    results = [["ann", ["upsert", n, None]] for n in (1, 2)]
    assert kinds_of(program, [order(1, 0.1), order(2, 0.2)], results=results, rows=rows) == kinds


def test_the_results_of_one_input_partition_must_keep_their_order():
    records = [order(1, 0.1), order(2, 0.2)]
    results = [["ann", ["forward", n, "purchase"]] for n in (2, 1)]
    assert kinds_of(build("forward"), records, results=results) == ["reordered results"]
    assert not kinds_of(build("forward", "group_by"), records, results=results)


def test_a_record_without_a_key_has_no_effect_only_if_it_is_dead_lettered():
    records = [order(1, 0.1), order(2, 0.2), order(3, 0.3)._replace(key=None)]
    committed = {"results": COUNTED, "entries": SPENT}
    assert not kinds_of(build("counter"), records, dead_letters=[3], **committed)
    assert kinds_of(build("counter"), records, **committed) == ["missing dead letter"]


def test_a_failing_record_must_be_dead_lettered_without_an_effect():
    program = build("counter", "failing_record")
    records = [order(1, 0.1), order(3, 0.15, quantity="many"), order(2, 0.2)]
    committed = {"results": COUNTED, "entries": SPENT}
    assert not kinds_of(program, records, dead_letters=[3], **committed)
    assert kinds_of(program, records, **committed) == ["missing dead letter"]
    committed["results"] = [*COUNTED, ["ann", ["counter", 3, 10]]]
    assert kinds_of(program, records, dead_letters=[3], **committed) == ["wrong result of counter"]


@pytest.mark.parametrize(
    ("changes", "is_allowed"),
    [
        ({}, True),
        ({"refused": set()}, False),
        ({"refused": {1}}, False),
        ({"mistake": "missing group_by"}, False),
        ({"partition": 0}, False),
        ({"results": [["bob", ["counter", 3, 0]]]}, False),
        ({"results": [["ann", ["counter", 1, 0]]]}, False),
    ],
)
def test_a_result_may_lack_only_a_record_of_a_refused_partition(changes, is_allowed):
    program = build("counter", "two_agents")
    program.mistakes = {changes.get("mistake", "partitioners differ"): ["spent"]}
    records = [
        order(1, 0.1, "returns"),
        order(2, 0.2)._replace(partition=changes.get("partition", 1)),
        order(3, 0.3, "returns", customer="bob"),
    ]
    kinds = kinds_of(
        program,
        records,
        results=[["ann", ["counter", 2, 0]], *changes.get("results", [])],
        refusals=["Table spent is split."],
        refused_partitions=changes.get("refused", {0}),
    )
    assert kinds == ([] if is_allowed else ["wrong result of counter"])


def test_every_feature_is_drawn_and_every_program_has_results():
    designs = [draw_design(seed, has_windows=False) for seed in range(300)]
    assert {name for each in designs for name in each.features} == FEATURES.keys()
    for design in designs:
        program = design.build_program()
        assert 2 <= len(design.features) <= 4
        records = design.draw_records(program)
        assert results_of(program, *(each for each in records if not each.is_failing))
