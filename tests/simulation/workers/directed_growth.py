"""Scripted scenarios in which another tool raises the input from 3 to 5 partitions under load.

Even seeds use the classic group protocol, and odd seeds KIP-848.
"""

from __future__ import annotations

import asyncio
import json
from collections import Counter
from collections.abc import Callable
from functools import partial
from typing import Any

import onceflow
from onceflow.decisions.commit.crash_points import CrashPoint
from onceflow.decisions.commit.offset_metadata_codec import PartitionReleaseState, parse_marker
from onceflow.environment import env
from onceflow.errors import Unreachable
from onceflow.operate.rescale.planning import InputProducerRunState, RescaleRequest
from onceflow.simulation.simulation import Simulation
from onceflow.simulation.sinks import SimulatedDatabase
from simulation.rescale_command import run_rescale
from simulation.workers.model import APP_ID
from simulation.workers.oracle import compare

BEFORE, AFTER = 3, 5
KEYS = [f"account-{number}" for number in range(12)]
RESCALE = f"'onceflow rescale MODULE:APP in={AFTER} --execute --settled in'"
WINDOW_S = 2
PATIENCE_S = 60


class Growth:
    """Runs a program on rounds of payments. Its result for a payment is the key and the round."""

    def __init__(self, simulation: Simulation, program: Callable[..., None], **settings) -> None:
        self.simulation, self.kafka = simulation, simulation.kafka
        self.program, self.settings = program, settings
        self.databases: dict[str, SimulatedDatabase] = {}
        self.sent: list[tuple[str, int]] = []
        for topic in ("in", "other", "hop", "out"):
            self.kafka.create_topic(topic, BEFORE)
        self.workers = [simulation.add_worker(self.make_app) for _ in range(2)]
        self.start()

    def make_app(self) -> Any:
        protocol = ("classic", "consumer")[self.simulation.scheduler.seed % 2]
        app = onceflow.App(
            APP_ID,
            topic_partitions=BEFORE,
            session_timeout_ms=6000,
            **{"group_protocol": protocol, **self.settings},
        )
        self.program(app, app.topic("in", key_type=str, partitions=BEFORE), self)

        @app.agent(app.topic("other", key_type=str), name="other")
        async def share_the_tasks(stream):
            async for key, value in stream.items():
                if "rates" in app.tables:
                    app.tables["rates"][key] = value

        return app

    def create_sinks(self) -> list[Any]:
        for each in {"outbox", "two_phase"} - self.databases.keys():
            self.databases[each] = SimulatedDatabase(self.simulation.scheduler, each)
        return [database.sink(each) for each, database in sorted(self.databases.items())]

    def start(self) -> None:
        for worker in self.workers:
            worker.start()
            worker.restart_s = None
        self.simulation.sleep(8)

    def stop(self) -> None:
        for worker in self.workers:
            worker.shut_down()
        self.wait(self.have_exited)

    def have_exited(self) -> bool:
        return not any(each.process for each in self.workers)

    def send(self, rounds: int = 1, partition: int | None = None, pause_s: float = 0.4) -> None:
        for _ in range(rounds):
            number = len(self.sent) // len(KEYS) + 1
            for key in KEYS:
                self.sent.append((key, number))
                value = json.dumps({"key": key, "round": number}).encode()
                self.kafka.append("in", key.encode(), value, partition=partition)
            self.simulation.sleep(pause_s)

    def grow(self, count: int = AFTER) -> None:
        self.kafka.add_partitions("in", count)

    def wait(self, condition: Callable[[], object]) -> None:
        if not self.simulation.wait_until(condition, PATIENCE_S):
            self.simulation.report_problem("stalled", f"{condition.__qualname__} never became true")

    def read_results(self) -> list[tuple]:
        return [tuple(json.loads(each.value)) for each in self.kafka.records("out")]

    def expect(self, subject: str, found: list, expected: list) -> None:
        for problem in compare(subject, found, expected):
            self.simulation.report_problem(*problem)

    def expect_results(self, expected: list[tuple]) -> None:
        self.wait(lambda: len(self.read_results()) >= len(expected))
        self.simulation.sleep(0.5)  # for duplicates
        self.expect("results", self.read_results(), expected)
        for name, database in self.databases.items():
            self.wait(lambda database=database: len(database.rows) >= len(expected))
            self.expect(name, [(row["key"], row["round"]) for row in database.rows], expected)

    def expect_exits(self, advice: str, code: int = 4) -> None:
        self.wait(self.have_exited)
        exits = [each for worker in self.workers for each in worker.exits[-1:]]
        found = [(each.code, advice in str(each.error) or str(each.error)) for each in exits]
        self.expect("exits", found, [(code, True)] * len(self.workers))


# -- programs that continue --


def _add_copier(app, source, **options) -> None:
    @app.agent(source, name="pay", **options)
    async def pay(stream):
        async for payment in stream:
            await asyncio.sleep(0.01)
            await app.send("out", value=[payment["key"], payment["round"]])
            yield payment


def sinks(app, source, growth) -> None:
    _add_copier(app, source, sink=growth.create_sinks())


def key_order(app, source, growth) -> None:
    _add_copier(app, source, concurrency=4, in_order="key", sink=growth.create_sinks())


def global_table(app, source, _) -> None:
    rates = app.GlobalTable("rates")

    @app.agent(source)
    async def pay(stream):
        async for payment in stream:
            await app.send("out", value=[payment["key"], payment["round"] * rates["rate"]])


def stream_group_by(app, source, _) -> None:
    counts = app.Table("counts", default=int)

    @app.agent(source, name="pay")
    async def pay(stream):
        async for payment in stream.group_by("key", name="key"):
            counts[payment["key"]] += 1
            await app.send("out", value=[payment["key"], counts[payment["key"]]])


def sorted_group_by(app, source, _) -> None:
    counts = app.Table("counts", default=int)

    @app.agent(app.group_by(source, "key", name="key"), name="pay", order="time")
    async def pay(stream):
        async for payment in stream:
            counts[payment["key"]] += 1
            if counts[payment["key"]] == payment["round"]:
                await app.send("out", value=[payment["key"], payment["round"]])


# -- programs that stop --


def _add_counter(app, source, counts=None, **options) -> None:
    counts = app.Table("counts", default=int) if counts is None else counts

    @app.agent(source, name="pay", **options)
    async def pay(stream):
        async for payment in stream:
            counts[payment["key"]] += 1
            await app.send("out", value=[payment["key"], counts[payment["key"]]])
            yield payment


def table(app, source, growth) -> None:
    _add_counter(app, source, sink=growth.create_sinks())


def undeclared_table(app, source, _) -> None:
    _add_counter(app, source, uses=[])


def written_global_table(app, source, _) -> None:
    _add_counter(app, source, app.GlobalTable("counts", default=int))


def table_in_key_order(app, source, _) -> None:
    _add_counter(app, source, concurrency=4, in_order="key")


def table_behind_hop(app, source, _) -> None:
    counts = app.Table("counts", default=int, per_partition=True)
    _add_counter(app, hop := app.topic("hop"), counts)

    @app.agent(source)
    async def forward(stream):
        async for event in stream.events():
            await hop.send(value=event.value, partition=event.message.partition)


def table_before_group_by(app, source, _) -> None:
    counts = app.Table("counts", default=int)

    def count(payment) -> str:
        counts[payment["key"]] += 1
        return str(counts[payment["key"]])

    @app.agent(source)
    async def pay(stream):
        async for number, payment in stream.group_by(count, name="count").items():
            await app.send("out", value=[payment["key"], int(number)])


def followed_table(app, source, _) -> None:
    app.Table("latest").follow(source)
    _add_copier(app, source)


def deduplication(app, source, _) -> None:
    _add_copier(app, app.deduplicate(source, key=str, within=600, name="payments"))


def windows(app, source, _) -> None:
    async def close(key, count) -> None:
        await app.send("out", value=[key[0], int(key[1][0]), count])

    counts = app.Table("counts", default=int, on_window_close=close).tumbling(WINDOW_S, grace=0)

    @app.agent(source)
    async def pay(stream):
        async for payment in stream:
            counts[payment["key"]] += 1


# -- scenarios --


def continues(program: Callable[..., None], simulation: Simulation) -> None:
    """The input grows under running workers, and again while they are stopped."""
    growth = Growth(simulation, program, consumer_auto_offset_reset="latest")
    growth.kafka.append("other", b"rate", b"1")
    simulation.sleep(2)
    growth.send(2)
    growth.grow()
    growth.send(4)
    growth.expect_results(growth.sent)
    growth.stop()
    growth.grow(AFTER + 2)
    for _ in range(2):  # The second start knows of the growths only from their metadata records.
        growth.send()
        growth.workers[0].lose_disk()
        growth.start()
        growth.expect_results(growth.sent)
        growth.stop()


def _start_with_state(simulation: Simulation, program: Callable[..., None]) -> Growth:
    growth = Growth(simulation, program)
    growth.send(2)
    growth.expect_results(growth.sent)
    simulation.is_expected_exit = lambda ended: ended.code == 4
    return growth


def stops(program: Callable[..., None], simulation: Simulation) -> None:
    """Workers commit nothing after the growth, stop cleanly, and do not start again."""
    growth = _start_with_state(simulation, program)
    before = [*growth.sent]
    growth.grow()
    growth.send(2)
    growth.expect_exits(RESCALE)
    growth.expect("members", [growth.kafka.has_members(APP_ID)], [False])
    growth.workers[0].lose_disk()
    growth.start()
    growth.expect_exits(RESCALE)
    growth.expect_results(before)
    held = [
        (partition.number, parse_marker(at.metadata).released is PartitionReleaseState.HELD)
        for partition, at in growth.kafka.committed(APP_ID).items()
        if partition.topic == "in"
    ]
    growth.expect("claims", held, [(number, False) for number in range(BEFORE)])


def growth_during_metadata_outage(simulation: Simulation) -> None:
    """Workers that cannot confirm the count neither commit nor exit."""
    growth = _start_with_state(simulation, undeclared_table)
    before = [*growth.sent]

    async def time_out(_names) -> None:
        await asyncio.sleep(20)
        raise Unreachable("describe topics: no response")

    admins = [each.runtime.clients.admin for each in growth.workers]
    for admin in admins:
        admin.fetch_current_topics = time_out
    growth.grow()
    growth.send()
    simulation.sleep(70)
    growth.expect("exits", [each for worker in growth.workers for each in worker.exits], [])
    for admin in admins:
        del admin.fetch_current_topics
    growth.expect_exits(RESCALE)
    growth.expect_results(before)
    growth.program = stream_group_by  # A repartition to the old count finds the state again.
    growth.start()
    growth.expect_results(growth.sent)


def _rescale(
    growth: Growth, topic: str, count: int, producers=InputProducerRunState.STOPPED
) -> None:
    request = RescaleRequest(
        topic, count, 0, producers, {"counts": "same"} if growth.program is table else {}
    )
    run_rescale(growth.simulation, growth.make_app, request, growth.databases["two_phase"])


def growth_needs_one_rescale(simulation: Simulation) -> None:
    """Workers that stop in the middle of their work leave nothing for a second run."""
    growth = _start_with_state(simulation, table)
    growth.send(pause_s=simulation.scheduler.get_random("growth").uniform(0.002, 0.1))
    growth.grow()
    growth.send(2)
    growth.expect_exits(RESCALE)
    _rescale(growth, "in", AFTER)
    growth.start()
    growth.expect_results(growth.sent)


def growth_beyond_a_rescale(simulation: Simulation) -> None:
    """The input outgrows a rescale that is settling."""
    growth = _start_with_state(simulation, table)
    growth.stop()
    _rescale(growth, "in", 2 * BEFORE, InputProducerRunState.RUNNING)
    growth.start()
    growth.grow(count := 2 * BEFORE + 1)
    growth.send(2)
    growth.expect_exits(advice := f"in={count} --execute")
    growth.start()
    growth.expect_exits(advice)
    _rescale(growth, "in", count)
    growth.start()
    growth.expect_results(growth.sent)


def growth_between_rescales(simulation: Simulation) -> None:
    """An input outgrows its rescale. The next one makes its internal topics larger than it."""
    growth = Growth(simulation, key_order)
    for count in (2 * BEFORE, 4 * BEFORE):
        growth.wait(lambda: not growth.kafka.lag(APP_ID, [f"{APP_ID}-pay-pending-repartition"]))
        growth.stop()
        _rescale(growth, "other", count)
        growth.start()
        growth.grow(growth.kafka.topics()["in"] + 1)
        growth.send()
        growth.expect_results(growth.sent)
    growth.expect("input records", [len(growth.kafka.records("in"))], [len(growth.sent)])


def growth_adopted_but_not_claimed(simulation: Simulation) -> None:
    """Workers are killed before a claim has stored the growth, so their successors must find it."""
    growth = Growth(simulation, stream_group_by, consumer_auto_offset_reset="latest")

    def hang_before_claim(point: str) -> None:
        if point == CrashPoint.BEFORE_CLAIM:
            simulation.sleep(PATIENCE_S)

    growth.stop()
    growth.grow()
    growth.send()
    for worker in growth.workers:
        worker.lose_disk()
    simulation.environment.on_reach.append(hang_before_claim)
    growth.start()
    simulation.environment.on_reach.remove(hang_before_claim)
    for worker in growth.workers:
        worker.kill()
    growth.start()
    growth.expect_results(growth.sent)


def growth_with_faults(simulation: Simulation) -> None:
    """Workers are killed or paused, or the broker restarts, while they adopt two growths."""
    random, network = simulation.scheduler.get_random("growth"), simulation.kafka.network
    program = random.choice([sinks, key_order, stream_group_by, sorted_group_by])
    growth = Growth(simulation, program, consumer_auto_offset_reset="latest")
    for count in (AFTER, AFTER + 1):
        growth.send(pause_s=random.uniform(0.002, 0.2))
        growth.grow(count)
        growth.send(pause_s=random.uniform(0.002, 2))
        worker = random.choice(growth.workers)
        begin, end = random.choice(
            [
                (worker.kill, worker.start),
                (worker.lose_disk, worker.start),
                (worker.pause, worker.resume),
                (network.stop_broker, network.start_broker),
            ]
        )
        begin()
        growth.send(pause_s=random.uniform(0.002, 8))
        end()
    growth.expect_results(growth.sent)


def growth_before_first_access(simulation: Simulation) -> None:
    """A read that the graph does not show stops the workers, unless the user accepts it."""

    def look_up_later(app, source, _) -> None:
        rates = app.Table("rates")

        @app.agent(source, uses=[])
        async def pay(stream):
            async for payment in stream:
                rate = rates.get(payment["key"], 1) if payment["round"] > 3 else 1
                await app.send("out", value=[payment["key"], payment["round"] * rate])

    growth = _start_with_state(simulation, look_up_later)
    growth.grow()
    growth.send()
    growth.expect_results(before := [*growth.sent])
    growth.send()
    growth.expect_exits(f"app.group_by(..., partitions={BEFORE})")
    growth.expect_results(before)
    growth.settings["accept_added_partitions"] = "in"
    growth.start()
    growth.expect_results(growth.sent)


def growth_outlasts_local_files(simulation: Simulation) -> None:
    """Neither an empty data directory nor the removal of topics.json accepts new partitions."""
    growth = _start_with_state(simulation, table)
    growth.grow()
    growth.expect_exits(RESCALE)
    growth.workers[0].lose_disk()
    next(growth.workers[1].directory.rglob("topics.json")).unlink()
    growth.start()
    growth.expect_exits(RESCALE)


def _grow_within_a_window(growth: Growth) -> list[tuple]:
    """Put the last records of a window in a new partition; return the results of all windows."""
    growth.send(5)
    growth.simulation.sleep(WINDOW_S - env.time() % WINDOW_S + 0.1)
    growth.send(2)
    growth.grow()
    growth.send(partition=AFTER - 1)
    counts = Counter(
        (each.key.decode(), each.timestamp_ms // 1000 // WINDOW_S * WINDOW_S)
        for each in growth.kafka.records("in")
    )
    return [(*window, count) for window, count in counts.items()]


def growth_stops_idle_windows(simulation: Simulation) -> None:
    """No window closes because the old partitions are idle."""
    simulation.is_expected_exit = lambda ended: ended.code == 4
    growth = Growth(simulation, windows, idle_after_ms=1000)
    expected = _grow_within_a_window(growth)
    growth.expect_exits(RESCALE)
    growth.expect("windows", [each for each in growth.read_results() if each not in expected], [])


def growth_keeps_grouped_windows(simulation: Simulation) -> None:
    """Windows behind a repartition wait for the new partitions."""

    def program(app, source, growth) -> None:
        windows(app, app.group_by(source, "key", name="key"), growth)

    growth = Growth(simulation, program, idle_after_ms=1000)
    growth.expect_results(_grow_within_a_window(growth))


GROWTH_SCENARIOS = {
    **{
        f"growth_keeps_{each.__name__}": partial(continues, each)
        for each in (sinks, key_order, global_table, stream_group_by, sorted_group_by)
    },
    **{
        f"growth_stops_{each.__name__}": partial(stops, each)
        for each in (
            *(table, undeclared_table, written_global_table, table_in_key_order),
            *(table_behind_hop, table_before_group_by, followed_table, deduplication),
        )
    },
    **{
        each.__name__: each
        for each in (
            *(growth_during_metadata_outage, growth_before_first_access),
            *(growth_needs_one_rescale, growth_beyond_a_rescale, growth_between_rescales),
            growth_adopted_but_not_claimed,
            growth_outlasts_local_files,
            *(growth_with_faults, growth_stops_idle_windows, growth_keeps_grouped_windows),
        )
    },
}
