"""Faust's own tests with onceflow installed, and its examples on onceflow:
``make long FAUST_REPO=folder``.

`app/docs/faust.md` describes how the examples behave. None of them is part of this project.
"""

from __future__ import annotations

import json
import math
import os
import signal
import sqlite3
import subprocess
import sys
import time
import urllib.request
from contextlib import closing, suppress
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from itertools import product
from threading import Thread

import pytest

from harness.kafka.topics import produce, read_committed_records
from harness.releases.faust_repository import copy_faust_folder, environment, packages
from harness.waiting import until
from harness.workers.app_workers import READ_S, Worker
from onceflow.errors import OnceflowError
from onceflow.localkafka.cluster_config import find_free_ports

pytestmark = pytest.mark.long

IMPORTED = "import onceflow"

APP_MADE = """
import onceflow

app = onceflow.App("beside", broker="localhost:9")
app.finalize()
"""


@pytest.mark.parametrize("beside", [IMPORTED, APP_MADE], ids=["imported", "app_made"])
def test_the_functional_tests_of_faust_pass_with_onceflow_installed(beside, tmp_path):
    (tmp_path / "beside.py").write_text(beside)
    copy_faust_folder("tests", tmp_path)
    # Without the options of Faust's project, which measure coverage.
    options = ["-c", os.devnull, "--rootdir", tmp_path, "-o", "asyncio_mode=auto"]
    plugins = ["-p", "no:randomly", "-p", "no:cacheprovider", "-p", "beside"]
    done = subprocess.run(
        [sys.executable, "-m", "pytest", "-q", *options, *plugins, "tests/functional"],
        cwd=tmp_path,
        env={**os.environ, **environment(tmp_path)},
        capture_output=True,
        text=True,
        check=False,
    )
    assert done.returncode == 0, done.stdout[-6000:]
    assert " passed" in done.stdout


class Examples:
    """A copy of Faust's examples, of which nothing but the broker's URL is changed."""

    def __init__(self, place, bootstrap):
        self.bootstrap = bootstrap
        self.place = place
        self.copy = copy_faust_folder("examples", place, bootstrap)
        # For those that leave the broker out.
        self.environ = {**environment(), "BROKER_URL": f"onceflow://{bootstrap}"}
        self.workers = []

    def start(self, program, folder=".", kind=Worker, **environ):
        """Start a worker, of a script or of a module."""
        started = kind(
            f"worker{len(self.workers)}",
            self.place,
            {**self.environ, **environ},
            program=program,
            place=self.copy / folder,
        )
        self.workers.append(started)
        return started

    def run(self, *words, folder="."):
        """Run a command of an example; returns what it says."""
        done = subprocess.run(
            [sys.executable, *words],
            cwd=self.copy / folder,
            env={**os.environ, **self.environ},
            capture_output=True,
            text=True,
            check=False,
        )
        assert done.returncode == 0, done.stderr[-3000:]
        return done.stdout

    def stored(self, changelog, partitions):
        """What a table holds by its changelog: values by partition and key."""
        rows = read_committed_records(self.bootstrap, changelog, partitions)
        return {(row.number, row.key): row.value and json.loads(row.value) for row in rows}

    def wait_stored(self, changelog, partitions, total):
        """Wait until the values of a table add up to a total."""

        def adds_up():
            time.sleep(READ_S)
            with suppress(OnceflowError):  # nobody has made the changelog yet
                values = self.stored(changelog, partitions).values()
                return math.isclose(sum(filter(None, values)), total)

        until(adds_up, self.workers[-1].tail)


@pytest.fixture
def examples(kafka, tmp_path):
    made = Examples(tmp_path, kafka.bootstrap)
    yield made
    for worker in made.workers:
        worker.kill()


@pytest.mark.parametrize(
    ("program", "says"),
    [
        ("hello_world.py", "hello 99"),
        ("leader", r"0\.\d{6}"),
        ("task_queue.py", "Result of .* is: "),
        ("bound_agent.py", r"\] (action )?arrived"),
        ("windowed_aggregation.py", "processing window:[1-9]"),
        ("windowing/hopping_2.py", "Receive message .*value=[2-9]"),
        ("crontab/tz_unaware.py", "record: <Model"),
        ("advanced/service.py", "Received: 'hello'"),
    ],
)
def test_an_example_that_feeds_itself_runs(program, says, examples):
    worker = examples.start(program)
    worker.wait_log(says)
    assert worker.stop() == 0, worker.tail()


@pytest.mark.parametrize("program", ["windowing/tumbling.py", "windowing/hopping.py"])
def test_an_example_with_one_counter_for_all_partitions_is_refused(program, examples):
    worker = examples.start(program)
    assert worker.wait() == 2, worker.tail()
    assert "table_key_split" in worker.log()


def test_word_count_counts_each_word(examples):
    examples.start("word_count.py")
    examples.wait_stored("word-counts-word_counts-changelog", 8, 4_000)


def test_withdrawals_add_up(examples):
    worker = examples.start("withdrawals.py")
    worker.wait_ready()
    examples.run("withdrawals.py", "produce", "--max-latency", "0", "--max-messages", "3000")
    sent = read_committed_records(examples.bootstrap, "withdrawals", 4)
    amounts = [json.loads(record.value)["amount"] for record in sent]
    examples.wait_stored("faust-withdrawals-v5-user_to_total-changelog", 4, sum(amounts))


def test_isolated_partitions_progress(examples):
    script = "advanced/isolated_partitions_crashing.py"
    worker = examples.start(script)
    worker.wait_ready()
    examples.run(script, "produce", "--max-latency", "0", "--max-messages", "3000")
    examples.wait_stored("faust-withdrawals29-withdrawal-counts-changelog", 4, 3_000)


def test_a_set_table_tracks_joining_and_leaving_members(examples):
    worker = examples.start("tableofset.py")
    examples.run("tableofset.py", "joining", "cafe", "ann")
    worker.wait_log("TABLE CUR: {'ann'}")
    examples.run("tableofset.py", "leaving", "cafe", "ann")
    worker.wait_log(r"TABLE CUR: (set\(\)|{})")


def test_rpc_within_a_record_raises_and_rpc_from_a_client_succeeds(examples):
    worker = examples.start("advanced/rpc.py")
    worker.wait_log("OutsideRecord")
    assert "3 * 100 = 300.0" in examples.run("advanced/rpc.py", "x100", "3")


def test_totals_per_partition_add_up_if_they_are_intended(examples):
    program = "kubernetes/consumer/consumer.py"
    worker = examples.start(program, ONCEFLOW_IGNORE_DIAGNOSTICS="table_key_split")
    worker.wait_ready()
    scores = (json.dumps({"index": index, "value": 0.5}) for index in range(1_000))
    produce(examples.bootstrap, "test", ({"value": each, "key": "score"} for each in scores))
    # Each record counts twice: in "totals", and in its half.
    examples.wait_stored("scores-totals-changelog", 8, 2_000)
    halves = examples.stored("scores-totals-changelog", 8).items()
    assert [value for (_, key), value in halves if key != b'"totals"'] == [500, 500]


def test_table_counts_add_up(examples):
    worker = examples.start("tabletest.py", ONCEFLOW_IGNORE_DIAGNOSTICS="record_key_elsewhere")
    worker.wait_ready()
    counts = product(range(1_000), range(4))
    rows = ({"value": str(count), "key": str(n), "partition": n} for count, n in counts)
    produce(examples.bootstrap, "countstopic", rows)
    examples.wait_stored("tabletest-counts-changelog", 4, 4 * sum(range(1_000)))


class Served(Worker):
    """An application that uvicorn serves, with Faust beside it."""

    def command(self, program, environ):
        return [str(packages() / "bin" / "uvicorn"), program, "--port", environ["PORT"]]


def get(port, path):
    with urllib.request.urlopen(f"http://127.0.0.1:{port}{path}") as answer:
        return json.load(answer)


def test_fastapi_and_faust_share_a_process(examples):
    port = str(find_free_ports(1)[0])
    worker = examples.start("fastapi_example:api", kind=Served, PORT=port)
    worker.wait_log("Uvicorn running")
    assert get(port, "/produce") == {"success": True}
    worker.wait_log("hello 99")
    worker.stop()
    assert "Application shutdown complete" in worker.log()


@pytest.mark.parametrize(
    ("program", "kind"), [("my_faust.app", Worker), ("worker_main", Worker), ("main:api", Served)]
)
def test_a_package_with_fastapi_runs_each_way(program, kind, examples):
    # Another example has made a topic of this name, with more partitions than the global table.
    topic = examples.copy / "fastapi_project" / "my_faust" / "topic" / "my_topic.py"
    topic.write_text(topic.read_text().replace('"greetings"', '"greetings-of-project"'))
    port = str(find_free_ports(1)[0])
    main = examples.copy / "fastapi_project" / "worker_main.py"
    main.write_text(main.read_text().replace("port=8000", f"port={port}"))
    worker = examples.start(program, "fastapi_project", kind, PORT=port, WEB_PORT=port)
    worker.wait_log("greeting: ")
    if program != "my_faust.app":
        assert get(port, "/produce") == {"success": True}
        until(lambda: len(get(port, "/table")) > 1, worker.tail)
    assert worker.stop() in {0, signal.SIGTERM}, worker.tail()
    assert read_committed_records(
        examples.bootstrap, "hello-world-fastapi-greetings_table-changelog"
    )


def test_django_and_faust_share_models(examples):
    examples.run("manage.py", "migrate", folder="django")
    # Its agents use Django's blocking calls, which Django allows when it is told so.
    worker = examples.start("faustapp.app", "django", DJANGO_ALLOW_ASYNC_UNSAFE="true")
    worker.wait_ready()
    account = {"name": "ann", "score": 0.5, "active": True}
    account["__faust"] = {"ns": "accounts.agents.AccountRecord"}  # as Faust writes models
    sent = ["send", "@accounts.agents.add_account", json.dumps(account)]
    examples.run("-m", "faust", "-A", "faustapp.app", *sent, folder="django")
    with closing(sqlite3.connect(examples.copy / "django" / "db.sqlite3")) as database:
        until(lambda: database.execute("SELECT name FROM accounts_account").fetchall(), worker.tail)


ASKED = set()


class Answering(BaseHTTPRequestHandler):
    """Keeps what it is asked for."""

    def do_GET(self):
        ASKED.add(self.path)
        self.send_response(204)
        self.end_headers()

    def log_message(self, *_):
        pass


class ManyAtOnce(ThreadingHTTPServer):
    request_queue_size = 1_000


def test_two_hundred_actors_share_the_records(examples):
    script = examples.copy / "concurrency.py"
    with ManyAtOnce(("127.0.0.1", 0), Answering) as server:
        Thread(target=server.serve_forever).start()
        text = script.read_text().replace("www.google.com", f"127.0.0.1:{server.server_port}")
        # What stands behind # is not sent.
        script.write_text(text.replace("?#q", "?q").replace("10_000", "1_000"))
        examples.run("concurrency.py")
        worker = examples.start("concurrency")
        until(lambda: len(ASKED) == 1_000, worker.tail)
        server.shutdown()
