"""``onceflow check`` on a real Kafka: its probes, findings and side effects."""

from __future__ import annotations

import importlib
import json
import sys
import time
from types import ModuleType

import pyarrow as pa
import pytest
from confluent_kafka import Producer
from confluent_kafka.admin import AdminClient, NewTopic

from onceflow import App
from onceflow.cli import main
from onceflow.engine.clients.topic_creation import outbox_topic_name
from onceflow.kafka.cluster_inspection import PROBE_PREFIX
from onceflow.sinks import Iceberg

pytestmark = pytest.mark.kafka


@pytest.fixture
def shop(kafka, unique, monkeypatch, tmp_path):
    """Make the topics that a test wants; the application is ``harness.driver.shop_app``, named
    uniquely.
    """
    app_id = unique("shop")
    monkeypatch.setenv("SHOP_APP", app_id)
    monkeypatch.setenv("SHOP_BROKER", f"onceflow://{kafka.bootstrap}")
    monkeypatch.setenv("SHOP_DATA", str(tmp_path))
    sys.modules.pop("harness.driver.shop_app", None)
    importlib.import_module("harness.driver.shop_app")
    yield app_id
    sys.modules.pop("harness.driver.shop_app", None)


def check(capsys, *arguments):
    """Run the command; returns exit code, document, and findings by check and level.

    It is patient with Kafka unless it says how long it waits: a cluster makes a topic for itself at
    its first transaction, which takes seconds on a busy machine.
    """
    patience = () if "--timeout" in arguments else ("--timeout", "600")
    capsys.readouterr()
    with pytest.raises(SystemExit) as left:
        main(["check", *arguments, *patience, "-o", "json"])
    document = json.loads(capsys.readouterr().out)
    findings = {}
    for each in document["findings"]:
        findings.setdefault((each["check"], each["level"]), []).append(each)
    return left.value.code, document, findings


def test_advice_is_a_warning_for_a_strict_application(kafka, unique, capsys, monkeypatch, tmp_path):
    module = ModuleType("advised")
    broker = f"onceflow://{kafka.bootstrap}"
    app = App(
        unique("advised"),
        broker=broker,
        strict=True,
        web_enabled=False,
        datadir=tmp_path,
        topic_partitions=1,
    )
    counts = app.Table("counts", default=int).tumbling(60, grace=1)
    admin, orders = AdminClient({"bootstrap.servers": kafka.bootstrap}), unique("orders")
    admin.create_topics([NewTopic(orders, 1)])[orders].result()

    @app.agent(app.topic(orders, key_type=str), name="count", concurrency=2, in_order="key")
    async def count(stream):
        async for key, order in stream.items():
            counts[key] += len(order)

    app.topic(typo := orders.replace("orders", "ordres"))
    module.app = app
    monkeypatch.setitem(sys.modules, "advised", module)
    code, document, findings = check(capsys, "advised:app")
    advice = {each["subject"] for each in findings["diagnostics", "warning"]}
    assert (code, advice) == (0, {"concurrency_ignored:count", f"topic_misspelt:{typo}"}), document


def test_the_test_transaction_leaves_nothing_behind(kafka, shop, capsys, tmp_path):
    code, document, findings = check(capsys, "harness.driver.shop_app:app", "--sinks")
    assert (code, document["app"]) == (0, shop)
    assert document["outcome"] in {"ok", "warning"}
    for name in ("kafka", "version", "transactions", "probe", "rights", "disk", "sinks"):
        assert (name, "ok") in findings, document
    assert (tmp_path / "rows.db").exists()
    assert "created and deleted" in document["traces"][0]
    admin = AdminClient({"bootstrap.servers": kafka.bootstrap})
    # Kafka answers a deletion before its brokers have left the topic out of their lists.
    while any(PROBE_PREFIX in each for each in admin.list_topics(timeout=600).topics):
        time.sleep(0.05)


def test_mismatched_topics_fail_the_check_and_nothing_is_created(kafka, shop, capsys, tmp_path):
    admin = AdminClient({"bootstrap.servers": kafka.bootstrap})
    made = admin.create_topics(
        [
            NewTopic(f"{shop}-totals-changelog", 3, 1),
            NewTopic(f"{shop}-tags-changelog", 4, 1, config={"cleanup.policy": "compact"}),
            NewTopic(f"{shop}-orders", 4, 1, config={"retention.ms": "60000"}),
        ]
    )
    for each in made.values():
        each.result()
    code, document, findings = check(capsys, "harness.driver.shop_app:app", "--no-probe")
    assert (code, document["outcome"], document["traces"]) == (1, "failure", [])
    assert findings["co-partitioning", "failure"][0]["subject"] == "totals"
    assert findings["changelog", "failure"][0]["subject"] == f"{shop}-tags-changelog"
    assert f"{shop}-orders" in findings["retention", "warning"][0]["subject"]
    assert ("sinks", "skipped") in findings
    assert not (tmp_path / "rows.db").exists()
    assert ("transactions", "skipped") in findings


def test_without_an_application_only_kafka_and_the_host_are_checked(kafka, capsys):
    code, document, findings = check(capsys, "--broker", kafka.bootstrap, "--no-probe")
    assert (code, document["app"]) == (0, None)
    assert ("kafka", "ok") in findings
    assert ("topics", "ok") not in findings


def test_host_checks_are_reported_even_if_kafka_is_unreachable(capsys, unused_tcp_port):
    broker = f"127.0.0.1:{unused_tcp_port}"
    code, document, findings = check(capsys, "--broker", broker, "--timeout", "1")
    assert (code, document["outcome"], document["cluster_id"]) == (3, "unreachable", None)
    assert "no response within 1 s" in findings["kafka", "failure"][0]["message"]
    assert any(name == "disk" for name, _ in findings)


def test_a_missing_iceberg_table_fails_once_its_outbox_was_used(
    kafka, unique, capsys, monkeypatch, tmp_path
):
    app_id = unique("lake")
    catalog = {"uri": f"sqlite:///{tmp_path}/catalog.db", "warehouse": tmp_path.as_uri()}

    def check_sink(name):
        module = ModuleType("lake_app")
        module.app = app = App(app_id, broker=f"onceflow://{kafka.bootstrap}", datadir=tmp_path)
        sink = Iceberg("a.b", catalog=catalog, create_table=pa.schema({"n": "int64"}), name=name)

        @app.agent(app.topic(f"{app_id}-in"), sink=[sink])
        async def copy(stream):
            async for row in stream:
                yield row

        monkeypatch.setitem(sys.modules, "lake_app", module)
        code, document, _ = check(capsys, "lake_app:app", "--sinks", "--no-probe")
        return code, "has run before" in str(document)

    config, outbox = {"bootstrap.servers": kafka.bootstrap}, outbox_topic_name(app_id, "used")
    admin, producer = AdminClient(config), Producer(config)
    admin.create_topics([NewTopic(outbox, 1)])[outbox].result()
    producer.produce(outbox, b"row")
    producer.flush()
    assert check_sink("used") == (1, True)
    assert check_sink("renamed") == (0, False)
