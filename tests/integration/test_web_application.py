"""A web server with an embedded app keeps serving while Kafka is down, and loses no order."""

from __future__ import annotations

import json
import os
import subprocess
import sys
import time
import urllib.error
import urllib.request
from pathlib import Path

import pytest

from harness.state.query_clients import TOKEN, free_ports
from harness.waiting import until
from onceflow.localkafka import LocalKafka

pytestmark = pytest.mark.kafka

EXAMPLE = Path(__file__).parents[2] / "examples/balance"
AWAY_S = 20
"""Longer than a worker waits for any call of the Kafka client."""


def ask(url, document=None):
    """Status and document of an answer; (0, None) if there is none."""
    body = None if document is None else json.dumps(document).encode()
    try:
        with urllib.request.urlopen(urllib.request.Request(url, body), timeout=30) as answer:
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
