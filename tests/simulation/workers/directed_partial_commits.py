"""Scripted scenarios for commits that omit unchanged offsets (INV-EPOCH-5)."""

from __future__ import annotations

import json
from collections import Counter
from typing import Any

import onceflow
from onceflow.decisions.commit.crash_points import CrashPoint
from onceflow.engine.clients.offset_backup import IDLE_CHECK_S
from onceflow.ids import Partition
from onceflow.kafka.committed_offsets import OffsetReadConsistency
from onceflow.limits import COMMIT_S_MAX
from onceflow.simulation.kafka import CommittedTransaction, Fate
from onceflow.simulation.simulation import Simulation
from onceflow.simulation.worker import SimulatedWorker
from simulation.workers.directed import EXPIRY_S, SESSION_S, Script
from simulation.workers.model import APP_ID
from simulation.workers.oracle import compare

A, B = Partition("a", 0), Partition("b", 0)


class _Counting(Script):
    """A program without a sink that counts the records of each task, from two topics."""

    def __init__(self, simulation: Simulation, partitions: int = 1) -> None:
        super().__init__(simulation, partitions, has_sink=False)
        self.kafka, self.counts = simulation.kafka, Counter[int]()
        self.written_s: dict[Partition, float] = {}
        self.kafka.create_topic("b", partitions)
        self.kafka.on_commit.append(self._add_commit)
        self.worker = self.start_worker()
        self.append()
        self.narrow_commits()

    def _make_app(self) -> Any:
        app = onceflow.App(
            APP_ID, topic_partitions=self._partitions, session_timeout_ms=SESSION_S * 1000
        )
        out, counts = (
            app.topic("out", value_serializer="json"),
            app.Table("counts", default=int, per_partition=True),
        )

        @app.agent(app.topic("a", "b", value_serializer="json"))
        async def count(stream):
            async for number in stream:
                counts[str(number)] += 1
                await out.send(value=[number, counts[str(number)]])

        return app

    def _add_commit(self, transaction: CommittedTransaction) -> None:
        self.written_s |= dict.fromkeys(transaction.offsets, self.simulation.scheduler.now)

    def send(self, partition: Partition) -> None:
        self.counts[number := partition.number] += 1
        self.kafka.append(partition.topic, None, b"%d" % number, partition=number)

    def commit(self, partition: Partition) -> None:
        self.send(partition)
        self.wait(self.has_read_all)

    def narrow_commits(self) -> None:
        """Commit records of `B` until the commits omit `A`."""
        for _ in range(5):
            self.commit(B)
        self.simulation.sleep(0.3)
        self.expect("A is omitted", self.written_s[A] < self.written_s[B], self.written_s)

    def expect(self, claim: str, holds: object, found: object) -> None:
        if not holds:
            self.simulation.report_problem(f"not true: {claim}", str(found))

    def append(self, sign: int = 1) -> None:
        del sign
        for number in range(self._partitions):
            self.send(Partition("a", number))

    def has_read_all(self) -> bool:
        return not self.kafka.lag(APP_ID, ["a", "b"])

    def finish(self) -> None:
        self.append()
        self.commit(B)
        sent = [tuple(json.loads(each.value)) for each in self.kafka.records("out")]
        due = [(number, n + 1) for number, count in self.counts.items() for n in range(count)]
        for problem in compare("send and count", sent, due):
            self.simulation.report_problem(*problem)


def strong_read_during_partial_commit(simulation: Simulation) -> None:
    """Kafka has committed a change, which neither the store nor the marker of `A` shows."""

    async def look_up(app: Any) -> int:
        return (await app.tables["counts"].lookup("0", read="strong", wait=10)).value

    script = _Counting(simulation)
    script.once(CrashPoint.AFTER_COMMIT, lambda _: simulation.sleep(3))
    script.commit(B)
    found = script.worker.call(look_up, 20)
    script.expect("a strong read is current", found == script.counts[0], found)
    script.finish()


def partial_commits_out_of_order(simulation: Simulation) -> None:
    """The group coordinator shows a commit before its predecessor."""
    script = _Counting(simulation)
    clients = script.worker.runtime.clients
    for partition, delay_s in ((A, 5), (B, 0.01)):
        script.kafka.set_marker_delays(topics_s=0.01, offsets_s=delay_s)
        script.commit(partition)
    simulation.sleep(0.2)
    read = script.worker.call(
        lambda _: clients.read_offsets([A, B], OffsetReadConsistency.LATEST), 5
    )
    total = sum(at.offset for at in read.values())
    script.expect("a read shows whole commits", total == script.counts[0], read)
    script.finish()


def unknown_partial_commits(simulation: Simulation) -> None:
    """One partial commit loses all its responses, and another all its requests."""
    script = _Counting(simulation)
    for fate in (Fate.RESPONSE_LOST, Fate.REQUEST_LOST):
        for _ in range(160):
            script.network.disturb_next(script.worker.process, "EndTxn", fate)
        script.send(B)
        simulation.sleep(COMMIT_S_MAX + 1)
        script.narrow_commits()
    script.finish()


def partial_and_full_commits_in_one_group(simulation: Simulation) -> None:
    """A worker that recommits all offsets takes over during a partial commit."""
    script = _Counting(simulation, 2)

    def stall(zombie: SimulatedWorker) -> None:
        script.network.isolate(zombie.process)
        successor = script.start_worker()
        script.kafka.on_commit.append(
            lambda _: (
                successor.runtime and successor.runtime.offset_backup.request_offset_recommit()
            )
        )
        simulation.sleep(EXPIRY_S)
        script.append()
        script.network.heal(zombie.process)

    script.once(CrashPoint.BEFORE_COMMIT, stall)
    script.commit(B)
    simulation.sleep(EXPIRY_S)
    script.finish()
    simulation.workers[-1].kill()
    script.finish()


def omitted_offsets_expire_first(simulation: Simulation) -> None:
    """Omitted offsets are renewed beside a busy one. After a kill, only they expire."""
    script = _Counting(simulation, 2)
    for _ in range(int(3.5 * IDLE_CHECK_S / 3)):
        simulation.sleep(3)
        script.commit(B)
        age_s = script.written_s[B] - min(script.written_s.values())
        script.expect("offsets are renewed", age_s <= IDLE_CHECK_S + 2, age_s)
    script.worker.runtime.offset_backup.request_offset_recommit()
    simulation.sleep(3)
    script.expect("a recommit is full", len({*script.written_s.values()}) == 1, script.written_s)
    script.narrow_commits()
    script.worker.kill()
    script.kafka._broker.offsets[APP_ID].delete_topic_offsets("a")
    script.finish()


PARTIAL_COMMIT_SCENARIOS = {
    each.__name__: each
    for each in (
        strong_read_during_partial_commit,
        partial_commits_out_of_order,
        unknown_partial_commits,
        partial_and_full_commits_in_one_group,
        omitted_offsets_expire_first,
    )
}
