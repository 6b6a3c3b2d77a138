"""Interactive queries across two workers on a real Kafka: entries, web views, the CLI and a web
page.
"""

from __future__ import annotations

import http.client
import json
import os
import re
import subprocess
import sys
import urllib.error
import urllib.request
from contextlib import suppress
from pathlib import Path

import pytest

from harness.programs.certificates import CertificateAuthority
from harness.state.query_clients import HEADERS, TOKEN, free_ports
from harness.waiting import until
from harness.workers.app_workers import Program

EXAMPLE = Path(__file__).parents[2] / "examples/balance"
VIEW = """

@app.page("/balance/{name}")
@app.table_route(table=spent, match_info="name")
async def balance(view, request, name):
    return view.json({"worker": os.environ["WORKER"], "cents": spent[name]})


@app.page("/asked/{name}")
async def asked(view, request, name):
    return view.json({"cents": (await spent.lookup(name, read="strong")).value})
"""
CUSTOMERS = [f"customer {number}" for number in range(20)]

pytestmark = pytest.mark.kafka


def get(url, **headers):
    """Status and document of an answer."""
    try:
        with urllib.request.urlopen(urllib.request.Request(url, headers=headers)) as answer:
            return answer.status, json.loads(answer.read())
    except urllib.error.HTTPError as error:
        with error:
            return error.code, json.loads(error.read())


class Shop:
    """Two workers, of which the second has TLS, and the page."""

    def __init__(self, directory, kafka):
        self.http, self.tls, self.web_0, self.web_1, self.page = free_ports(5)
        (directory / "token").write_text(TOKEN)
        source = (EXAMPLE / "spent.py").read_text() + VIEW
        self.program = Program(directory, source, bootstrap=kafka.bootstrap, app_id="spent")
        files = CertificateAuthority(directory, "shop").files("worker")
        shared = {
            "SHOP_BROKER": f"onceflow://{kafka.bootstrap}",
            "ONCEFLOW_HTTP_STATE_TOKEN_FILE": str(directory / "token"),
            "ONCEFLOW_HTTP_TLS_CA": str(files.authority),
            "WEB_HOST": "127.0.0.1",
            "WEB_BIND": "127.0.0.1",
        }
        self.environ = {**os.environ, **shared, "SHOP_TOKEN_FILE": str(directory / "token")}
        tls = {
            "ONCEFLOW_HTTP_TLS_CERT": str(files.certificate),
            "ONCEFLOW_HTTP_TLS_KEY": str(files.key),
        }
        self.starts = [
            lambda: self.start("w0", self.http, self.web_0, shared),
            lambda: self.start("w1", self.tls, self.web_1, shared | tls),
        ]
        self.workers = [start() for start in self.starts]
        for each in self.workers:
            each.wait_log("task_running")

    def start(self, name, port, web_port, environ):
        return self.program.start(
            name, ONCEFLOW_HTTP=f"127.0.0.1:{port}", WEB_PORT=str(web_port), WORKER=name, **environ
        )

    def ask(self, path):
        return get(f"http://127.0.0.1:{self.http}/state/{path}", **HEADERS)


@pytest.fixture(scope="module")
def shop(tmp_path_factory, kafka):
    made = Shop(tmp_path_factory.mktemp("asked"), kafka)
    rows = [(name.encode(), b'{"cents": 5}', None, None) for name in CUSTOMERS]
    made.program.send("spent-orders", rows)
    until(lambda: len(made.ask("spent?limit=100")[1].get("rows", [])) == len(CUSTOMERS))
    yield made
    made.program.stop_all()


def test_a_worker_serves_entries_of_another_worker_over_verified_tls(shop):
    partitions = set()
    for name in CUSTOMERS:
        for read in ("weak", "strong"):
            status, found = shop.ask(f"spent/{name.replace(' ', '%20')}?read={read}")
            assert (status, found["value"]) == (200, 5)
        partitions.add(found["partition"])
    owned = [
        {int(n) for n in re.findall(r'"task_running".*?"task":"8_(\d)"', worker.log())}
        for worker in shop.workers
    ]
    assert partitions & owned[1], "some rows are the other worker's"
    assert shop.ask("spent/nobody")[0] == 404
    with pytest.raises(urllib.error.HTTPError, match="401") as refused:
        urllib.request.urlopen(f"http://127.0.0.1:{shop.http}/state/spent/nobody")
    refused.value.close()


def test_web_views_are_routed_and_can_look_up_entries(shop):
    answered = set()
    for name in CUSTOMERS:
        path = name.replace(" ", "%20")
        for port in (shop.web_0, shop.web_1):
            status, found = get(f"http://127.0.0.1:{port}/balance/{path}")
            assert (status, found["cents"]) == (200, 5)
            answered.add((port, found["worker"]))
        assert get(f"http://127.0.0.1:{shop.web_0}/asked/{path}") == (200, {"cents": 5})
    assert len(answered) == 4, "each worker passes requests on, and answers them"


def test_the_command_queries_workers_or_reads_kafka(shop):
    def told(*options):
        done = subprocess.run(
            [
                sys.executable, "-c", "from onceflow.cli import main; main()", "state", "get",
                "program:app", "spent", CUSTOMERS[0], "-o", "json", *options,
            ],
            cwd=shop.program.directory, env=shop.environ | {"WORKER": ""},
            capture_output=True, text=True, check=False,
        )  # fmt: skip
        assert done.returncode == 0, done.stderr
        return json.loads(done.stdout), done.stderr

    asked, _ = told()
    read, said = told("--changelog")
    assert asked["rows"] == read["rows"]
    assert [row["value"] for row in asked["rows"]] == [5]
    assert "reading" in said or said == ""


def test_the_web_page_of_the_guide_reads_its_own_write(shop):
    environ = shop.environ | {"SHOP_WORKER": f"http://127.0.0.1:{shop.http}"}
    command = [sys.executable, "-m", "uvicorn", "page:app", "--port", str(shop.page)]
    with subprocess.Popen(command, cwd=EXAMPLE, env=environ) as page:
        try:
            for cents in range(1, 11):
                connection = http.client.HTTPConnection("127.0.0.1", shop.page)
                order = json.dumps({"cents": 1})
                until(lambda: is_up(connection))  # noqa: B023 - called here
                connection.request("POST", "/customers/zoe/orders", order)
                assert json.loads(connection.getresponse().read()) == {"cents": cents}
                connection.close()
        finally:
            page.terminate()


def test_a_restarted_worker_is_found_for_each_of_its_partitions(shop):
    """Detecting the restart in one query must not hide the worker from queries for other
    partitions.
    """
    keys = {}
    for name in CUSTOMERS:
        path = f"spent/{name.replace(' ', '%20')}"
        keys[shop.ask(path)[1]["partition"]] = path
    shop.workers[1].stop()
    for path in keys.values():
        until(lambda: shop.ask(path)[0] == 200)  # noqa: B023 - called here
    shop.workers[1] = shop.starts[1]()
    shop.workers[1].wait_log("task_running")
    for path in keys.values():
        until(lambda: shop.ask(path)[0] == 200, shop.workers[1].tail)  # noqa: B023 - called here
        assert shop.ask(path)[1]["as_of"]["after"]


def is_up(connection):
    with suppress(ConnectionRefusedError):
        connection.connect()
        return True
    return False
