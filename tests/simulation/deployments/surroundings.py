"""A running application with its producers, its databases and a service that its agents call."""

from __future__ import annotations

import asyncio
import json
import sys
from contextlib import chdir
from functools import partial
from itertools import count
from operator import attrgetter
from types import ModuleType

from harness.commands.command_line import run_command
from onceflow.engine.clients.offset_backup import offset_backup_topic_name
from onceflow.engine.metadata import kinds
from onceflow.simulation.simulation import Simulation
from onceflow.simulation.sinks import SimulatedDatabase
from onceflow.simulation.worker import SimulatedWorker, WorkerExit
from simulation.advice.shop import CONFIG
from simulation.deployments.classes import ClassesByProcess
from simulation.deployments.kinds import Design, loses_sink, needs_rescale
from simulation.deployments.oracle import Observation, Payment
from simulation.deployments.program import SHIFTS_S, WINDOWS, has_join, write_program
from simulation.operations.coordinator import ADDRESS, MemoryCoordinator

APP = "shop:app"

KEYS = [("2", "c2", "r11"), ("4", "c4", "r3"), ("5", "c1", "r1"), ("1", "c9", "r10")]
"""Accounts with their customers and regions. Each column has a key in each of four partitions, and
a customer is never in the same one of two partitions as its account or its region."""

_RARE_KEYS = [(f"{n}", f"c{n}", f"r{n}") for n in range(100, 120)]
"""A rescale needs so many entries to verify how a table is partitioned."""

SLOW_CALL_S = 0.8
"""Each of two partitions gets a record every 0.5 s, so an agent with such calls falls behind."""

_DUPLICATE_LAG_S = 4
_UNREACHABLE = 3
REFUSALS = 2, 4


class Service:
    """An external service, which is slow for the parts in ``slow``."""

    def __init__(self) -> None:
        self.slow: set[str] = set()

    async def call(self, part: str) -> None:
        if part in self.slow:
            await asyncio.sleep(SLOW_CALL_S)


class Site:
    """The surroundings of one deployment.

    Attributes:
        arguments: What the operator has added to ``App(...)`` in the new code.
        codes: The code, "old" or "new", that is installed on each machine.
        may_refuse: Whether a starting worker may refuse its code.
    """

    def __init__(self, simulation: Simulation, design: Design, patch) -> None:
        self.simulation, self.kafka, self.design = simulation, simulation.kafka, design
        self.arguments: dict = {}
        self.codes: dict[SimulatedWorker, str] = {}
        self.payments: list[Payment] = []
        self.is_producing = True
        self.may_refuse = False
        self._service = Service()
        self._databases = {
            e.name: SimulatedDatabase(simulation.scheduler, e.name) for e in design.old
        }
        self._inputs = sorted({"payments", *(each.input for each in design.old)})
        self._outage_until_s = 0.0
        self._classes = ClassesByProcess(simulation.scheduler, patch)
        # A rescale asks the coordinator for the sinks' transactions.
        self._has_coordinator = needs_rescale(design.new) and any(
            each.sink == "two_phase" for each in (*design.old, *design.new)
        )
        if self._has_coordinator:
            MemoryCoordinator(simulation.scheduler, patch)
        self._programs = {}
        for code, parts in ("old", design.old), ("new", design.new):
            path = simulation.directory / f"{code}.py"
            path.write_text(source := write_program(parts, code))
            self._programs[code] = compile(source, path, "exec", dont_inherit=True)
        for name in [*self._inputs, "receipts"]:
            self.kafka.create_topic(name, 2, {"retention.ms": "-1"})
        for name in ["handled", *(f"{each.name}-results" for each in design.old)]:
            self.kafka.create_topic(name, 1)
        simulation.is_expected_exit = self._is_documented_exit
        simulation.spawn(self._produce, "producer")

    def load(self, code: str, **settings):
        """Import the old or the new code, and return its application."""
        settings |= {"broker": f"onceflow://{CONFIG.bootstrap_servers}"}
        settings["topic_partitions"] = 4 if code == "new" and needs_rescale(self.design.new) else 2
        settings |= {"web_enabled": False, "http": "off", "strict": self.design.is_strict}
        settings["on_stop"] = self.design.on_stop
        settings |= {"coordinator": ADDRESS} if self._has_coordinator else {}
        settings |= self.arguments if code == "new" else {}
        module = sys.modules["shop"] = ModuleType("shop")
        vars(module).update(SETTINGS=settings, DATABASES=self._databases, SERVICE=self._service)
        exec(self._programs[code], vars(module))
        self._classes.define(module)
        return module.app

    def add_machine(self, code: str) -> SimulatedWorker:
        worker = self.simulation.add_worker(lambda: self.load(self.codes[worker]))
        self.codes[worker] = code
        return worker

    def run(self, code: str, *arguments: str) -> tuple[int, str, str]:
        """Run a command on a machine without workers; return its exit code, stdout and stderr."""

        def main():
            self.load(code, datadir=self.simulation.directory / "operator")
            with chdir(self.simulation.directory):  # A savepoint may have a relative path.
                return run_command(*arguments)

        return self.simulation.run_command(partial(asyncio.to_thread, main))

    def begin_trouble(self) -> None:
        """Let rows wait for a sink that is about to go, and records for other changed agents."""
        for old, new in zip(self.design.old, self.design.new, strict=True):
            if loses_sink(old, new):
                self._outage_until_s = float("inf")
                self.simulation.spawn(partial(self._fail, old.name, old.sink), "outage")
            elif old != new:
                self._service.slow.add(old.name)

    def _fail(self, name: str, delivery: str) -> None:
        database = self._databases[name]
        if delivery == "two_phase":  # The worst moment lies between the two phases.
            for _ in range(2000):
                if database.prepared:
                    break
                self.simulation.sleep(0.001)
        database.is_available = not self._outage_until_s

    def end_trouble(self) -> None:
        self._service.slow.clear()
        self._outage_until_s = min(self._outage_until_s, self.simulation.scheduler.now)
        for each in self._databases.values():
            each.is_available = True

    def _is_documented_exit(self, ended: WorkerExit) -> bool:
        """A worker does not start while a sink is down. Its supervisor starts it again."""
        is_down = self.simulation.scheduler.now < self._outage_until_s + 1
        is_refusal = self.may_refuse and ended.code in REFUSALS
        return is_refusal or (ended.code == _UNREACHABLE and ended.was_starting and is_down)

    def describe_footprint(self) -> tuple:
        """Return what a refused deployment must leave as it is: the topics and the manifest."""
        key = kinds.MANIFEST.encode(None, None).key
        *_, last = [e for e in self.kafka.records(offset_backup_topic_name("shop")) if e.key == key]
        manifest = json.loads(json.loads(last.value)["marker"])
        return sorted(self.kafka.topics()), manifest["tables"], manifest["program"]

    def _produce(self) -> None:
        """Send a payment of each account every second, and their receipts a second later."""
        scheduler, unreceipted = self.simulation.scheduler, []
        for second in count(int(scheduler.wall_s) + 1):
            self.simulation.sleep(second + 0.3 - scheduler.wall_s)
            if not self.is_producing:
                continue
            for each in unreceipted:
                self._send("receipts", each, second)
            first = len(self.payments)
            accounts = KEYS + _RARE_KEYS * (not first and needs_rescale(self.design.new))
            self.payments += [
                Payment(number, *keys, number**2 + 1, second + 0.3)
                for number, keys in enumerate(accounts, first)
            ]
            for each in self.payments[first:]:
                for name in self._inputs:
                    self._send(name, each, second)
            for part in filter(attrgetter("unique"), self.design.old):
                for each in self.payments[:first][-_DUPLICATE_LAG_S * len(KEYS) :][: len(KEYS)]:
                    self._send(part.input, each, second)
            unreceipted = self.payments[first:] if has_join(self.design.old) else []

    def _send(self, topic: str, payment: Payment, second: int) -> None:
        times = {name: payment.at_s + shift_s for name, shift_s in SHIFTS_S.items()}
        self.kafka.append(
            topic,
            payment.account.encode(),
            json.dumps(payment._asdict() | times).encode(),
            timestamp_ms=second * 1000 + 300,
            headers=[("second", b"%d" % second)],
        )

    def observe(self, *, settled: int, deployed: int, due: int) -> Observation:
        handled = [json.loads(each.value) for each in self.kafka.records("handled")]
        results = {}
        for part in self.design.old:
            records = self.kafka.records(f"{part.name}-results")
            results[part.name] = found = [json.loads(each.value) for each in records]
            for record, result in zip(records, found, strict=True):
                if part.state in WINDOWS:
                    key, _, start_ms = record.key.decode().partition("@")
                    result.update(key=key, start=int(start_ms or 0) / 1000)
        rows = {name: [row["id"] for row in each.rows] for name, each in self._databases.items()}
        return Observation(self.payments, handled, results, rows, settled, deployed, due)
