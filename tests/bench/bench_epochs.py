"""What two-phase commit adds to an epoch: the same agent with and without a PostgreSQL sink.

    python tests/bench/bench_epochs.py [--rate N] [--seconds N] [--rounds N]

It starts a Kafka and a PostgreSQL of its own. JSON rows of ten columns come at a steady rate, and
the worker commits every 100 ms. ``kafka`` sends each row on to a topic; ``postgresql`` does so as
well, and yields it to the sink. They take turns. Of each committed epoch counts how long its gate
was closed, which is when no record is taken; the first quarter of a run, in which both warm up,
does not count.
"""

from __future__ import annotations

import argparse
import json
import os
import shutil
import signal
import statistics
import subprocess
import sys
import tempfile
import time
from pathlib import Path
from textwrap import dedent

sys.path.insert(0, str(Path(__file__).parents[1]))

from confluent_kafka import Producer
from confluent_kafka.admin import AdminClient, NewTopic

from bench.ten_columns import COLUMNS, rows_of
from harness.databases.postgres_server import PostgresServer
from onceflow.localkafka import LocalKafka

PARTITIONS = 4
READY_S = 60.0
STOP_S = 30.0

PROGRAM = """
    import json, os, orjson
    import onceflow
    from onceflow.observe.metrics import WorkerMetrics
    from onceflow.sinks import PostgreSQL

    NAME = os.environ["NAME"]
    report = open(os.environ["REPORT"], "w", buffering=1)
    measure = WorkerMetrics.record_epoch_end

    def record_epoch_end(self, outcome, phases, closed_s):
        print(json.dumps([outcome, {"closed": closed_s, **phases}]), file=report)
        measure(self, outcome, phases, closed_s)

    WorkerMetrics.record_epoch_end = record_epoch_end

    app = onceflow.App(
        NAME, broker="onceflow://" + os.environ["BOOTSTRAP"], datadir=os.environ["DATA"],
        topic_partitions=4, topic_replication_factor=1, web_enabled=False,
        consumer_auto_offset_reset="earliest",
    )
    source = app.topic(NAME + "-in", value_serializer="raw")
    copies = app.topic(NAME + "-out", value_serializer="raw")
    sinks = []
    if NAME.startswith("postgresql"):
        columns = json.loads(os.environ["COLUMNS"])
        sinks = [PostgreSQL(os.environ["DSN"], table=NAME.replace("-", "_"), create_table=columns)]

    @app.agent(source, sink=sinks)
    async def copy(stream):
        async for value in stream:
            await copies.send(value=value)
            yield orjson.loads(value)
"""


def send(bootstrap: str, topic: str, rate: int, seconds: float) -> None:
    """Send rows at a steady rate, in turns of 10 ms."""
    producer = Producer({"bootstrap.servers": bootstrap, "linger.ms": 2})
    rows = rows_of(round(rate * seconds), 0)
    began_s = time.monotonic()
    for number, row in enumerate(rows):
        if not number % max(1, rate // 100):
            time.sleep(max(0.0, began_s + number / rate - time.monotonic()))
            producer.poll(0)
        producer.produce(topic, json.dumps(row), partition=number % PARTITIONS)
    producer.flush()


def run(name: str, environ: dict[str, str], rate: int, seconds: float) -> list[dict[str, float]]:
    """Run one worker; the phases of its committed epochs with rows, in seconds."""
    bootstrap = environ["BOOTSTRAP"]
    topics = [NewTopic(name + end, PARTITIONS, 1) for end in ("-in", "-out")]
    admin = AdminClient({"bootstrap.servers": bootstrap})
    for made in admin.create_topics(topics).values():
        made.result()
    folder = Path(tempfile.mkdtemp(prefix="onceflow-epochs-"))
    report = folder / "report"
    ours = {"NAME": name, "REPORT": str(report), "DATA": str(folder / "data"), "PYTHONPATH": "."}
    try:
        (folder / "program.py").write_text(dedent(PROGRAM))
        onceflow = str(Path(sys.executable).with_name("onceflow"))
        with (folder / "log").open("wb") as log:
            process = subprocess.Popen(
                [onceflow, "worker", "program:app", "--processes", "1"],
                env={**os.environ, **environ, **ours},
                cwd=folder,
                stdout=log,
                stderr=log,
            )
        try:
            deadline_s = time.monotonic() + READY_S
            while b"task_running" not in (folder / "log").read_bytes():
                if time.monotonic() > deadline_s or process.poll() is not None:
                    raise SystemExit((folder / "log").read_text(errors="replace")[-2000:])
                time.sleep(0.1)
            send(bootstrap, name + "-in", rate, seconds)
        finally:
            process.send_signal(signal.SIGTERM)
            process.wait(STOP_S)
        epochs = [json.loads(line) for line in report.read_text().splitlines()]
    finally:
        shutil.rmtree(folder, ignore_errors=True)
    committed = [phases for outcome, phases in epochs if outcome == "committed"]
    return committed[len(committed) // 4 :]


def main() -> None:
    # Ended from outside it still ends what it started.
    signal.signal(signal.SIGTERM, lambda *_: sys.exit("ended"))
    parser = argparse.ArgumentParser()
    parser.add_argument("--rate", type=int, default=2_000, help="rows per second")
    parser.add_argument("--seconds", type=float, default=20.0)
    parser.add_argument("--rounds", type=int, default=3)
    options = parser.parse_args()
    kafka, server = LocalKafka(), PostgresServer()
    epochs: dict[str, list[dict[str, float]]] = {"kafka": [], "postgresql": []}
    try:
        kafka.start()
        server.start()
        environ = {
            "BOOTSTRAP": kafka.bootstrap,
            "DSN": server.dsn(),
            "COLUMNS": json.dumps(COLUMNS),
            "ONCEFLOW_HTTP": "off",
            "ONCEFLOW_COMMIT_INTERVAL_MS": "100",
        }
        for number in range(options.rounds):
            for name in epochs:
                epochs[name] += run(f"{name}-{number}", environ, options.rate, options.seconds)
    finally:
        server.process.remove()
        kafka.stop()
    medians_ms: dict[str, float] = {}
    for name, found in epochs.items():
        closed_ms = sorted(1e3 * phases.pop("closed") for phases in found)
        medians_ms[name] = statistics.median(closed_ms)
        parts = ", ".join(
            f"{phase} {1e3 * statistics.median(phases.get(phase, 0.0) for phases in found):.1f}"
            for phase in sorted({phase for phases in found for phase in phases})
        )
        print(
            f"{name:10} {len(found):5} epochs, closed for {medians_ms[name]:5.1f} ms (median),"
            f" {closed_ms[9 * len(closed_ms) // 10]:5.1f} ms (p90); {parts}"
        )
    print(f"two-phase commit adds {medians_ms['postgresql'] - medians_ms['kafka']:.1f} ms")


if __name__ == "__main__":
    main()
