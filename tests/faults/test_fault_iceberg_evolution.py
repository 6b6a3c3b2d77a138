"""Three workers create and extend an Iceberg table while they are killed. Java reads the rows."""

from __future__ import annotations

import json
import queue
import signal
import threading
from contextlib import closing
from http import HTTPStatus

import pytest

from harness.kafka.topics import committed_values
from harness.lake.catalog_proxy import CatalogProxy, build_error
from harness.lake.lake_run import WORKERS, LakeRun
from harness.lake.servers import serve_lake
from harness.waiting import until

pytestmark = [pytest.mark.faults, pytest.mark.kafka, pytest.mark.long]

SOURCE = """
    import dataclasses, json, os, onceflow
    from onceflow.sinks import Iceberg

    @dataclasses.dataclass
    class Row:
        id: int

    name = os.environ["APP"]
    app = onceflow.App(name, broker=os.environ["BROKER"], web_enabled=False)
    lake = Iceberg(
        os.environ["TABLE"],
        catalog=json.loads(os.environ["CATALOG"]) | {"header.X-Worker": os.environ["WORKER"]},
        commit_interval=1,
        create_table=Row,
        partition_by=["bucket(2, id)"],
        unknown_fields="add",
    )
    rows = app.topic(f"{name}-in", value_serializer="json")

    @app.agent(rows, name="store", sink=[lake], on_error="dead_letter")
    async def store(stream):
        async for row in stream:
            yield row
"""
KILLS = ("before", "after", "late") * 3
"""When a worker is killed, relative to its schema change. A late one precedes the next change."""
CONTESTED = {"string": "text", "double": 1.5, "boolean": True}


@pytest.fixture
def lake():
    yield from serve_lake()


class EvolvingRun(LakeRun):
    def __init__(self, *arguments):
        super().__init__(*arguments, source=SOURCE, table="tests.evolving")
        self.rows, self.stage, self.creations = [], 0, []
        self.kills, self._late, self._killed = [], [], queue.SimpleQueue()
        self._lock, self._all_create = threading.Lock(), threading.Barrier(len(WORKERS))
        self.proxy.rule = self._intercept

    def build_value(self, number, _padding_bytes):
        """Return a row. Each stage has new fields: common ones, and one per partition."""
        stage, partition = self.stage, number % self.partitions
        row = {"id": number, f"own{stage}_{partition}": f"n{number}", "http.status": 200 + number}
        row |= {"detail": {f"d{stage}": number + 0.5}, "items": [{f"i{stage}": number}] * 2}
        if number < len(CONTESTED):
            row["contested"] = [*CONTESTED.values()][number]
        self.rows.append(row)
        return row

    def _kill(self, name):
        self.workers[name].kill()
        self._killed.put(name)

    def _intercept(self, request):
        if request.path.endswith("/tables"):
            self._all_create.wait()
            response = request.forward()
            self.creations.append(response[0])
            if response[0] == HTTPStatus.OK:
                self._kill(request.worker)
            return response
        if b'"add-schema"' not in request.body:
            return request.forward()
        with self._lock:
            while self._late:
                self._late.pop().forward()
            if not self.kills:
                return request.forward()
            moment = self.kills.pop()
            if moment == "after":
                request.forward()
            elif moment == "late":
                self._late.append(request)
            self._kill(request.worker)
            return None

    def restart_killed(self):
        until(lambda: not self._killed.empty(), self.program.tails)
        name = self._killed.get()
        self.start(name, ONCEFLOW_WORKER_ID=name)


def drop_nulls(value):
    if isinstance(value, dict):
        return {name: drop_nulls(each) for name, each in value.items() if each is not None}
    return [*map(drop_nulls, value)] if isinstance(value, list) else value


def test_java_reads_a_table_that_killed_workers_created_and_extended(lake, kafka, tmp_path):
    with CatalogProxy(lake) as proxy, closing(EvolvingRun(kafka, tmp_path, lake, proxy)) as run:
        for name in WORKERS:
            run.start(name, ONCEFLOW_WORKER_ID=name)
        run.restart_killed()
        for stage, moment in enumerate(KILLS):
            run.wait_shared()
            run.stage, run.kills = stage, [moment]
            run.feed(60)
            run.restart_killed()
            run.wait_processed()
        run.until(lambda: run.count_delivered() >= run.sent - len(CONTESTED) + 1)
        run.stop()

        assert sorted(run.creations) == [200, 409, 409]
        assert [each.wait() for each in run.program.workers].count(signal.SIGKILL) == len(KILLS) + 1
        winner = CONTESTED[str(lake.load_table(run.table).schema().find_type("contested"))]
        expected = [row for row in run.rows if row.get("contested", winner) == winner]
        assert drop_nulls(lake.read(run.table)) == expected
        failed = [*map(json.loads, committed_values(kafka.bootstrap, f"{run.group}-dead-letter"))]
        assert sorted(failed + expected, key=lambda row: row["id"]) == run.rows
        run.verify_logs("column 'contested' has the type")

        writes = []

        def hide_table(request):
            writes.extend(filter(None, [request.body]))
            is_config = "/config" in request.path
            return request.forward() if is_config else build_error(HTTPStatus.NOT_FOUND)

        proxy.rule = hide_table
        late = run.start("a")
        assert (late.wait(), writes) == (4, []), late.tail()
        assert "has run before" in late.log()
