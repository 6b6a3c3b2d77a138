"""Runs the real Kafka sink against a second simulated cluster, with faults on both sides.

The oracle knows nothing of the sink's protocol. It sees only what a ``read_committed`` consumer of
the target would see.
"""

from __future__ import annotations

import json
from collections import defaultdict
from collections.abc import Callable, Iterator
from functools import partial
from typing import NamedTuple

import onceflow
from onceflow.errors import Unreachable
from onceflow.ids import Partition
from onceflow.simulation.faults import Fault, FaultKind, inject_faults
from onceflow.simulation.kafka import Fate, StoredRecord
from onceflow.simulation.scheduler import SimulatedProcess
from onceflow.simulation.simulation import Simulation
from onceflow.simulation.worker import SimulatedWorker
from onceflow.sinks import Kafka, KafkaRecord
from simulation.workers.time_bound import BACKOFF_S_MAX, MARGIN_S, failover_terms

TARGET = "127.0.0.1:2"
MISSING_PARTITION = 99
SESSION_S = 2.0
FAILOVER_S = MARGIN_S + sum(failover_terms({}, SESSION_S).values())
DELIVERY_S = FAILOVER_S + BACKOFF_S_MAX
FENCED_S = 7
"""Less than the timeouts of a sink's call and of a transaction in the target."""
STEP_WAIT_S = 3.0
"""How long a fault waits for the step at which it is aimed."""
WRITE_STEPS = (
    *("before_outbox_apply", "during_outbox_apply", "after_outbox_apply"),
    *("AddPartitionsToTxn", "Produce", "EndTxn"),
)
"""The crash points of a delivery, and its requests to the target."""
TAKEOVER_STEPS = ("InitProducerId", "ListOffsets", "Fetch", "before_outbox_apply")
SOURCE_FAULTS = (
    *(FaultKind.STOP, FaultKind.LOST_DISK, FaultKind.ABORTABLE_ERROR),
    *(FaultKind.NETWORK_PARTITION, FaultKind.BROKER_OUTAGE),
)
FAULTS: dict[str, Callable[[Run], None]] = {}


class Expected(NamedTuple):
    """A record of the target, and the offset of the input record that causes it."""

    input_offset: int
    key: bytes
    value: object
    timestamp_ms: int


def make_app(partitions: int, topics: list[str]):
    app = onceflow.App("shop", topic_partitions=partitions)
    receipts = app.topic("receipts", value_serializer="json")
    totals = app.Table("totals", default=int, per_partition=True)
    sinks = [Kafka(f"kafka://{TARGET}", topic=each, name=each) for each in topics]

    @app.agent(app.topic("payments", value_serializer="json"), sink=sinks)
    async def export(stream):
        async for parts, rejected in stream:
            records = [KafkaRecord(rejected, partition=MISSING_PARTITION)] if rejected else []
            for place, key, cents, at_s in parts:
                totals[key] += cents
                value = {"total": totals[key]} if cents else None
                headers = {"place": place.encode()}
                records.append(
                    KafkaRecord(value, key=key.encode(), headers=headers, timestamp=at_s)
                )
            await receipts.send(value=len(records))
            yield records if len(records) > 1 else records[0]

    return app


def get_place(record: StoredRecord) -> tuple[int, int]:
    """Return the input partition of a target record, and its position among that one's results."""
    number, position = dict(record.headers)["place"].split()
    return int(number), int(position)


class Run:
    def __init__(self, simulation: Simulation, only: str) -> None:
        self.simulation, self.scheduler = simulation, simulation.scheduler
        self.source, self.target = simulation.kafka, simulation.add_cluster(TARGET)
        rng = self.rng = self.scheduler.get_random("kafka sink")
        self.partitions = rng.choice((1, 2, 3, 4))
        self.topics = ["ledger", "audit"][: rng.choice((1, 1, 1, 2))]
        self.faults = [only] if only else rng.choices([*FAULTS], k=rng.choice((1, 2, 3)))
        self.expected: dict[int, list[Expected]] = defaultdict(list)
        self.totals: dict[str, int] = defaultdict(int)
        self.has_rejections, self.rejected = not only and rng.random() < 0.3, 0
        self.on_step: list[Callable[[SimulatedProcess, str], None]] = []
        self.source.create_topic("payments", self.partitions)
        self.source.create_topic("receipts", 1)
        for topic in self.topics:
            self.target.create_topic(topic, rng.choice((1, 3)))
        for _ in range(rng.choice((2, 2, 3))):
            simulation.add_worker(partial(make_app, self.partitions, self.topics))
        simulation.is_expected_exit = lambda e: e.was_starting and isinstance(e.error, Unreachable)
        if self.faults != ["kill_in_transaction"]:  # A quick failover would hide a slow restart.
            self.source.network.session_s_max = SESSION_S
        self.target.on_commit.append(lambda _: self.check_target())
        self.target.network.on_request.append(self.announce_step)
        simulation.environment.on_reach.append(
            lambda point: self.announce_step(self.scheduler.current, point)
        )
        self.is_slow = rng.random() < 0.3
        if self.is_slow:  # another region
            self.target.network.latency_s = (0.02, 0.04, 0.08)
        if rng.random() < 0.3:
            self.target.set_marker_delays(topics_s=0.3, offsets_s=0.3)

    def announce_step(self, process: SimulatedProcess, step: str) -> None:
        for listener in [*self.on_step]:
            listener(process, step)

    def pay(self) -> None:
        """Write a record to most input partitions. An amount of 0 results in a tombstone."""
        rng = self.rng
        for number in rng.choices(range(self.partitions), k=self.partitions):
            expected, parts = self.expected[number], []
            for position in range(len(expected), len(expected) + rng.choice((1, 1, 3))):
                key, at_s = f"{number}-{rng.randrange(3)}", int(self.scheduler.wall_s) - position
                parts.append((f"{number} {position}", key, rng.randrange(5), at_s))
            is_rejected = self.has_rejections and rng.random() < 0.15
            self.rejected += is_rejected
            value = json.dumps([parts, is_rejected and self.rejected]).encode()
            _, offset = self.source.append("payments", None, value, partition=number)
            for _, key, cents, at_s in parts:
                self.totals[key] += cents
                total = {"total": self.totals[key]} if cents else None
                expected.append(Expected(offset, key.encode(), total, at_s * 1000))

    def pay_for(self, duration_s: float, until: Callable[[], object] = bool) -> None:
        """Let time pass while input arrives."""
        for _ in range(6):
            self.pay()
            if self.simulation.wait_until(until, duration_s / 6):
                return

    def strike(self, steps: tuple[str, ...], action: Callable[[SimulatedWorker], object]):
        """Apply ``action`` to the next worker that reaches a drawn step, and return that worker."""
        wanted, struck = self.rng.choice(steps), []

        def on_step(process: SimulatedProcess, step: str) -> None:
            found = [each for each in self.simulation.workers if each.process is process]
            if step == wanted and found and not struck:
                struck.extend(found)
                self.note(f"at {step}")
                if step.islower():
                    action(*found)
                else:  # A request is sent from within the client, which must finish its step.
                    self.scheduler.call_later(0, action, *found)

        self.on_step.append(on_step)
        self.pay_for(STEP_WAIT_S, lambda: struck)
        self.on_step.remove(on_step)
        if not struck:
            struck.append(self.rng.choice(self.simulation.workers))
            action(*struck)
        return struck[0]

    def note(self, event: str) -> None:
        self.scheduler.trace("fault", event)
        self.scheduler.count_path(f"kafka_sink.{event}")

    def find_violations(self, topic: str) -> Iterator[tuple[str, object]]:
        committed, seen, last, partitions = self.source.committed("shop"), set(), {}, {}
        for record in sorted(self.target.records(topic), key=lambda each: each.offset):
            number, position = place = get_place(record)
            input_offset, *content = self.expected[number][position]
            value = None if record.value is None else json.loads(record.value)
            if place in seen:
                yield "duplicate record", record
            if position < last.get((number, record.partition), 0):
                yield "wrong order", record
            if [record.key, value, record.timestamp_ms] != content:
                yield "wrong record", (record, content)
            if partitions.setdefault(record.key, record.partition) != record.partition:
                yield "key in two partitions", record
            if input_offset >= committed[Partition("payments", number)].offset:
                yield "result of uncommitted input", record
            seen.add(place)
            last[number, record.partition] = position
        for number, position in sorted(seen):
            if position and (number, position - 1) not in seen:
                yield "skipped record", (number, position - 1)

    def check_target(self) -> None:
        for topic in self.topics:
            if violation := next(self.find_violations(topic), None):
                self.simulation.report_problem(violation[0], f"{topic}: {violation[1]}")

    def wait_for(self, what: str, condition: Callable[[], object], bound_s: float) -> None:
        simulation = self.simulation
        if not simulation.wait_until(lambda: simulation.problems or condition(), bound_s):
            simulation.report_problem("no progress", f"{what} is incomplete after {bound_s:.0f} s")

    def wait_for_receipts(self) -> None:
        records = self.source.records
        self.wait_for(
            "other output", lambda: len(records("receipts")) == len(records("payments")), FAILOVER_S
        )

    def wait_for_delivery(self, bound_s: float = DELIVERY_S) -> None:
        count = sum(map(len, self.expected.values()))

        def is_visible() -> bool:
            has_all = all(len(self.target.records(each)) >= count for each in self.topics)
            return has_all and not self.target.has_open_transactions()

        self.wait_for("the target", is_visible, bound_s)

    def has_all_dead_letters(self) -> bool:
        """The manual allows a second dead letter for a rejected record."""
        letters = self.source.records("shop-dead-letter")
        found = {(dict(each.headers)["onceflow-topic"], each.value) for each in letters}
        return len(found) == self.rejected * len(self.topics)

    def run(self) -> None:
        for worker in self.simulation.workers:
            worker.start()
        for name in self.faults:
            if self.rng.random() < 0.7:
                self.pay()
                self.wait_for_delivery()
            if self.simulation.problems:
                return
            self.note(name)
            FAULTS[name](self)
            if self.rng.random() < 0.3:
                self.target.clean_logs()
        self.pay_for(1)
        self.wait_for_delivery()
        self.wait_for_receipts()
        self.wait_for("the dead-letter queue", self.has_all_dead_letters, DELIVERY_S)
        self.simulation.sleep(2)
        self.check_target()


def fault(function):
    FAULTS[function.__name__] = function
    return function


@fault
def kill(run: Run) -> None:
    def kill_worker(worker: SimulatedWorker) -> None:
        worker.restart_s = run.rng.choice((0.02, 0.2, 2 * SESSION_S))
        worker.kill()

    run.strike(WRITE_STEPS, kill_worker)
    if run.rng.random() < 0.3:
        run.strike(TAKEOVER_STEPS, kill_worker)
    run.pay_for(1)


def resume_as_zombie(run: Run, worker: SimulatedWorker) -> None:
    """Resume a paused worker, which reaches the target before it learns of any rebalance."""
    if process := worker.process:
        run.source.network.isolate(process)
        worker.resume()
        run.pay_for(run.rng.choice((0.01, 1, 3)))
        run.source.network.heal(process)


@fault
def pause(run: Run) -> None:
    worker = run.strike(WRITE_STEPS, SimulatedWorker.pause)
    run.pay_for(run.rng.choice((1, 5, 7, 12)))
    resume_as_zombie(run, worker)


@fault
def late_stale_owner(run: Run) -> None:
    """An owner has read the progress, but its request arrives after a successor has delivered."""
    network, request = run.target.network, run.rng.choice(("InitProducerId", "AddPartitionsToTxn"))
    if request == "InitProducerId":  # The restarted worker will fence its predecessor.
        run.strike(("during_outbox_apply",), SimulatedWorker.kill).start()
        run.strike(("Fetch",), bool)
    processes = [each.process for each in run.simulation.workers if each.process]
    for process in processes:
        network.disturb_all(process, request, Fate.REQUEST_LOST)
    worker = run.strike((request,), SimulatedWorker.pause)
    for process in processes:
        network.disturb_all(process, request, None)
    run.pay_for(run.rng.choice((5, 7, 12)))
    resume_as_zombie(run, worker)


@fault
def kill_in_transaction(run: Run) -> None:
    """The successor must fence a killed worker, and not wait for its transaction to expire."""
    run.pay()
    run.wait_for_delivery()
    is_quick = len(run.faults) == 1 and not run.is_slow
    run.strike(("during_outbox_apply",), SimulatedWorker.kill)
    run.wait_for_delivery(FENCED_S if is_quick else DELIVERY_S)


@fault
def pause_in_takeover(run: Run) -> None:
    run.strike(WRITE_STEPS, SimulatedWorker.kill)
    worker = run.strike(TAKEOVER_STEPS, SimulatedWorker.pause)
    run.pay_for(run.rng.choice((5, 7)))
    resume_as_zombie(run, worker)


@fault
def kill_behind_open_transaction(run: Run) -> None:
    """A paused worker's transaction hides the later commits of a worker that is then replaced."""
    paused = run.strike(("during_outbox_apply",), SimulatedWorker.pause)
    run.strike(("after_outbox_apply",), SimulatedWorker.kill)
    run.pay_for(run.rng.choice((1, 5)))
    paused.resume()


@fault
def unknown_commit(run: Run) -> None:
    network, fate = run.target.network, run.rng.choice((Fate.REQUEST_LOST, Fate.RESPONSE_LOST))
    process = run.strike(
        ("before_outbox_apply",), lambda worker: network.disturb_all(worker.process, "EndTxn", fate)
    ).process
    run.pay_for(run.rng.choice((1, 10, 20)))
    network.disturb_all(process, "EndTxn", None)


@fault
def late_request(run: Run) -> None:
    """The original of a repeated request arrives during a later transaction."""
    request = run.rng.choice(("EndTxn", "EndTxn", "Produce", "AddPartitionsToTxn"))
    for _ in range(3):
        for worker in run.simulation.workers:
            run.target.network.disturb_next(worker.process, request, Fate.REQUEST_LATE)
        run.pay_for(0.6)


@fault
def aborted_transaction(run: Run) -> None:
    run.strike(WRITE_STEPS, lambda worker: run.target.fail_transactions(worker.process))


@fault
def lossy_network(run: Run) -> None:
    run.target.network.loss = 0.2
    run.pay_for(3)
    run.target.network.loss = 0.0


@fault
def outage(run: Run) -> None:
    """The target is down. Output to the application's own cluster must continue."""
    run.pay()
    run.wait_for_delivery()  # The first start needs the target.
    worker = run.strike(WRITE_STEPS, lambda _: run.target.network.stop_broker())
    if run.rng.random() < 0.3:
        worker.kill()
    run.pay_for(run.rng.choice((0.5, 0.5, 10, 10, 35, 120)))
    run.wait_for_receipts()
    run.target.network.start_broker()


@fault
def source_fault(run: Run) -> None:
    drawn = Fault(run.rng.choice(SOURCE_FAULTS), 0.0, 0, run.rng.choice((0.2, 4)), "before_commit")
    injection = run.simulation.spawn(partial(inject_faults, run.simulation, [drawn]), "faults")
    run.pay_for(drawn.duration_s + 1)
    injection.join()


def kafka_sink(simulation: Simulation, only: str = "") -> None:
    """Run a seed with the faults that it draws, or with the one that ``only`` names."""
    run = Run(simulation, only)
    design = f"{len(simulation.workers)} workers, {run.partitions} partitions, {run.faults}"
    simulation.scheduler.trace("design", design)
    run.run()
    simulation.problems[:] = [
        each._replace(detail=f"{each.detail}; with {design}") for each in simulation.problems[:1]
    ]


KAFKA_SINK_SCENARIOS = {
    "kafka_sink": kafka_sink,
    **{f"kafka_sink.{name}": partial(kafka_sink, only=name) for name in FAULTS},
}
