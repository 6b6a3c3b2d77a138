"""``onceflow topic`` on a real Kafka: sent records can be read, and none is lost silently."""

from __future__ import annotations

import asyncio
import json
import time
from contextlib import closing

import pytest

from harness.commands.operated_app import OperatedApp
from onceflow.kafka.admin import KafkaAdmin
from onceflow.kafka.configuration import ClientConfig

pytestmark = pytest.mark.kafka

SOURCE = """
    import onceflow

    app = onceflow.App(APP, broker=BROKER, datadir=DATADIR, topic_partitions=2)
    orders = app.topic(
        APP + "-orders", key_serializer="json", value_serializer="json", config={"retention.ms": -1}
    )

    rates = app.topic(APP + "-rates", key_type=str, value_serializer="json", compacting=True)
    app.Table("history", history=3600).follow(rates)

    @app.agent(orders)
    async def read(stream):
        async for _ in stream:
            pass
"""


@pytest.fixture
def shop(tmp_path, kafka, unique, monkeypatch):
    monkeypatch.syspath_prepend(str(tmp_path))
    monkeypatch.chdir(tmp_path)
    made = OperatedApp(tmp_path, kafka, unique("topic"), SOURCE)
    yield made
    made.forget()


def test_sent_records_are_read_back(shop, tmp_path):
    orders = f"{shop.app_id}-orders"
    rows = [{"customer": name, "n": n, "at": n} for n, name in enumerate("abcab", 1)]
    (tmp_path / "orders.jsonl").write_text("\n".join(map(json.dumps, rows)), "utf-16")
    sending = "topic", "send", "APP", orders, "--file", "orders.jsonl", "--key", "customer"
    code, _, err = shop.run(*sending, "--time", "at")
    assert (code, err.splitlines()[-1]) == (0, f"records sent to {orders}: 5")

    code, out, err = shop.run("topic", "read", "APP", orders, "-o", "json")
    found = [json.loads(line) for line in out.splitlines()]
    assert (code, err) == (0, "")
    assert sorted(each["value"]["n"] for each in found) == [1, 2, 3, 4, 5]
    for each in found:
        assert each["key"] == each["value"]["customer"]  # written as JSON, as the application does
        assert each["timestamp_ms"] == each["value"]["at"] * 1000
    assert len({(each["key"], each["partition"]) for each in found}) == 3

    code, out, err = shop.run("topic", "read", "APP", orders, "--limit", "2")
    assert (code, len(out.splitlines())) == (0, 2)
    most = max(found, key=lambda each: each["offset"])
    part = "--partition", str(most["partition"]), "--offset", str(most["offset"])
    code, out, _ = shop.run("topic", "read", "APP", orders, *part)
    assert out.splitlines()[0].split()[0] == f"{most['partition']}:{most['offset']}"
    code, out, _ = shop.run("topic", "read", "APP", orders, "--from", "1970-01-01T00:00:05Z")
    assert '"n":5' in out
    assert '"n":1' not in out


def test_a_mistyped_topic_is_not_created(shop, tmp_path):
    (tmp_path / "orders.jsonl").write_text("{}\n")
    name = f"{shop.app_id}-ordrs"
    for command in (("send", "APP", name, "--file", "orders.jsonl"), ("read", "APP", name)):
        code, _, err = shop.run("topic", *command)
        assert code == 2
        assert f"There is no topic {name}" in err
        assert f"Did you mean {shop.app_id}-orders" in err


def test_a_streamed_invalid_line_is_reported_with_the_number_of_records_sent(shop, tmp_path):
    orders = f"{shop.app_id}-orders"
    (tmp_path / "orders.jsonl").write_text('{"customer": "a"}\n["b"]\n')
    code, _, err = shop.run(
        "topic", "send", "APP", orders, "--file", "orders.jsonl", "--key", "customer", "--stream"
    )
    assert code == 2
    assert "-orders: 1" in err
    assert "Line 2 is not a JSON object" in err


def test_old_records_do_not_expire_at_once(shop, tmp_path):
    orders = f"{shop.app_id}-orders"
    with closing(KafkaAdmin(ClientConfig(shop.bootstrap))) as admin:
        asyncio.run(admin.create_topic(orders, 2, config={"retention.ms": "86400000"}))
    (tmp_path / "orders.jsonl").write_text('{"at": "2020-01-01T00:00:00Z"}\n')
    options = orders, "--file", "orders.jsonl", "--time", "at"
    without_app = "topic", "send", *options, "--broker", shop.bootstrap
    code, _, err = shop.run(*without_app)
    assert (code, "--accept expiring_records" in err, f"{orders}: 0" in err) == (2, True, True)

    assert shop.run("topic", "send", "APP", *options)[0] == 0
    _, out, _ = shop.run("topic", "read", "APP", orders, "-o", "json")
    assert json.loads(out)["timestamp_ms"] > (time.time() - 600) * 1000
    assert "1577836800000" in json.dumps(json.loads(out)["headers"])
    assert shop.run(*without_app, "--accept", "expiring_records")[0] == 0


def test_a_created_topic_keeps_the_versions_of_its_table(shop):
    _, out, _ = shop.run("topology", "APP", "-o", "commands")
    [command] = [
        e for e in out.replace("\\\n", "").splitlines() if "--create" in e and "-rates " in e
    ]
    assert "min.compaction.lag.ms=3600000" in command


def test_keys_and_times_are_those_of_the_file(shop, tmp_path):
    orders = f"{shop.app_id}-orders"
    keys = 7, 2**70, "007", None
    rows = [{"customer": key, "at": 1782907200000999 + n * 1000} for n, key in enumerate(keys)]
    rows.append({"at": "2026-07-01T14:00:00.004+02:00"})
    (tmp_path / "orders.jsonl").write_text("\n".join(map(json.dumps, rows)))
    sending = "topic", "send", "APP", orders, "--file", "orders.jsonl", "--key", "customer"
    assert shop.run(*sending, "--time", "at")[0] == 0
    _, out, _ = shop.run("topic", "read", "APP", orders, "-o", "json")
    found = {each["timestamp_ms"]: each["key"] for each in map(json.loads, out.splitlines())}
    assert found == {1782907200000 + n: key for n, key in enumerate((*keys, None))}
