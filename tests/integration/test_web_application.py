"""A web server with an embedded app keeps serving while Kafka is down, and loses no order."""

from __future__ import annotations

import json
import os
import re
import subprocess
import sys
import time
import urllib.error
import urllib.request
from contextlib import contextmanager
from pathlib import Path

import pytest

from harness.state.query_clients import TOKEN, free_ports
from harness.waiting import until
from onceflow.localkafka import LocalKafka
from onceflow.supervisor.embedded_coordinator import find_running_coordinator

pytestmark = pytest.mark.kafka

EXAMPLE = Path(__file__).parents[2] / "examples/balance"
AWAY_S = 20
"""Longer than a worker waits for any call of the Kafka client."""


def ask(url, document=None):
    """Status and document of an answer; (0, None) if there is none."""
    body = None if document is None else json.dumps(document).encode()
    request = urllib.request.Request(url, body, {"Content-Type": "application/json"})
    try:
        with urllib.request.urlopen(request, timeout=30) as answer:
            return answer.status, json.loads(answer.read())
    except urllib.error.HTTPError as error:
        with error:
            return error.code, None
    except OSError:
        return 0, None


def test_views_keep_serving_and_each_accepted_order_counts_once(tmp_path):
    (tmp_path / "token").write_text(TOKEN)
    port, http = free_ports(2)
    url = f"http://127.0.0.1:{port}"
    counts = {200: 0, 503: 0}

    def order():
        status, _ = ask(f"{url}/orders", {"id": "a", "customer": "ann", "cents": 1})
        counts[status] += 1
        return status == 200

    def summed():
        _, shown = ask(f"{url}/customers/ann")
        return (shown and shown["cents"]) or 0

    with LocalKafka() as kafka:
        environ = {
            **os.environ,
            "SHOP_BROKER": f"onceflow://{kafka.bootstrap}",
            "FAUST_DATADIR": str(tmp_path / "data"),
            "ONCEFLOW_HTTP": f"127.0.0.1:{http}",
            "ONCEFLOW_HTTP_STATE_TOKEN_FILE": str(tmp_path / "token"),
        }
        command = [sys.executable, "-m", "uvicorn", "orders:api", "--port", str(port)]
        with subprocess.Popen(command, cwd=EXAMPLE, env=environ) as server:
            try:
                until(lambda: ask(f"{url}/customers/ann")[0] == 200)
                until(order)
                kafka.pause()
                end_s = time.monotonic() + AWAY_S
                while time.monotonic() < end_s:
                    assert not order()
                    assert ask(f"{url}/customers/ann")[0] in {200, 503}
                kafka.resume()
                until(order)
                until(lambda: summed() >= counts[200])
                # One of the others was in a transaction already, and those after it are withdrawn.
                assert summed() < sum(counts.values())
            finally:
                server.terminate()
        assert server.returncode in {0, -15}


WITH_SINK = """
import os

from faust.contrib.asgi import faust_lifespan
from starlette.applications import Starlette
from starlette.responses import JSONResponse
from starlette.routing import Route

import onceflow
from onceflow.sinks import PostgreSQL

app = onceflow.App(os.environ["APP"], broker=os.environ["BROKER"], topic_partitions=1, strict=True)
orders = app.topic(f"{app.conf.id}-orders")
rows = PostgreSQL(os.environ["DSN"], table="orders", create_table={"cents": "bigint"})


@app.agent(orders, sink=[rows])
async def store(stream):
    async for order in stream:
        yield order


async def take(request):
    await orders.send(value=await request.json())
    return JSONResponse({})


api = Starlette(routes=[Route("/", take, methods=["POST"])], lifespan=faust_lifespan(app))
"""


def count_waiting_reports(port):
    with urllib.request.urlopen(f"http://127.0.0.1:{port}/metrics", timeout=30) as answer:
        found = re.search(rb"^onceflow_coordinator_waiting\S* (\S+)", answer.read(), re.MULTILINE)
    return found and float(found[1])


@contextmanager
def serve_orders(directory, environ):
    """Run the program in ``directory``. Yield its process, its URL and its status port."""
    port, http = free_ports(2)
    command = [sys.executable, "-m", "uvicorn", "orders:api", "--port", str(port)]
    environ = {**environ, "ONCEFLOW_HTTP": f"127.0.0.1:{http}"}
    with subprocess.Popen(command, cwd=directory, env=environ) as server:
        try:
            until(lambda: server.poll() or ask(f"http://127.0.0.1:{port}/")[0])
            assert server.returncode is None
            yield server, f"http://127.0.0.1:{port}/", http
        except BaseException:
            server.kill()  # During its startup, uvicorn ignores SIGTERM.
            raise
        server.terminate()


def test_the_kill_of_the_coordinators_host_loses_no_accepted_order(
    kafka, unique, postgres_place, tmp_path
):
    (tmp_path / "orders.py").write_text(WITH_SINK)
    directory = tmp_path / "data" / "coordinator"
    environ = {
        **os.environ,
        "APP": unique("web"),
        "BROKER": f"onceflow://{kafka.bootstrap}",
        "DSN": postgres_place.dsn(),
        "FAUST_DATADIR": str(directory.parent),
    }

    def order(url, amounts):
        for cents in amounts:
            assert ask(url, {"cents": cents})[0] == 200

    def list_rows():
        return [cents for (cents,) in postgres_place.sql("SELECT cents FROM orders ORDER BY cents")]

    with serve_orders(tmp_path, environ) as (first, first_url, _):
        order(first_url, [0])
        until(lambda: list_rows() == [0])
        until(lambda: find_running_coordinator(directory))
        address = find_running_coordinator(directory)
        started_ns = (directory / "address").stat().st_mtime_ns
        # The second process starts, although there is no partition for it.
        with serve_orders(tmp_path, environ) as (second, second_url, http):
            order(first_url, range(1, 20))
            first.kill()
            order(second_url, range(20, 25))
            until(lambda: len(list_rows()) >= 25)
            assert list_rows() == [*range(25)]
            until(lambda: find_running_coordinator(directory) == address)
            assert (directory / "address").stat().st_mtime_ns > started_ns
            until(lambda: count_waiting_reports(http) == 0)
    assert second.returncode in {0, -15}
    assert find_running_coordinator(directory) is None
