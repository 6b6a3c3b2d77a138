"""Records close sessions while the callback or its sink fails, for `test_closed_sessions`."""

from __future__ import annotations

import json
import operator
from collections import Counter

import onceflow
from onceflow.simulation.runner import temporary_run_directory
from onceflow.simulation.simulation import Simulation
from onceflow.simulation.sinks import SimulatedDatabase

KEYS = "abcdef"
EXPECTED = {key: [[0, 1, 2], [3, 4, 5], [6, 7, 8]] for key in KEYS}


class Shop:
    def __init__(self, simulation, sink, fault, concurrency):
        self.simulation, self.kafka = simulation, simulation.kafka
        self.sink, self.fault, self.concurrency = sink, fault, int(concurrency)
        self.database = SimulatedDatabase(simulation.scheduler, rejects=self.rejects)
        self.is_failing, self.failures, self.pushed = False, Counter(), []

    def fails_once(self, *name):
        self.failures[name] += 1
        return self.failures[name] == 1

    def rejects(self, row):
        return self.fault == "rejects" and self.is_failing and row["key"] == "a"

    def push(self, row):
        if not self.database.is_available:
            raise ConnectionError("the dashboard is down")
        if row not in self.pushed:  # A function gets each row at least once.
            self.pushed.append(row)

    def make_app(self):
        app = onceflow.App("shop", topic_partitions=2, on_error="wait", web_enabled=False)
        results = app.topic("results", key_type=str, value_serializer="json")

        async def close(key, numbers):
            await results.send(key=key[0], value=numbers)
            if self.fault == "raises" and key[0] in "ad" and self.fails_once(key[0], *numbers):
                raise ConnectionError("the next attempt succeeds")
            yield {"key": key[0], "numbers": json.dumps(numbers)}

        sink = self.push if self.sink == "function" else self.database.sink(self.sink)
        table = app.Table("triples", default=list, on_window_close=close, sink=[sink])
        table = table.session(600, merge=operator.add)
        payments = app.topic("payments", key_type=str, value_serializer="json")

        @app.agent(payments, name="collect", concurrency=self.concurrency)
        async def collect(stream):
            async for key, number in stream.items():
                table[key] += [number]
                if len(table[key].value()) == 3:
                    table[key].close()

        return app

    def send(self, numbers):
        for number in numbers:
            for key in KEYS:
                self.kafka.append("payments", key.encode(), b"%d" % number)
            self.simulation.sleep(1)

    def set_failing(self, is_failing):
        self.is_failing = is_failing
        self.database.is_available = not (is_failing and self.fault == "down")

    def play(self):
        for name in ("payments", "results"):
            self.kafka.create_topic(name, 2)
        leaving = self.simulation.add_worker(self.make_app)
        for worker in (leaving, self.simulation.add_worker(self.make_app)):
            worker.start()
        self.simulation.sleep(3)
        self.send([0, 1])
        self.set_failing(True)
        self.send([2, 3, 4])
        leaving.restart_s = None
        leaving.stop()  # The other worker takes over a paused task.
        self.send([5, 6])
        self.simulation.sleep(20)
        self.set_failing(False)
        self.send([7, 8])
        self.simulation.sleep(20)


def run_scenario(case: str) -> list:
    """Run "SINK FAULT CONCURRENCY", and return each key's records and rows, and any problems."""
    with temporary_run_directory() as directory:
        simulation = Simulation(0, directory)
        shop = Shop(simulation, *case.split())
        simulation.run(shop.play)
    records, rows = {}, {}
    for each in simulation.kafka.records("results"):
        records.setdefault(each.key.decode(), []).append(json.loads(each.value))
    for each in shop.pushed or shop.database.rows:
        rows.setdefault(each["key"], []).append(json.loads(each["numbers"]))
    return [records, rows, [*map(str, simulation.problems)]]
