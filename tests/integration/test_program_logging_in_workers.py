"""The logging of a program in real workers, which a supervisor starts."""

from __future__ import annotations

import json
import threading
from collections import Counter
from gzip import decompress
from http.server import BaseHTTPRequestHandler, HTTPServer

import pytest
from confluent_kafka.admin import AdminClient, NewTopic

from harness.workers.app_workers import Program

pytestmark = pytest.mark.kafka

AGENT = """
import logging, os
import onceflow, structlog

app = onceflow.App(
    os.environ["APP"], broker=os.environ["BROKER"], topic_partitions=1, web_enabled=False,
    autodiscover=globals().get("AUTODISCOVER", False), origin="program",
)

@app.task
async def add_handlers():
    logging.root.addHandler(logging.StreamHandler())
    logging.getLogger("shop").addHandler(logging.StreamHandler())
    logging.getLogger("shop").addHandler(logging.FileHandler("late.log"))

@app.agent(app.topic(os.environ["APP"] + "-orders", key_type=str, value_type=bytes), **OPTIONS)
async def accept(stream):
    async for key, value in stream.items():
        logging.getLogger("shop").error("declined", extra={"order_id": key})
        structlog.get_logger("shop").error("refunded", order_id=key)
        assert key != "fatal"
"""

HANDLERS = """{
    "version": 1,
    "handlers": {
        "console": {"class": "logging.StreamHandler"},
        "pager": {"class": "logging.FileHandler", "filename": "pages.log", "delay": True},
    },
    "root": {"level": "ERROR", "handlers": ["console", "pager"]},
}"""

DICT_CONFIG = f"""
import logging.config
import onceflow.engine.adapter.worker
logging.config.dictConfig({HANDLERS})
OPTIONS = {{}}
"""

DJANGO = f"""
import os
LOGGING, SECRET_KEY = {HANDLERS}, "test"
os.environ["DJANGO_SETTINGS_MODULE"] = "program"  # Discovery sets Django up, as the worker starts.
OPTIONS, AUTODISCOVER = {{}}, True
"""


def run(kafka, name, directory, set_up, keys, **environ):
    program = Program(directory, set_up + AGENT, bootstrap=kafka.bootstrap, app_id=name)
    admin = AdminClient({"bootstrap.servers": kafka.bootstrap})
    admin.create_topics([NewTopic(f"{name}-orders", 1)])[f"{name}-orders"].result()
    program.send(f"{name}-orders", [(key.encode(), b"1", 0, None) for key in keys])
    try:
        worker = program.run("worker", **environ)
        return worker.wait(), worker.log()
    finally:
        program.stop_all()


@pytest.mark.parametrize("set_up", [DICT_CONFIG, DJANGO], ids=["dictConfig", "django"])
def test_supervised_workers_keep_handlers_and_fields(kafka, unique, tmp_path, set_up):
    code, log = run(kafka, unique("logs"), tmp_path, set_up, "abc", OPTIONS="--processes 2")
    assert code == 0, log
    assert "workers are not forked" not in log
    lines = [json.loads(line) for line in log.splitlines() if line.startswith("{")]
    own = Counter((e["message"], e["level"], e["order_id"]) for e in lines if e["logger"] == "shop")
    assert own == {(text, "error", key): 1 for text in ("declined", "refunded") for key in "abc"}
    assert log.count("declined") == log.count("refunded") == 3
    assert [each["event"] for each in lines].count("worker_started") == 2
    for file in ("pages.log", "late.log"):
        assert (tmp_path / file).read_text().splitlines() == ["declined", "refunded"] * 3


@pytest.fixture
def sentry():
    """A local server in Sentry's place: its DSN, and the events that it has received."""
    events = []

    class Handler(BaseHTTPRequestHandler):
        def do_POST(self):
            body = decompress(self.rfile.read(int(self.headers["Content-Length"])))
            events.extend(json.loads(line) for line in body.splitlines() if b'"logentry"' in line)
            self.send_response(200)
            self.end_headers()

    with HTTPServer(("127.0.0.1", 0), Handler) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        yield f"http://key@127.0.0.1:{server.server_port}/1", events
        server.shutdown()


def test_sentry_gets_the_error_that_ends_a_worker(kafka, unique, tmp_path, sentry):
    dsn, events = sentry
    set_up = f"""
import logging, sentry_sdk
from sentry_sdk.integrations.logging import EventHandler
from onceflow.observe import program_logging
program_logging.FLUSH_S = 120  # A busy machine must not decide the test.
sentry_sdk.init(
    {dsn!r},
    default_integrations=False,
    auto_enabling_integrations=False,
    shutdown_timeout=120,
    _experiments={{"transport_compression_algo": "gzip"}},
)
logging.root.addHandler(EventHandler(level="ERROR"))
OPTIONS = {{"on_error": "stop", "retries_max": 0}}
"""
    code, log = run(kafka, unique("logs"), tmp_path, set_up, ["fatal"])
    assert code != 0, log
    texts = [each["logentry"]["formatted"].split()[0] for each in events]
    assert (texts[:2], texts[-1]) == (["declined", "refunded"], "worker_failed")
    assert events[0]["extra"]["order_id"] == events[1]["extra"]["order_id"] == "fatal"
