"""Dashboards, rules and alerts against a Prometheus that scrapes a running application.

The application has every kind of state and sink, two workers and three coordinator nodes. Every
query of every panel and rule returns data. The alerts for a killed worker, in-doubt rows, a stalled
restore and a leaderless cluster fire when these faults occur. Only the ``for:`` durations and the
evaluation intervals are shortened.
"""

from __future__ import annotations

import asyncio
import re
import time
from functools import partial
from http.server import HTTPServer, SimpleHTTPRequestHandler
from threading import Thread

import pytest
from confluent_kafka import Producer
from confluent_kafka.admin import AdminClient, NewTopic

from harness.consensus.process_cluster import HOST, open_process_cluster
from harness.monitoring.dashboards import RULE_FILES, queries, rules, selectors
from harness.monitoring.prometheus_server import PrometheusServer
from harness.workers.app_workers import Program, on_thread
from onceflow.localkafka.cluster_config import find_free_ports
from onceflow.observe.metric_definitions import AUDIT_DIFFERENCES, AUDIT_TIMESTAMP, EXIT_CODE
from onceflow.observe.textfile_exporter import write_textfile

pytestmark = [pytest.mark.kafka, pytest.mark.long, pytest.mark.timeout(900)]

PARTITIONS = 4
VALUES = {
    **dict.fromkeys(("app", "worker", "cluster", "member"), ".+"),
    "__rate_interval": "10s",
}

SOURCE = f"""
import asyncio
import os
import time
from datetime import timedelta
from pathlib import Path

import onceflow
from onceflow.engine.stores.changelog_follower import ChangelogFollower
from onceflow.errors import HistoryGone
from onceflow.sinks import PostgreSQL, SQLite

APP = os.environ["APP"]
app = onceflow.App(
    APP,
    broker=os.environ["BROKER"],
    topic_partitions={PARTITIONS},
    ignore_diagnostics=["table_key_split"],  # Every partition gets every key.
    consumer_auto_offset_reset="earliest",
    web_enabled=False,
)
words = app.topic(APP + "-words", key_type=str, value_type=str)
counts = app.topic(APP + "-counts", key_type=str, value_type=int)
people, orders = (
    app.topic(APP + name, key_type=str, value_serializer="json") for name in ("-people", "-orders")
)
totals = app.Table("totals", default=int)
recent = app.Table("recent", default=int).tumbling(1.0, expires=timedelta(seconds=2))
closed = app.Table("closed", default=int).tumbling(1.0, grace=0)
hourly = app.Table("hourly", default=int, on_window_close=lambda *_: None).tumbling(3600, grace=0)
latest, open_orders = app.Table("latest").follow(people), app.Table("open").follow(orders)
known = app.Table("known", history=1).follow(people)
COLUMNS = {{"word": "text", "total": "bigint"}}
prepared = PostgreSQL(os.environ["DSN"], table="log", create_table=COLUMNS, name="log")
followed = SQLite(os.environ["FILE"], table="seen", create_table=COLUMNS, name="seen")

# Brokers that deliver nothing to a restore that runs while a file is there.
withheld = Path(os.environ["WITHHELD"])
poll = ChangelogFollower.poll


async def poll_unless_withheld(self, *arguments):
    return await (asyncio.sleep(0.1, []) if withheld.exists() else poll(self, *arguments))


ChangelogFollower.poll = poll_unless_withheld


@app.agent(words, sink=[prepared, followed])
async def count(stream):
    async for word, value in stream.items():
        if value == "poison":
            raise ValueError(value)
        totals[word] += 1
        recent[word] += 1
        closed[word] += 1
        hourly[word] += 1
        await counts.send(key=word, value=totals[word])
        if totals[word] % 10 == 1:
            await people.send(key="ann", value=totals[word])
            await orders.send(key=word, value={{"by": "ann" if totals[word] % 20 == 1 else "bob"}})
        yield {{"word": word, "total": totals[word]}}


@app.agent(people)
async def drop_repeats(stream):
    async for _ in stream.deduplicate(within=60):
        pass


@app.agent(open_orders.join(latest, by="by", how="left"))
async def see(pairs):
    async for _ in pairs:
        pass


@app.agent(orders, after=[known], wait=1)
async def look_back(stream):
    async for _ in stream:
        try:
            known["ann"].at(0)
        except HistoryGone:
            pass


async def rate(value):
    if value == "poison":
        raise ValueError(value)


@app.agent(words, ahead=rate)
async def call_service(stream):
    async for _ in stream:
        pass


calls = app.Table("calls", default=int)


@app.agent(orders, concurrency=8, in_order="key")
async def conflict(stream):
    async for _ in stream:
        before = calls["all"]
        await asyncio.sleep(0.05)
        calls["all"] = before + 1


@app.agent(counts, after=[latest], wait=0.001)
async def time_out_waiting(stream):
    async for _ in stream:
        pass
"""


class TextfileHandler(SimpleHTTPRequestHandler):
    """Serves a file of metrics, as the node exporter's textfile collector does."""

    def guess_type(self, _path):
        return "text/plain; version=0.0.4"

    def log_message(self, *_):
        pass


class Scene:
    """The application, its workers and what watches them."""

    def __init__(self, folder, bootstrap, app_id, database, group):
        self.group = group
        self.database = database
        self.withheld = folder / "withheld"
        self.program = Program(folder, SOURCE, bootstrap=bootstrap, app_id=app_id)
        self.ports = find_free_ports(3)
        self.member_ports = find_free_ports(3)
        self.textfiles = folder / "textfiles"
        self.textfiles.mkdir()
        handler = partial(TextfileHandler, directory=self.textfiles)
        self.exporter = HTTPServer((HOST, 0), handler)
        self.environ = {
            "DSN": database.dsn(),
            "FILE": str(folder / "seen.db"),
            "WITHHELD": str(self.withheld),
            "ONCEFLOW_COORDINATOR": group.endpoints,
            "ONCEFLOW_COORDINATOR_CLUSTER": "watched",
            "ONCEFLOW_ON_ERROR": "dead_letter",
            "ONCEFLOW_SESSION_TIMEOUT_MS": "6000",
            "ONCEFLOW_STANDBY_REPLICAS": "1",
            # The third worker must join without state, so that its restore can stall.
            "ONCEFLOW_WARM_UP_TIMEOUT_S": "0",
        }
        self.is_feeding = True
        self.topic = f"{app_id}-words"
        admin = AdminClient({"bootstrap.servers": bootstrap})
        # Records of any time, which Kafka 4 would refuse.
        config = {"message.timestamp.after.max.ms": str(2**63 - 1), "retention.ms": "-1"}
        topic = NewTopic(self.topic, PARTITIONS, 1, config=config)
        admin.create_topics([topic])[self.topic].result()

    def start_members(self):
        for member, port in zip(self.group.ids, self.member_ports, strict=True):
            self.group.start(member, f"--http={HOST}:{port}")

    def start_worker(self, number):
        name = f"worker-{number}"
        http = f"{HOST}:{self.ports[number]}"
        environ = {"ONCEFLOW_HTTP": http, "ONCEFLOW_WORKER_ID": name}
        return self.program.start(name, **self.environ, **environ)

    def jobs(self):
        return {
            "workers": [f"{HOST}:{port}" for port in self.ports],
            "group": [f"{HOST}:{port}" for port in self.member_ports],
            "audit": [f"{HOST}:{self.exporter.server_port}"],
        }

    def export_audit_result(self):
        """Serve what ``--metrics`` of ``onceflow audit`` and ``onceflow worker`` write."""
        values = {AUDIT_DIFFERENCES: 0, AUDIT_TIMESTAMP: time.time(), EXIT_CODE: 0}
        write_textfile(self.textfiles / "metrics", values, self.program.app_id)
        Thread(target=self.exporter.serve_forever).start()

    async def feed(self):
        """Send words all the time, some of another age, and one that no agent can process."""
        producer = Producer(
            {"bootstrap.servers": self.program.bootstrap, "enable.idempotence": True}
        )
        producer.produce(self.topic, b'"poison"', b"poison", 0)
        number = 0
        while self.is_feeding:
            for partition in range(PARTITIONS):
                producer.produce(self.topic, b'"word"', b"word-%d" % (number % 50), partition)
                number += 1
                if number % 100 == 0:
                    for at_ms in (1_000_000_000_000, 4_000_000_000_000):  # of 2001 and 2096
                        producer.produce(self.topic, b'"word"', b"word-0", 0, timestamp=at_ms)
            producer.poll(0)
            await asyncio.sleep(0.05)
        await asyncio.to_thread(producer.flush, 10)


def shortened(text):
    """The rules with the patience and the intervals of a test."""
    return re.sub(r"\b(for|interval): \d+[smh]", r"\1: 1s", text)


def wanted_queries():
    """All that has to return something: panels, recorded series, and what alerts look at."""
    found = {query.filled(VALUES) for query in queries()}
    for rule in rules():
        found |= {rule.expr} if rule.kind == "record" else set(selectors(rule.expr))
    return found


def is_about_faults(expr):
    """Whether a query is empty as long as nothing is wrong."""
    return "ALERTS{" in expr and "vector(0)" not in expr


async def until(what):
    """Wait until ``what()`` (on a thread) is empty; a failure's output has what was waited for."""
    told = None
    while left := sorted(await asyncio.to_thread(what)):
        if left != told:
            print("waits for:", *left, sep="\n  ")
            told = left
        await asyncio.sleep(0.5)


@pytest.fixture
async def scene(kafka, unique, tmp_path, private_postgres):
    async with open_process_cluster(tmp_path / "group", running=0, cluster="watched") as group:
        made = Scene(tmp_path, kafka.bootstrap, unique("watched"), private_postgres, group)
        made.start_members()
        made.export_audit_result()
        feeding = asyncio.create_task(made.feed())
        try:
            for number in range(2):
                made.start_worker(number)
            yield made
        finally:
            made.exporter.shutdown()
            made.exporter.server_close()
            made.is_feeding = False
            await feeding
            print(made.program.tails())
            await on_thread(made.program.stop_all)


@pytest.fixture
def prometheus(prometheus_programs, scene):
    texts = {path.name: shortened(path.read_text("utf-8")) for path in RULE_FILES}
    server = PrometheusServer(prometheus_programs, scene.jobs(), texts)
    try:
        yield server.start()
    finally:
        server.process.remove()


async def test_every_query_returns_data_and_faults_fire_alerts(scene, prometheus):
    left = wanted_queries()
    about_faults = {expr for expr in left if is_about_faults(expr)}
    assert len(left) > 150
    left -= about_faults

    def unanswered():
        left.difference_update({expr for expr in left if prometheus.rows(expr)})
        return left

    await until(unanswered)
    wrong = [
        f"{rule['name']}: {rule['lastError']}"
        for group in prometheus.ask("rules")["groups"]
        for rule in group["rules"]
        if rule["health"] == "err"
    ]
    assert not wrong
    faults = {
        *("OnceflowTransactionsInDoubt", "OnceflowNoLeader"),
        *("OnceflowRestoreStuck", "OnceflowWorkerDown"),
    }
    # A scrape that a busy machine did not answer in time may have been an alarm for a moment.
    await until(lambda: prometheus.firing() & faults)

    def not_firing(*wanted):
        return [f"{name} does not fire" for name in set(wanted) - prometheus.firing()]

    for member in (1, 2):
        scene.group.kill(member)
    with scene.database.process.stopped():
        await until(lambda: not_firing("OnceflowTransactionsInDoubt", "OnceflowNoLeader"))
    silent = [expr for expr in about_faults if not prometheus.rows(expr)]
    assert not silent
    scene.withheld.touch()
    scene.start_worker(2)
    scene.program.workers[1].kill()
    await until(lambda: not_firing("OnceflowRestoreStuck", "OnceflowWorkerDown"))
    scene.withheld.unlink()
