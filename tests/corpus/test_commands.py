"""Exit codes and health checks of correct programs are the same as on the last release."""

from __future__ import annotations

import json
import os
import re
import sqlite3
import subprocess
import sys
import time
import uuid
from contextlib import closing, contextmanager
from urllib.error import HTTPError
from urllib.request import urlopen

import pytest
from confluent_kafka import Producer

from corpus.catalogue import LAST
from corpus.runs import TREE
from harness.releases.checkouts import REPOSITORY, python_path, unpack_release

pytestmark = [pytest.mark.long, pytest.mark.timeout(600)]

ENRICH = """
import onceflow

app = onceflow.App("shop", topic_partitions=1, web_enabled=False)
enriched, customers = app.topic("enriched"), app.Table("customers")


@app.agent(app.topic("orders", key_type=str, value_serializer="json"))
async def enrich(stream):
    async for customer, order in stream.items():
        if order["cents"] < 0:
            raise ValueError("invalid order")
        if customer not in customers:
            customers[customer] = dict(first_order=order["cents"])
        row = customers[customer]
        row["cents"] = order["cents"]
        await enriched.send(key=customer, value=row)
"""

REPORT = """
import onceflow
from onceflow.sinks import SQLite

app = onceflow.App("{name}", broker="onceflow://{broker}", topic_partitions=1, web_enabled=False)
sink = SQLite("report.db", table="orders", create_table=dict(n="INTEGER"))


@app.agent(app.topic("{name}", value_type=int), sink=[sink])
async def report(stream):
    async for n in stream:
        yield dict(n=n)
"""


@pytest.fixture(scope="module", params=[LAST, TREE])
def sources(request, tmp_path_factory):
    if request.param == TREE:
        return REPOSITORY
    unpack_release(LAST, directory := tmp_path_factory.mktemp("release"))
    return directory


@contextmanager
def running(sources, directory, line, **variables):
    """Run an ``onceflow`` command, whose output goes to the file ``log``."""
    command = [sys.executable, "-uc", "from onceflow.cli import main; main()", *line.split()]
    variables = os.environ | variables | {"PYTHONPATH": python_path(sources)}
    with (
        (directory / "log").open("w") as log,
        subprocess.Popen(command, cwd=directory, env=variables, stdout=log, stderr=log) as process,
    ):
        try:
            yield process
        finally:
            process.kill()


def fetch(url):
    try:
        response = urlopen(url, timeout=60)
    except HTTPError as error:
        response = error
    with response:
        return response.status, response.read().decode()


@pytest.mark.parametrize(
    ("cents", "code"), [(range(6), 0), (range(-2, 0), 1)], ids=["changed-copy", "invalid-input"]
)
def test_simulate_accepts_a_correct_program_if_it_processes_input(sources, tmp_path, cents, code):
    (tmp_path / "shop.py").write_text(ENRICH)
    lines = [json.dumps({"customer": f"c{n % 2}", "cents": n}) for n in cents]
    (tmp_path / "orders.jsonl").write_text("\n".join(lines))
    line = "simulate shop:app orders.jsonl --key customer --seeds 1"
    with running(sources, tmp_path, line) as process:
        assert process.wait() == code, (tmp_path / "log").read_text()


@pytest.mark.kafka
def test_a_worker_is_active_but_not_ready_while_the_database_of_an_outbox_is_locked(
    sources, tmp_path, kafka
):
    name, broker, log = f"outage-{uuid.uuid4().hex}", kafka.bootstrap, tmp_path / "log"
    (tmp_path / "shop.py").write_text(REPORT.format(name=name, broker=broker))
    settings = {"ONCEFLOW_HTTP": "127.0.0.1:0"}

    def wait_until(condition):
        while not (result := condition()):
            assert worker.poll() is None, log.read_text()
            time.sleep(0.2)
        return result

    with running(sources, tmp_path, "worker shop:app", **settings) as worker:
        url = wait_until(lambda: re.search(r"http://127.0.0.1:\d+/", log.read_text()))[0]
        wait_until(lambda: fetch(f"{url}health/active")[0] == 200)
        with closing(sqlite3.connect(tmp_path / "report.db", timeout=60)) as database:
            database.execute("BEGIN IMMEDIATE")
            producer = Producer({"bootstrap.servers": broker})
            producer.produce(name, "1")
            producer.flush(60)
            wait_until(lambda: "participant_unavailable" in log.read_text())
            wait_until(lambda: "outbox_stalled" in fetch(f"{url}health/active")[1])
            assert [fetch(f"{url}health/{each}")[0] for each in ("active", "ready")] == [200, 503]
