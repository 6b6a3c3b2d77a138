"""A whole application: the shop of the guide takes in a day, and closes all that the day has begun.

One worker reads four topics, regroups, joins, keeps windows and timers, and writes into PostgreSQL
and SQLite. Every row is compared with what DuckDB computes from the same events.
"""

from __future__ import annotations

import subprocess
import sys
import tempfile
import uuid
from pathlib import Path

from bench.places import TESTS, NotRun, RunFailed
from bench.process import ContestantProcess
from bench.topics import drop_topics, make_topics
from bench.watch import Progress, watch
from harness.databases.postgres_server import PostgresServer
from harness.kafka.topics import produce
from harness.programs.prerequisites import find
from shop_check.judge import judged, records_of

SHOP = TESTS.parent / "examples" / "shop"
COMMAND = (
    "-c",
    "from onceflow.cli import main; main()",
    "worker",
    "shop:app",
    "--until-end",
    "--close-all",
)


class Pipeline:
    """A day of so many events; it outlives a turn."""

    def __init__(self, bootstrap, root, size):
        self._bootstrap = bootstrap
        self._root = root
        self._size = size
        self._day = None

    def measure(self):
        """Let one worker take the day in; returns its figures."""
        if find("initdb") is None:
            raise NotRun("PostgreSQL is missing: `make programs` gets it")
        if self._day is None:
            self._day = Path(tempfile.mkdtemp(prefix="day-", dir=self._root))
            made = [sys.executable, str(SHOP / "day.py"), str(self._size.pipeline)]
            subprocess.run(made, cwd=self._day, check=True)
        database = PostgresServer()
        try:
            return self._measured(database.start())
        finally:
            database.process.remove()
            for prefix in ("web", "shop."):  # those of `group_by` are named after its agent
                drop_topics(self._bootstrap, prefix)

    def _measured(self, database):
        directory = Path(tempfile.mkdtemp(prefix="pipeline-", dir=self._root))
        app_id = f"webshop-{uuid.uuid4().hex[:8]}"
        program = (SHOP / "shop.py").read_text().replace('"webshop"', f'"{app_id}"')
        (directory / "shop.py").write_text(program)
        events = self._send()
        environ = {
            "SHOP_BROKER": f"onceflow://{self._bootstrap}",
            "SHOP_DATABASE": database.dsn(),
        }
        with ContestantProcess([sys.executable, *COMMAND], environ, directory) as process:
            usage = watch(Progress(events, process), process, self._size.bound_s)
            log = process.log_tail()
        if not usage.complete:
            raise RunFailed(f"the day is not over; its log: {log}")
        verdict = judged(self._day, database.dsn(), directory / "shop.db")
        return usage.figures() | {"verified": not verdict, "wrong": verdict}

    def _send(self):
        """Write the day into topics; returns the number of its events."""
        day = {f"web-{kind}": found for kind, found in records_of(self._day).items()}
        make_topics(self._bootstrap, day)
        for topic, records in day.items():
            produce(self._bootstrap, topic, records)
        return sum(map(len, day.values()))
