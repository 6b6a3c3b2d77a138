"""A simulated application, and an operator who runs the real command line against it."""

from __future__ import annotations

import asyncio
import json
import shlex
import sys
from collections import Counter
from functools import partial
from types import SimpleNamespace

import faust

import onceflow
from harness.commands.command_line import find_advised_command, run_command
from onceflow.errors import Unreachable
from onceflow.ids import Partition
from onceflow.kafka.committed_offsets import commit_as_non_member
from onceflow.kafka.configuration import ClientConfig
from simulation.metadata_writes import MetadataWriteLog

CONFIG = ClientConfig("simulated.invalid:9092")
CARDS = [f"card{n}" for n in range(12)]
CHANGELOG = "shop-balance-changelog"
PAYMENTS = [Partition("payments", n) for n in range(2)]

SCENARIOS = {}
"""The function of each scenario, and a phrase from each message whose advice it follows."""


def follows(*phrases):
    """Register a scenario, which fails unless each phrase is in an error with exit code 4."""

    def register(function):
        SCENARIOS[function.__name__] = function, phrases
        return function

    return register


def topic(app, name):
    return app.topic(name, key_type=str, value_serializer="json")


def balances(app, *, table="balance", inputs=("payments",), accepts=lambda _: True, **options):
    """Add each payment to its card's balance, and report the balance."""
    balance, totals = app.Table(table, default=int), topic(app, "totals")

    async def book(stream):
        async for event in stream.events():
            if accepts(event):
                balance[event.key] += event.value
                await totals.send(key=event.key, value=balance[event.key])

    for name in inputs:
        app.agent(topic(app, name), name=name, **options)(book)


def get_record_key(_value):
    return faust.current_event().key


def fail(_event):
    raise ValueError("a bug")


def interrupt():
    raise Unreachable("the command was interrupted")


class Shop:
    """An application whose workers stay down when they exit.

    Attributes:
        expected: The oracle: the sum of each card's payments.
        errors: All messages that came with exit code 4.
        metadata_writes: What commands have written to offset backup topics.
        worker: The machine on which commands run, which is the one that was started last.
    """

    def __init__(self, simulation, patch):
        self.simulation, self.kafka, self.sleep = simulation, simulation.kafka, simulation.sleep
        self.expected, self.errors, self.output = Counter(), [], ""
        self._patch, self._programs, self._versions, self._cents = patch, {}, {}, 1
        self.metadata_writes = MetadataWriteLog(simulation.scheduler, patch)
        simulation.is_expected_exit = lambda ended: ended.code == 4
        for name, count in (("payments", 2), ("deposits", 2), ("totals", 1)):
            self.kafka.create_topic(name, count, {"retention.ms": "-1"})
        self.deploy(balances)
        self.worker = self.add_machine()

    def deploy(self, declare, version=1, **settings):
        self._programs[version] = declare, settings

    def make_app(self, version, **more):
        declare, settings = self._programs[version]
        settings = {"broker": f"onceflow://{CONFIG.bootstrap_servers}", **settings, **more}
        app = onceflow.App("shop", version=version, **{"topic_partitions": 2, **settings})
        declare(app)
        return app

    def add_machine(self, version=1):
        worker = self.simulation.add_worker(partial(self.make_app, version))
        self._versions[worker] = version
        return worker

    def wait(self, condition, timeout_s=60):
        assert self.simulation.wait_until(condition, timeout_s), self.worker.exits[-1:]

    def start(self, worker=None):
        self.worker = worker or self.worker
        self.worker.start()
        self.worker.restart_s = None
        self.sleep(6)
        return self.worker

    def stop(self, worker=None):
        """Stop a worker, and wait until its session has expired."""
        worker = worker or self.worker
        worker.shut_down()
        self.wait(lambda: worker.process is None)
        self.sleep(12)

    def work(self):
        """Run a worker for a round of payments, and check the balances."""
        self.start()
        self.expect_exact()
        self.stop()

    def pay(self, name="payments", **options):
        """Send each card an amount that no other rounds add up to, and return the amounts."""
        self._cents *= 10
        for card in CARDS:
            self.kafka.append(name, card.encode(), b"%d" % self._cents, **options)
        self.expected += (paid := Counter(dict.fromkeys(CARDS, self._cents)))
        self.sleep(2)
        return paid

    def read(self, name):
        return [
            (each.key.decode(), json.loads(each.value or "null"))
            for each in self.kafka.records(name)
        ]

    def expect_exact(self):
        """Send a round of payments; the application must report each right balance once."""
        before = len(self.read("totals"))
        self.pay()
        self.wait(lambda: len(self.read("totals")) >= before + len(CARDS))
        found = sorted(self.read("totals")[before:])
        assert found == sorted(self.expected.items()), (found, self.expected)

    def read_exit(self, wait_s=12):
        """Return the error of an exit with code 4, by default once the session has expired."""
        self.wait(lambda: self.worker.process is None)
        ended = self.worker.exits[-1]
        assert ended.code == 4, ended
        self.sleep(wait_s)
        self.errors.append(str(ended.error))
        return self.errors[-1]

    def fail_to_start(self, worker=None):
        self.start(worker)
        return self.read_exit()

    def try_to_run(self, line, on=None):
        """Run a command on a machine, and return its exit code and its messages."""
        worker = on or self.worker

        def main():
            app = self.make_app(self._versions[worker], datadir=worker.directory)
            sys.modules["MODULE"] = SimpleNamespace(APP=app)
            self.metadata_writes.watch(line)
            return run_command(*shlex.split(line))

        found, self.output, messages = self.simulation.run_command(lambda: asyncio.to_thread(main))
        return found, messages

    def run(self, line, code=0, on=None):
        """Run a command on a machine, and return its messages. Its result is in ``output``."""
        found, messages = self.try_to_run(line, on)
        assert found == code, (line, found, messages)
        self.metadata_writes.check()
        if code == 4:
            self.errors.append(messages)
        self.sleep(1)
        return messages

    def follow(self, error, part, *more, code=0, on=None, **placeholders):
        """Run the command of an error that contains ``part``, as the message spells it."""
        line = " ".join([*find_advised_command(error, part), *more])
        for name, value in placeholders.items():
            assert name in line, line
            line = line.replace(name, str(value))
        return self.run(line, code, on)

    def before(self, owner, name, action):
        """Run ``action`` once, when a command is about to call this function."""
        real = getattr(owner, name)

        def act_and_call(*arguments, **options):
            setattr(owner, name, real)
            action()
            return real(*arguments, **options)

        self._patch.setattr(owner, name, act_and_call)

    def find_ends(self, name="payments"):
        return {Partition(name, r.partition): r.offset + 1 for r in self.kafka.records(name)}

    def commit_offsets(self, offsets, metadata=""):
        """Set the group's offsets as another program does, such as kafka-consumer-groups.sh."""
        commit_as_non_member(CONFIG, "shop", {p: (at, metadata) for p, at in offsets.items()})

    def recreate(self, name, **config):
        self.kafka.delete_topic(name)
        self.kafka.create_topic(name, 2, config)
