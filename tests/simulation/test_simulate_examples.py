"""`onceflow simulate` reports nothing for the examples and the demo, which have no mistakes."""

from __future__ import annotations

from pathlib import Path
from random import Random

import pytest

import onceflow

EXAMPLES = Path(__file__).parents[2] / "examples"
NOON_S = 1_766_232_000

FEATURES = {
    "arrow_batches": "orders",
    "async_io": "orders",
    "avro_registry": "orders",
    "batch_window": "orders",
    "count_by_key": "views",
    "dead_letter_queue": "transfers",
    "deduplication": "events",
    "file_sink": "events",
    "filter_and_map": "orders",
    "foreign_key_join": "order-changes customer-changes",
    "hopping_window": "requests",
    "iceberg_sink": "orders",
    "interactive_query": "orders",
    "kafka_sink": "orders",
    "keyed_timers": "heartbeats",
    "repartitioning": "orders",
    "session_window": "clicks",
    "sliding_window": "payments",
    "state_ttl": "selections",
    "stream_stream_join": "orders payments",
    "stream_table_join": "price-changes sales",
    "table_table_join": "profile-changes setting-changes",
    "temporal_join": "rate-changes payments",
    "tumbling_window": "sales",
    "typed_program": "orders",
    "upsert_sink": "orders",
    "word_count": "lines",
}
"""The input topics of each example."""

NEXMARK_KEYS = {"bids": "auction", "people": "id", "auctions": "id"}
NEXMARK_TOPICS = {"bids": "nexmark-bid", "people": "nexmark-person", "auctions": "nexmark-auction"}
NEXMARK_INPUTS = {3: "people auctions", 8: "people auctions"} | dict.fromkeys(
    (4, 6, 9, 20), "auctions bids"
)


def values(topic: str, count: int = 40) -> list[dict[str, object]]:
    """Return values that have the fields of all examples, slightly out of order."""
    draw = Random(topic)
    start_s = NOON_S - (3600 if topic == "rate-changes" else 0)  # every payment needs a rate
    made = []
    for index in range(count):
        at_s = start_s + 40 * index - draw.randrange(60)
        customer, number = f"c{draw.randrange(6)}", draw.randrange(6)
        texts = "name user page channel extra city item_name description email_address carrier"
        made.append(
            dict.fromkeys([*texts.split(), "credit_card"], "text")
            | dict.fromkeys(("customer", "customer_id", "tail", "order"), customer)
            | dict.fromkeys(("id", "auction", "bidder", "seller", "delay", "distance"), number)
            | dict.fromkeys(("cents", "amount", "price"), draw.randrange(1, 90_000))
            | dict.fromkeys(("quantity", "initial_bid", "reserve"), 2)
            | {"at": f"2025-12-20T12:{index:02}:00Z", "date_time": at_s * 1000}
            | {"expires": (at_s + 300) * 1000, "category": 10, "state": "OR", "euros": 0.5}
            | {"country": draw.choice(["AT", "FR"]), "origin": "JFK", "hour": at_s // 3600}
            | {"url": "https://shop.test/a/b/c/item.htm?channel_id=1"}
            | {"visibility": 10.0, "precipitation": 0.0, "route": f"JFK-{customer}"}
        )
    return made


def check(app, topics, key, **fields):
    inputs = {topic: [value | fields for value in values(topic)] for topic in topics}
    report = onceflow.simulate(app, inputs, key=key, time="date_time", seeds=2, jobs=1)
    report.assert_no_findings()
    assert not [note for note in report.notes if note.startswith("Without faults")], str(report)
    assert report.faults


@pytest.mark.parametrize("name", FEATURES)
@pytest.mark.long
def test_simulate_finds_nothing_in_a_feature_example(name, monkeypatch):
    monkeypatch.chdir(EXAMPLES / "features")
    check(f"{name}:app", FEATURES[name].split(), "customer")


@pytest.mark.parametrize(("name", "topic"), [("orders", "web-orders"), ("spent", "spent-orders")])
@pytest.mark.long
def test_simulate_finds_nothing_in_a_balance_example(name, topic, monkeypatch):
    monkeypatch.chdir(EXAMPLES / "balance")
    check(f"{name}:app", [topic], "customer", id="o1")


@pytest.mark.parametrize("number", range(23))
@pytest.mark.long
def test_simulate_finds_nothing_in_a_nexmark_query(number, monkeypatch):
    monkeypatch.chdir(EXAMPLES)
    names = NEXMARK_INPUTS.get(number, "bids").split()
    keys = {NEXMARK_TOPICS[name]: NEXMARK_KEYS[name] for name in names}
    check(f"nexmark.q{number}:app", keys, keys)


@pytest.mark.long
def test_simulate_finds_nothing_in_the_demo(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    # Unlike those of the real input, the generated keys do not follow from the values.
    monkeypatch.setenv("ONCEFLOW_IGNORE_DIAGNOSTICS", "table_key_split,global_table_conflict")
    check("onceflow.demo.app:app", ["weather", "flights"], "route")
    assert not list(tmp_path.iterdir())


def test_every_feature_example_is_simulated():
    names = {path.stem for path in (EXAMPLES / "features").glob("*.py")}
    assert {name for name in names if not name.startswith("test_")} == FEATURES.keys()
