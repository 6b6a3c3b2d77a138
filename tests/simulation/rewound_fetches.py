"""Moves a worker's consumer to the start of the log while it fetches, for `test_rewound_fetches`.

librdkafka does that when the log start query of an assignment is answered after the first seek.
"""

from __future__ import annotations

import random
from unittest.mock import patch

import onceflow
from onceflow.simulation.kafka.fetcher import Fetcher
from onceflow.simulation.runner import temporary_run_directory
from onceflow.simulation.simulation import Simulation

RECORDS = 60


def _make_app(*, is_repartitioned: bool) -> onceflow.App:
    app = onceflow.App("bank", topic_partitions=1, web_enabled=False)
    payments, paid = app.topic("payments", value_serializer="json"), app.topic("paid")
    counts = app.Table("counts", default=int)

    @app.agent(app.group_by(payments, str, name="id") if is_repartitioned else payments)
    async def pay(stream):
        async for number in stream:
            counts[str(number)] += 1
            await paid.send(value=b"%d:%d" % (number, counts[str(number)]), value_serializer="raw")

    return app


def play(seed: int) -> tuple[int, list[str]]:
    """Return the number of moves, and the committed output as "PAYMENT:TIMES PROCESSED"."""
    draw, on_records, moved = random.Random(seed), Fetcher._on_records, set()
    offset = draw.randrange(RECORDS)

    def on_records_and_move(fetcher, cursor, fetched):
        on_records(fetcher, cursor, fetched)
        is_due = fetched.records and cursor.next_offset > offset and cursor not in moved
        if is_due and not fetcher._has_eof:  # Only the group's consumer has such a query.
            moved.add(cursor)
            cursor.next_offset = 0

    def scenario() -> list[str]:
        for topic in ("payments", "paid"):
            kafka.create_topic(topic, 1)
        simulation.add_worker(lambda: _make_app(is_repartitioned=seed % 2 == 1)).start()
        simulation.sleep(2)
        kafka.network.latency_s = (0.0001,)
        for number in range(RECORDS):
            kafka.append("payments", b"%d" % number, b"%d" % number)
            simulation.sleep(draw.choice([0.001, 0.02]))
        simulation.sleep(5)
        return [each.value.decode() for each in kafka.records("paid")]

    with temporary_run_directory() as directory:
        simulation = Simulation(seed, directory)
        kafka = simulation.kafka
        with patch.object(Fetcher, "_on_records", on_records_and_move):
            output = simulation.run(scenario)
    assert not simulation.problems
    return len(moved), output
