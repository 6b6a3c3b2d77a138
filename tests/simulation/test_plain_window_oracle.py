"""The oracle of windows gives bounds worked out by hand, and its verdict is strict."""

from datetime import datetime

import pytest

from simulation.plain.design import draw_design
from simulation.plain.windows.committed import Committed, Final, Late
from simulation.plain.windows.features import FEATURES
from simulation.plain.windows.kinds import Calendar, Hopping, Sessions, Sliding
from simulation.plain.windows.program import Program, Table
from simulation.plain.windows.records import Use
from simulation.plain.windows.verdict import Judge

HOUR_MS = 3_600_000


def to_ms(text):
    return round(datetime.fromisoformat(text).timestamp() * 1000)


def use(serial, time_ms, written_ms=None, *, topic="usage.acme", copy_of=None):
    number = copy_of or serial
    value = {"serial": serial, "id": number, "customer": "ann", "cents": 1 << number}
    at_s = (written_ms or time_ms) / 1000
    return Use(serial, at_s, time_ms / 1000, topic, 0, "ann", time_ms, value)


def final(start_ms, end_ms, *ids, **options):
    return Final("ann", start_ms, end_ms, sum(1 << each for each in ids), **options)


def late(record, *windows, table="totals", **options):
    return Late(table, "ann", record.value, [*windows], **options)


def kinds_of(table, records, *, results=(), totals=None, program=None, **committed):
    """Judge a run in which the agent has by default finished all records, in order."""
    program = Program(1, 0, "UTC", "", tables=[table] * bool(table), **program or {})
    seen = [(e.serial, {"totals": (totals or {}).get(e.serial)}) for e in records if table]
    committed = Committed(**{"seen": seen} | committed)
    committed.finals["totals"] += results
    return [kind for kind, _ in Judge(program, records).judge(committed).problems]


@pytest.mark.parametrize(
    ("windows", "time_ms", "right"),
    [
        (Hopping(2000, 2000), 3999, [(2000, 4000)]),
        (Hopping(2000, 2000, 1000), 3000, [(3000, 5000)]),
        (Hopping(2000, 1000), 3000, [(3000, 5000), (2000, 4000)]),
        (Hopping(3000, 2000), 2999, [(1000, 4000)]),
        (Hopping(3000, 2000), 3000, [(3000, 6000), (1000, 4000)]),
    ],
)
def test_fixed_windows_end_at_multiples_of_their_step(windows, time_ms, right):
    assert windows.find(time_ms) == right


@pytest.mark.parametrize(
    ("period", "zone", "hours", "start", "end"),
    [
        ("day", "Europe/Berlin", 0, "2026-03-28T23:00Z", "2026-03-29T22:00Z"),
        ("day", "Europe/Berlin", 2.5, "2026-03-29T01:00Z", "2026-03-30T00:30Z"),
        ("day", "Europe/Berlin", 2.5, "2026-10-25T00:30Z", "2026-10-26T01:30Z"),
        ("day", "America/Santiago", 0, "2026-09-06T04:00Z", "2026-09-07T03:00Z"),
        ("week", "America/New_York", 0, "2026-03-02T05:00Z", "2026-03-09T04:00Z"),
        ("month", "Europe/Berlin", -1, "2026-11-30T22:00Z", "2026-12-31T22:00Z"),
        ("year", "Asia/Kolkata", 6, "2025-01-01T00:30Z", "2026-01-01T00:30Z"),
    ],
)
def test_calendar_windows_follow_local_time(period, zone, hours, start, end):
    windows = Calendar(period, zone, round(hours * HOUR_MS))
    right = [(to_ms(start), to_ms(end))]
    assert windows.find(to_ms(start)) == windows.find(to_ms(end) - 1) == right


TUMBLING = Table("totals", Hopping(1000, 1000), 500)
FIRST = use(1, 100)
DISORDERED = use(2, 900, 1499)
STRAGGLER = use(2, 900, 1500)
BOTH = final(0, 900, 1, 2)
ONLY_FIRST = final(0, 900, 1)
MISSED = late(STRAGGLER, (0, 900))


@pytest.mark.parametrize(
    ("second", "results", "lates", "kind"),
    [
        (DISORDERED, [BOTH], [], None),
        (DISORDERED, [ONLY_FIRST], [MISSED], "late within the grace period of totals"),
        (STRAGGLER, [BOTH], [], None),
        (STRAGGLER, [ONLY_FIRST], [MISSED], None),
        (STRAGGLER, [ONLY_FIRST], [], "wrong result of totals"),
        (STRAGGLER, [BOTH], [MISSED], "wrong result of totals"),
        (STRAGGLER, [BOTH, BOTH], [], "second result of totals"),
        (STRAGGLER, [], [], "missing result of totals"),
        (STRAGGLER, [BOTH._replace(committed_ms=1499)], [], "early result of totals"),
        (STRAGGLER, [ONLY_FIRST], [MISSED, late(STRAGGLER, (0, 900))], "second late record"),
        (STRAGGLER, [BOTH], [MISSED._replace(key="bob")], "changed late record"),
        (STRAGGLER, [BOTH], [MISSED._replace(table="other")], "stray late record"),
        (STRAGGLER, [BOTH], [late(STRAGGLER, (1000, 1900))], "wrong late windows of totals"),
    ],
)
def test_a_record_is_counted_or_late_and_never_both(second, results, lates, kind):
    found = kinds_of(TUMBLING, [FIRST, second], results=results, late=lates)
    assert found == [kind] * bool(kind)


def test_every_record_must_be_processed_once_and_in_order():
    def judge(*serials):
        seen = [(each, {}) for each in serials]
        return kinds_of(TUMBLING, [FIRST, STRAGGLER], results=[BOTH], seen=seen)

    assert judge(1, 2, 2) == ["record processed twice"]
    assert judge(2, 1) == ["reordered records"]
    assert kinds_of(TUMBLING, [FIRST], seen=[]) == ["missing record"]
    assert kinds_of(TUMBLING, [FIRST], seen=[], dead_letters=[(1, "Oops")]) == ["dead letter"]


def test_a_late_record_still_counts_in_its_open_hopping_window():
    table = Table("totals", Hopping(2000, 1000), 500)
    lates = [late(STRAGGLER, (-1000, 900))]
    results = [final(-1000, 900, 1), final(0, 1900, 1, 2)]
    assert not kinds_of(table, [FIRST, STRAGGLER], results=results, late=lates)
    lates = [late(STRAGGLER, (-1000, 900), (0, 1900))]
    results[1] = final(0, 1900, 1)
    found = kinds_of(table, [FIRST, STRAGGLER], results=results, late=lates)
    assert found == ["late within the grace period of totals"]


def test_a_closed_window_is_never_read_as_a_value():
    table = Table("totals", Hopping(1000, 1000), 500, is_read=True)
    unprocessed = [MISSED._replace(is_unprocessed=True)]
    catches = {"catches_closed_windows": True}

    def judge(**options):
        return kinds_of(table, [FIRST, STRAGGLER], results=[ONLY_FIRST], **options)

    assert not judge(totals={1: 2, 2: None}, late=[MISSED], program=catches)
    assert judge(totals={1: 2, 2: 0}, late=[MISSED]) == ["wrong running total of totals"]
    seen = [(1, {"totals": 2})]
    assert not judge(seen=seen, late=unprocessed)
    assert judge(totals={1: 2}, late=unprocessed) == ["record processed twice"]
    found = judge(seen=seen, late=unprocessed, program=catches)
    assert found == ["record left unprocessed of totals"]


@pytest.mark.parametrize(
    ("time_ms", "results", "kinds"),
    [
        (1500, [ONLY_FIRST], []),
        (1500, [], ["missing result of totals"]),
        (1300, [], []),
        (1300, [ONLY_FIRST], ["early result of totals"]),
        (2 * HOUR_MS, [], []),
        (2 * HOUR_MS, [ONLY_FIRST], ["early result of totals"]),
    ],
)
def test_only_a_newer_plausible_record_closes_a_window_with_expires(time_ms, results, kinds):
    table = Table("totals", Hopping(1000, 1000), 500, expires=True)
    stored = {"totals": {("ann", 0): 2, ("ann", time_ms // 1000 * 1000): 4}}
    records = [FIRST, use(2, time_ms, 9000)]
    assert kinds_of(table, records, results=results, stored=stored) == kinds


def test_a_record_of_the_far_future_is_stored_in_its_own_window():
    records = [use(1, 2 * HOUR_MS, 100)]
    assert not kinds_of(TUMBLING, records, stored={"totals": {("ann", 2 * HOUR_MS): 2}})
    assert kinds_of(TUMBLING, records) == ["wrong open window of totals"]


@pytest.mark.parametrize(("written_ms", "may_be_apart"), [(1099, False), (1100, True)])
def test_a_record_connects_two_sessions_unless_one_may_have_closed(written_ms, may_be_apart):
    table = Table("totals", Sessions(500), 500)
    records = [FIRST, use(2, 1000), use(3, 600, written_ms)]
    assert not kinds_of(table, records, results=[final(100, 1500, 1, 2, 3)])
    apart = [final(100, 600, 1), final(600, 1500, 2, 3)]
    assert (not kinds_of(table, records, results=apart)) == may_be_apart


def test_a_sliding_window_has_the_earlier_records_up_to_its_own_time():
    table = Table("totals", Sliding(1000), 1000, is_read=True)
    records = [FIRST, use(2, 1100), use(3, 500, 1200), use(4, 1300)]
    assert not kinds_of(table, records, totals={1: 2, 2: 6, 3: 10, 4: 28})
    found = kinds_of(table, records, totals={1: 2, 2: 6, 3: 14, 4: 28})
    assert found == ["wrong running total of totals"]


def test_a_copy_is_dropped_or_late_for_its_window():
    copy = use(2, 100, 2000, copy_of=1)
    assert not kinds_of(TUMBLING, [FIRST, copy], results=[ONLY_FIRST], seen=[(1, {})])
    assert not kinds_of(TUMBLING, [FIRST, copy], results=[ONLY_FIRST], late=[late(copy, (0, 900))])
    assert kinds_of(TUMBLING, [FIRST, copy], results=[final(0, 900, 1, 1)]) == ["copy counted"]


@pytest.mark.parametrize(
    ("written_ms", "kinds"),
    [(1300, ["late within the grace period of ids-deduplicate"]), (1500, [])],
)
def test_a_deduplication_sets_aside_only_what_is_beyond_the_grace_period(written_ms, kinds):
    record = use(1, 100, written_ms)
    lates = [late(record, table="ids-deduplicate")]
    assert kinds_of(TUMBLING, [record], seen=[], late=lates) == kinds


def test_a_result_is_rolled_up_at_the_end_of_its_window():
    rollup = Table("rollups", Hopping(2000, 2000), 0)
    table = Table("totals", Sessions(500), 500, rollup=rollup)

    def judge(*rollups):
        finals = {"totals": [final(1600, 2100, 1)], "rollups": [*rollups]}
        return kinds_of(table, [use(1, 1600)], finals=finals)

    assert not judge(final(2000, 3900, 1))
    assert judge(final(0, 1900, 1)) == ["wrong result of rollups"]
    assert judge() == ["missing result of rollups"]


@pytest.mark.parametrize(
    ("written_ms", "pairs", "is_late", "kind"),
    [
        (9000, [(1, 2)], False, None),
        (9000, [(1, 2), (1, 2)], False, "wrong result of matches"),
        (9000, [(1, 2), (1, None)], False, "wrong result of matches"),
        (9000, [(1, None)], False, "missing result of matches"),
        (9000, [(1, None)], True, "late within the grace period of matches"),
        (11_000, [(1, None)], True, None),
        (11_000, [], True, "missing result of matches"),
    ],
)
def test_a_join_pairs_all_records_that_are_not_late(written_ms, pairs, is_late, kind):
    records = [use(1, 100, topic="requests"), use(2, 600, written_ms, topic="responses")]
    lates = [late(records[1], table="matches")] * is_late
    found = kinds_of(None, records, program={"join": "left"}, pairs=pairs, late=lates)
    assert found == [kind] * bool(kind)


def test_every_feature_is_drawn_and_every_program_compiles():
    designs = [draw_design(seed, has_windows=True) for seed in range(100)]
    assert {name for each in designs for name in each.features} == FEATURES.keys()
    for design in designs:
        program = design.build_program()
        compile(program.write_source(), "shop.py", "exec")
        assert {each.topic for each in design.draw_records(program)} <= program.inputs.keys()
