"""The commands and the test driver handle a Kafka sink. The offline ones never connect to it."""

from __future__ import annotations

import json
import os
import select
import socket
import uuid
from dataclasses import dataclass
from textwrap import dedent

import pytest
from confluent_kafka.admin import AdminClient, NewTopic

import onceflow
from harness.workers.app_workers import Program
from harness.workers.fork_server import run_script, script
from onceflow.sinks import Delete, Kafka, KafkaRecord
from onceflow.testing import TopologyDriver

SOURCE = """
    import os, time, onceflow
    from onceflow.sinks import Delete, Kafka, KafkaRecord

    name = os.environ["APP"]
    app = onceflow.App(name, broker=os.environ["BROKER"], topic_partitions=1, state_history="1h")
    app.conf.web_enabled = False
    totals = app.Table("totals", default=int)
    ledger = Kafka(os.environ["TARGET"], topic=f"{name}-ledger", key_type=str, name="ledger")

    @app.agent(app.topic(f"{name}-in", key_type=str, value_serializer="json"), sink=[ledger])
    async def export(stream):
        async for key, order in stream.items():
            totals[key] += order["cents"]
            headers = {"at": str(time.time()) if "CLOCK" in os.environ else "noon"}
            record = KafkaRecord({"total": totals[key]}, key=key, headers=headers)
            yield record if order["cents"] else Delete(key)
"""
ORDERS = [json.dumps({"customer": "ann", "cents": cents}) for cents in (3, 4, 0)]
RESULTS = [("ann", {"total": 3}), ("ann", {"total": 7}), ("ann", None)]


@dataclass
class Total:
    cents: int


@pytest.fixture
def untouched():
    """The address of a server to which nothing may connect."""
    with socket.create_server(("127.0.0.1", 0)) as server:
        yield f"127.0.0.1:{server.getsockname()[1]}"
        assert select.select([server], [], [], 0)[0] == []


@pytest.fixture
def run(tmp_path, untouched):
    (tmp_path / "program.py").write_text(dedent(SOURCE))
    (tmp_path / "orders.jsonl").write_text("\n".join(ORDERS))
    defaults = {"APP": "shop", "BROKER": f"onceflow://{untouched}", "TARGET": untouched}
    defaults["ONCEFLOW_HTTP"] = "off"

    def run_command(line, code=0, **environ):
        words = [script("onceflow"), *line.split()]
        done = run_script(words, env=os.environ | defaults | environ, cwd=tmp_path)
        assert done.returncode == code, done.stdout + done.stderr
        return done.stdout

    return run_command


def parse_results(output, topic):
    rows = map(json.loads, output.splitlines())
    return [(row["key"], row["value"]) for row in rows if row.get("topic") == topic]


@pytest.mark.parametrize("options", [{}, {"concurrency": 2, "in_order": "key"}])
@pytest.mark.parametrize("serializer", ["json", "avro"])
async def test_the_driver_shows_the_serialized_records(tmp_path, untouched, serializer, options):
    app = onceflow.App("shop", broker=f"onceflow://{untouched}")
    codecs = {"key_type": str, "value_type": Total, "value_serializer": serializer}
    sink = Kafka(untouched, topic="ledger", schema_registry=f"http://{untouched}", **codecs)
    orders = app.topic("orders", key_type=str, value_serializer="json")

    @app.agent(orders, sink=[sink], on_error="dead_letter", **options)
    async def export(stream):
        async for at in stream:
            first = KafkaRecord(Total(1), key="ann", headers={"a": "b"}, timestamp=at, partition=40)
            yield [first, Total(2), Delete("ann")]

    async with TopologyDriver(app, tmp_path) as driver:
        for at in ("noon", 1_700_000_000.123):
            await driver.feed(orders, at, key="input")
        await driver.finish()
        found = driver.outputs("sink-ledger")
        assert len(driver.outputs("shop-dead-letter")) == 1
    assert [(each.key, each.value, each.headers) for each in found] == [
        (b"ann", b'{"cents":1}', [("a", b"b")]),
        (None, b'{"cents":2}', []),
        (b"ann", None, []),
    ]
    assert found[0].timestamp == 1_700_000_000.123


async def test_the_driver_shows_the_records_of_a_window_callback(tmp_path, untouched):
    app = onceflow.App("shop", broker=f"onceflow://{untouched}")
    sink = Kafka(untouched, topic="ledger", key_type=str, value_type=Total)
    orders = app.topic("orders", key_type=str, value_type=int)

    async def report(key, cents):
        yield KafkaRecord(Total(cents), key=key[0])

    sums = app.Table("sums", default=int, on_window_close=report, sink=[sink]).tumbling(60, grace=0)

    @app.agent(orders)
    async def add(stream):
        async for key, cents in stream.items():
            sums[key] += cents

    async with TopologyDriver(app, tmp_path) as driver:
        await driver.feed(orders, 3, key="ann")
        await driver.finish()
        assert [each[:2] for each in driver.outputs("sink-ledger")] == [(b"ann", b'{"cents":3}')]


@pytest.mark.long
def test_try_and_topology_show_the_sink(run):
    output = run("try program:app orders.jsonl --key customer -o json")
    assert parse_results(output, "sink-shop-ledger") == RESULTS
    with socket.socket() as source:  # The command asks the application's own cluster for edges.
        source.bind(("127.0.0.1", 0))
        broker = f"onceflow://127.0.0.1:{source.getsockname()[1]}"
        [sink] = json.loads(run("topology program:app -o json", BROKER=broker))["sinks"]
    assert {"Kafka", "outbox", "shop-ledger"} <= {*sink.values()}


@pytest.mark.long
def test_simulate_compares_the_records(run):
    command = "simulate program:app orders.jsonl --key customer --seeds 1 --jobs 1"
    run(command)
    assert "sink shop-ledger" in run(command, code=1, CLOCK="1")


@pytest.mark.long
@pytest.mark.kafka
def test_only_check_with_sinks_and_outbox_connect_to_the_target(run, kafka, tmp_path):
    name = f"tools-{uuid.uuid4().hex[:8]}"
    offline = {"APP": name, "BROKER": f"onceflow://{kafka.bootstrap}"}
    online = offline | {"TARGET": kafka.bootstrap}
    assert f"{name}-ledger does not exist" in run("check program:app --sinks", code=1, **online)
    admin = AdminClient({"bootstrap.servers": kafka.bootstrap})
    for created in admin.create_topics(
        [NewTopic(f"{name}-{e}", 1) for e in ("in", "ledger")]
    ).values():
        created.result()
    program = Program(tmp_path, SOURCE, bootstrap=kafka.bootstrap, app_id=name)
    worker = program.start("one", ONCEFLOW_HTTP="off", **online)
    for count, order in enumerate(ORDERS, 1):
        program.send(f"{name}-in", [(b"ann", order, None, None)])
        program.wait_values(f"{name}-ledger", count)
    assert worker.stop() == 0

    assert "Add --sinks" in run("check program:app", **offline)
    replayed = run("replay program:app --last 10m -o json", **offline)
    # The state history may begin after the first record.
    assert parse_results(replayed, f"sink-{name}-ledger") in (RESULTS, RESULTS[1:])
    assert "opened and closed" in run("check program:app --sinks", **online)
    assert '{"total":7}' in run("outbox read program:app", **online)

    def count_pending():
        [status] = json.loads(run("outbox status program:app -o json", **online))["partitions"]
        return status["pending"]

    assert (count_pending(), len(program.read(f"{name}-ledger"))) == (0, 3)
    run("outbox resume program:app --all --to earliest --execute", **online)
    assert count_pending() == 3
    run("worker program:app --until-end", **online)
    assert len(program.read(f"{name}-ledger")) == 6
