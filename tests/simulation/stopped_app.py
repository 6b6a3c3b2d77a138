"""Runs each command that needs a stopped application on one that is not, for `test_stopped_app`."""

from __future__ import annotations

import asyncio
from contextlib import nullcontext
from functools import partial
from types import SimpleNamespace

import pytest

from onceflow.cli import sink_transaction_actions
from onceflow.cli.reset import CoordinatorCliOptions
from onceflow.ids import BranchId
from onceflow.kafka.committed_offsets import get_non_member_metadata
from onceflow.kafka.producer import TransactionalProducer
from onceflow.operate.rescale.executor import RescaleExecutor
from onceflow.operate.stopped_app import conditions, lockout
from onceflow.simulation.runner import temporary_run_directory
from onceflow.simulation.simulation import Simulation
from onceflow.simulation.sinks import SimulatedDatabase
from simulation.advice.imports import JAVA, export
from simulation.advice.refusals import CORRECT, REPAIR, RESET
from simulation.advice.rescales import STOPPED
from simulation.advice.restores import save
from simulation.advice.shop import CHANGELOG, CONFIG, Shop, interrupt, topic
from simulation.advice.topics import with_outbox
from simulation.advice.upgrades import CUTOVER, FINISH

TIMEOUT_MS = 900_000
"""Longer than any command waits for a transaction."""

SUPERSEDING = ("reset", "savepoint restore")
"""The commands that complete an interrupted reset, because they replace all state."""


def declare(app, outbox, ledger):
    with_outbox(app, outbox)
    if ledger is None:
        return

    @app.agent(topic(app, "payments"), name="post", sink=[ledger.sink("two_phase", "ledger")])
    async def post(stream):
        async for cents in stream:
            yield {"cents": cents}


class EmptyTransactionLog:
    """Stands in for the coordinator, so that commands find prepared transactions in the sinks."""

    async def fetch_alarms(self):
        return [], 0

    async def transactions(self, _scope, _category):
        return []


class Operator:
    """Puts an application that has stopped cleanly into a condition, and runs commands on it."""

    def __init__(self, simulation, patch, command, *, has_two_phase_sink):
        shop = self.shop = Shop(simulation, patch)
        self.outbox, self.ledger = (SimulatedDatabase(simulation.scheduler) for _ in range(2))
        log = nullcontext(EmptyTransactionLog())
        patch.setattr(sink_transaction_actions, "CoordinatorClient", lambda _: log)
        patch.setattr(CoordinatorCliOptions, "run_request", lambda _, __, f: asyncio.run(f(None)))
        ledger = self.ledger if has_two_phase_sink else None
        program = partial(declare, outbox=self.outbox, ledger=ledger)
        shop.deploy(program)
        self.machine, self.command = shop.start(), command
        shop.pay()
        if command == "upgrade finish":
            shop.deploy(program, 2, upgrade_from="shop")
            shop.start(shop.add_machine(2))
            shop.run(CUTOVER)
            shop.stop()
        shop.stop(self.machine)
        self.lines = {
            "reset": RESET,
            "savepoint restore": "" if command == "upgrade finish" else save(shop),
            "state import": f"{export(shop, {'card0': 7})} {JAVA} --existing merge --to kept",
            "rescale": STOPPED,
            "state set": CORRECT,
            "state repair": REPAIR,
            "outbox resume": "outbox resume MODULE:APP --all --to latest --execute",
            "handback": "handback MODULE:APP",
            "upgrade finish": FINISH,
        }

    def start_worker(self):
        self.machine.start()
        self.shop.sleep(6)

    def _begin_transaction(self):
        producer = TransactionalProducer(CONFIG, "killed", TIMEOUT_MS)
        producer.init(10)
        producer.begin()
        return producer

    def leave_changelog_open(self):
        producer = self._begin_transaction()
        producer.produce(CHANGELOG, b"7", b'"card0"')
        producer.flush(10)

    def leave_offsets_open(self):
        rows = [(p, at.offset, at.metadata) for p, at in self.shop.kafka.committed("shop").items()]
        self._begin_transaction().send_offsets(rows, get_non_member_metadata(CONFIG, "shop"))

    def leave_sink_in_doubt(self):
        """Kill a worker between its commits in Kafka and in the sink."""
        shop = self.shop
        if self.command == "upgrade finish":  # An inactive version prepares nothing.
            next(iter(self.ledger._tables.values())).prepared[BranchId("killed", 1)] = []
            return
        self.start_worker()
        self.machine.restart_s = None

        def take_sink_down(_transaction):
            self.ledger.is_available &= not self.ledger.prepared

        shop.kafka.on_commit.append(take_sink_down)
        shop.pay()
        self.machine.kill()
        shop.kafka.on_commit.remove(take_sink_down)
        self.ledger.is_available = True
        shop.sleep(45)
        assert self.ledger.prepared

    def interrupt_rescale(self):
        self.shop.before(RescaleExecutor, "_move_rows_to_new_partitions", interrupt)
        self.shop.run(STOPPED, 3)

    def interrupt_reset(self):
        self.shop.before(lockout, "_iter_final_records", interrupt)
        self.shop.run(f"{RESET} --keep-tables --to kept", 3, on=self.machine)

    def interrupt_another_command(self):
        (self.interrupt_rescale if self.command in SUPERSEDING else self.interrupt_reset)()

    def observe(self):
        """Return everything that a command could write."""
        kafka = self.shop.kafka
        # A running worker renews its backups and reports, and compacts its stores.
        is_running = self.machine.process is not None
        return SimpleNamespace(
            topics=kafka.topics(),
            records={
                name: len(kafka.records(name))
                for name in kafka.topics()
                if not (is_running and name.endswith("-positions"))
            },
            offsets={
                p: (at.offset, at.metadata.startswith("unfinished") if is_running else at.metadata)
                for p, at in kafka.committed("shop").items()
            },
            stores=sorted(self.machine.directory.glob("*/onceflow/*")),
            rows=(len(self.outbox.rows), len(self.ledger.rows), len(self.ledger.prepared)),
            progress=[dict(each.progress) for each in self.outbox._tables.values()],
        )


CONDITIONS = {
    "worker": Operator.start_worker,
    "changelog": Operator.leave_changelog_open,
    "offsets": Operator.leave_offsets_open,
    "in doubt": Operator.leave_sink_in_doubt,
    "unfinished": Operator.interrupt_another_command,
}


def play(case):
    """Run commands one after the other. Return each exit code, output, and whether it wrote.

    ``case`` has the condition, the commands, and the name of a check to disable, if any.
    """
    condition, commands, mutated = case

    def run():
        has_sink = condition == "in doubt"
        operator = Operator(simulation, patch, commands[0], has_two_phase_sink=has_sink)
        shop, results = operator.shop, {}
        CONDITIONS[condition](operator)
        if mutated:
            patch.setattr(conditions.StoppedApp, mutated, lambda *_: iter(()))
        for command in commands:
            before = operator.observe()
            code, messages = shop.try_to_run(operator.lines[command])
            results[command] = code, messages, operator.observe() != before
        return results

    with temporary_run_directory() as directory, pytest.MonkeyPatch.context() as patch:
        simulation = Simulation(0, directory)
        return simulation.run(run)
