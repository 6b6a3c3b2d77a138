"""Events are deterministic for a seed, and the verifier detects each kind of wrong result."""

from __future__ import annotations

import orjson
import pyarrow as pa
import pyarrow.parquet as pq
import pytest

from nexmark_check.generator import Flow, Generator, documents
from nexmark_check.judge import QUERIES, Judge
from nexmark_check.running import EXAMPLES

EVENTS = 2_000
FLOW = Flow.of_a_night(EVENTS)


@pytest.fixture(scope="module")
def events():
    return Generator(FLOW).events(0, EVENTS)


@pytest.fixture(scope="module")
def bids(events):
    return events["bid"]


@pytest.fixture(scope="module")
def judge(events, tmp_path_factory):
    directory = tmp_path_factory.mktemp("judge")
    for kind, table in events.items():
        placed = table.append_column("pos", pa.array(range(len(table))))
        pq.write_table(placed, directory / f"{kind}.parquet")
    return Judge(directory)


def copies(bids):
    """What is right for the first query."""
    columns = ["auction", "bidder", "price", "date_time", "extra"]
    return [(None, row) for row in documents(bids.select(columns))]


def test_each_query_has_its_program():
    programs = {path.stem for path in (EXAMPLES / "nexmark").glob("q*.py")}
    assert programs == {*QUERIES}


@pytest.mark.parametrize("kind", ["person", "auction", "bid"])
def test_an_event_depends_on_its_number_and_the_seed_alone(kind):
    whole = documents(Generator(FLOW).events(0, 300)[kind])
    parts = [Generator(FLOW).events(start, start + 100)[kind] for start in (0, 100, 200)]
    assert [row for part in parts for row in documents(part)] == whole
    assert documents(Generator(Flow.of_a_night(EVENTS, seed=2)).events(0, 300)[kind]) != whole


def test_shuffled_events_are_the_same_in_another_order(bids):
    shuffled = Generator(Flow.of_a_night(EVENTS, group=1_000)).events(0, EVENTS)["bid"]
    assert documents(shuffled) != documents(bids)
    assert sorted(documents(shuffled)) == sorted(documents(bids))


def test_right_rows_are_equal_in_any_order(judge, bids):
    verdict = judge.documents("q0", copies(bids)[::-1])
    assert verdict.is_equal
    assert verdict.rows == len(bids)


def altered(rows, **fields):
    return [(None, orjson.dumps(orjson.loads(rows[0][1]) | fields)), *rows[1:]]


@pytest.mark.parametrize(
    ("change", "missing", "surplus"),
    [
        (lambda rows: rows[1:], 1, 0),
        (lambda rows: [*rows, rows[0]], 0, 1),
        (lambda rows: altered(rows, price=1), 1, 1),
        (lambda rows: altered(rows, extra=None), 1, 1),
        (lambda _: [], EVENTS * 46 // 50, 0),
    ],
    ids=["lost", "doubled", "wrong", "without a field", "nothing"],
)
def test_a_wrong_result_is_found(judge, bids, change, missing, surplus):
    verdict = judge.documents("q0", change(copies(bids)))
    assert not verdict.is_equal
    assert (verdict.missing, verdict.surplus) == (missing, surplus)
    assert len(verdict.examples) == min(missing, 3) + surplus


def test_only_the_last_change_of_a_key_counts(judge, bids):
    """An old row after the new one is a wrong result."""
    last = {}
    for row in bids.to_pylist():
        last[b"%d %d" % (row["bidder"], row["auction"])] = row
    right = [(key, orjson.dumps(row)) for key, row in last.items()]
    stale = (right[0][0], orjson.dumps({**orjson.loads(right[0][1]), "price": 1}))
    assert judge.documents("q18", [stale, *right]).is_equal
    assert not judge.documents("q18", [*right, stale]).is_equal
