"""Scripted scenarios of standby replicas, deferred restores and the deletion of stores.

Besides exact results, they expect that takeovers restore next to nothing, because that is the work
which pauses processing.
"""

from __future__ import annotations

import asyncio
import json
from collections import Counter
from collections.abc import Callable
from functools import partial

import onceflow
from onceflow.engine.runtime.runtime import get_runtime
from onceflow.engine.tasks.store_cleanup import find_stored_tasks
from onceflow.ids import Partition
from onceflow.simulation.simulation import Simulation
from simulation.workers.capacities import override_capacities

PARTITIONS, ENTRIES, CHANGELOG = 6, 200, "shop-state-changelog"

_CAPACITIES = (
    ("engine.tasks.standby_stores.WARM_LAG_MAX", 20),
    ("engine.stores.changelog_follower.RESTORE_POLL_RECORDS", 50),
)
_DEFERRING = [("engine.tasks.task_manager.DEFERRED_LAG_MIN", ENTRIES // 2)]


class Shop:
    """A group of named workers with one table. The last letter of a name is its failure domain.

    Attributes:
        stalled: The workers to whose replicas and deferred tasks Kafka delivers nothing.
        restored: How many changelog records takeovers have restored since `open` returned.
    """

    def __init__(self, simulation: Simulation) -> None:
        self.simulation, self.kafka = simulation, simulation.kafka
        self.settings = {"table_standby_replicas": 1, "on_stop": "leave"}
        self.workers, self.stalled, self.events = {}, set(), Counter()
        self.expected = self.restored = 0
        simulation.on_log.append(self._count)

    def _count(self, record) -> None:
        self.events[event := getattr(record.msg, "event", "")] += 1
        self.restored += record.msg.keys["records"] if event == "task_restored" else 0

    def _make_app(self, name: str) -> onceflow.App:
        settings = self.settings | {"worker_id": name, "failure_domain": name[-1]}
        app = onceflow.App("shop", topic_partitions=PARTITIONS, **settings)
        results, state = app.topic("results"), app.Table("state", default=int, per_partition=True)

        @app.agent(app.topic("commands"))
        async def obey(stream):
            async for event in stream.events():
                keys = [f"{event.message.partition}-{n}" for n in range(ENTRIES)]
                if event.value == "fill":
                    state.update(dict.fromkeys(keys, 1))
                elif event.value == "delete":
                    del state[keys[0]]
                elif event.value == "count":
                    state[keys[1]] += 1
                else:
                    await results.send(value=sum(state[key] for key in keys))

        self._slow_down(get_runtime(app).tasks.restorer, name)
        return app

    def _slow_down(self, restorer, name: str) -> None:
        """Make following take seconds, as it does with large state."""
        follow = restorer.follow

        async def poll_slowly(follower, poll):
            await asyncio.sleep(0.5)
            if name not in self.stalled:
                return await poll()
            follower._readers[0].close()  # Its consumer would go on fetching.
            return []

        def follow_slowly(admitted, **options: bool):
            follower = follow(admitted, **options)
            if admitted[0].store.is_standby:
                follower.poll = partial(poll_slowly, follower, follower.poll)
            return follower

        restorer.follow = follow_slowly

    def open(self, *names: str, changelog: dict[str, str] | None = None) -> None:
        for topic in ("commands", "results"):
            self.kafka.create_topic(topic, PARTITIONS)
        config = {"cleanup.policy": "compact", **(changelog or {})}
        self.kafka.create_topic(CHANGELOG, PARTITIONS, config)
        self.send("fill", ENTRIES)
        self.start(*names)
        self.work(21)
        self.restored = 0

    def send(self, command: str, change: int = 0) -> None:
        self.expected += change
        for number in range(PARTITIONS):
            self.kafka.append("commands", None, json.dumps(command).encode(), partition=number)

    def work(self, seconds: int) -> None:
        for _ in range(seconds // 3):
            self.send("count", 1)
            self.simulation.sleep(3)

    def start(self, *names: str) -> None:
        for name in names:
            self.workers[name] = self.simulation.add_worker(partial(self._make_app, name))
            self.workers[name].start()
        for worker in map(self.workers.get, names):
            while not (worker.exits or (worker.runtime and worker.runtime.membership.is_member)):
                self.work(3)

    def lose(self, *names: str) -> None:
        for name in names:
            self.workers[name].restart_s = None
            self.workers[name].lose_disk()

    def list_stores(self, name: str) -> list[int]:
        tasks = find_stored_tasks(self.workers[name].runtime.stores.directory)
        return sorted(each.number for each in tasks)

    def ask_for_sums(self, partitions: int = PARTITIONS) -> list[int]:
        before = len(self.kafka.records("results"))
        self.send("sum")
        wanted = before + partitions
        self.simulation.wait_until(lambda: len(self.kafka.records("results")) >= wanted, 40)
        return [json.loads(each.value) for each in self.kafka.records("results")]

    def expect(self, kind: str, found: object, wanted: object) -> None:
        if found != wanted:
            self.simulation.report_problem(kind, f"{found} instead of {wanted}")

    def finish(self, *, is_warm: bool = True) -> None:
        self.expect("wrong state", self.ask_for_sums(), [self.expected] * PARTITIONS)
        if is_warm and self.restored >= ENTRIES // 2:
            self.simulation.report_problem("cold takeover", f"{self.restored} records restored")


def machine_lost(shop: Shop) -> None:
    shop.open("0a", "0b", "1a", "1b")
    shop.lose("0a", "1a")
    shop.finish()


def workers_added(shop: Shop) -> None:
    """Both new names sort first, so the existing workers get other tasks too."""
    shop.open("x", "y", "z")
    shop.start("a", "b")
    shop.finish()


def workers_replaced(shop: Shop) -> None:
    shop.open("a", "b")
    for old, new in ("ax", "by"):
        shop.start(new)
        shop.workers[old].shut_down()
    shop.work(3)
    shop.finish()


def known_name_with_empty_disk(shop: Shop) -> None:
    shop.open("a", "b")
    shop.workers["a"].lose_disk()
    shop.work(30)
    shop.finish()


def replica_misses_tombstones(shop: Shop) -> None:
    shop.open("a", "b", changelog={"delete.retention.ms": "40000"})
    shop.stalled.add("b")
    shop.work(3)
    shop.send("delete", -1)
    for _ in range(3):
        shop.work(21)
        shop.kafka.clean_logs()
    shop.stalled.clear()
    shop.work(9)
    shop.lose("a")
    shop.finish(is_warm=False)


def _truncate_changelog(shop: Shop) -> None:
    shop.simulation.is_expected_exit = lambda ended: ended.code == 4
    for number in range(PARTITIONS):
        shop.kafka.delete_records(Partition(CHANGELOG, number), ENTRIES // 2)


def replica_of_truncated_changelog(shop: Shop) -> None:
    shop.open("a", changelog={"cleanup.policy": "compact,delete"})
    _truncate_changelog(shop)
    shop.start("b")
    shop.work(6)
    shop.expect("wrong state", set(shop.ask_for_sums(3)) - {shop.expected}, set())
    shop.expect("loss not reported", {each.code for each in shop.workers["b"].exits}, {4})


def warm_up_times_out(shop: Shop) -> None:
    shop.settings["warm_up_timeout_s"] = 5
    shop.open("a")
    shop.stalled.add("b")
    shop.start("b")
    shop.finish(is_warm=False)
    shop.expect("timeout not reported", shop.events["warm_up_timed_out"], 1)


def restore_pauses_only_its_tasks(shop: Shop) -> None:
    del shop.settings["table_standby_replicas"]
    with override_capacities(_DEFERRING):
        shop.open("a")
        shop.start("b")
        shop.work(6)
        shop.restored = 0
        shop.stalled.add("b")
        shop.lose("a")
        shop.simulation.wait_until(lambda: shop.events["task_deferred"], 60)
        shop.expect("other tasks paused", shop.ask_for_sums(3), [shop.expected] * 3)
        shop.stalled.clear()
        shop.expect("wrong state", shop.ask_for_sums(9), [shop.expected] * 12)
        shop.expect("cold takeover", shop.restored < ENTRIES // 2, True)


def unneeded_stores_deleted(shop: Shop) -> None:
    shop.settings = {"state_cleanup_delay_s": 10}
    shop.open("a")
    shop.start("b")
    shop.expect("store deleted early", shop.list_stores("a"), [*range(PARTITIONS)])
    shop.work(15)
    shop.expect("wrong stores kept", shop.list_stores("a"), [0, 1, 2])
    shop.lose("b")
    shop.finish(is_warm=False)


def stores_of_truncated_changelog_kept(shop: Shop) -> None:
    shop.settings = {"state_cleanup_delay_s": 10}
    shop.open("a", changelog={"cleanup.policy": "compact,delete"})
    shop.start("b")
    shop.work(3)
    _truncate_changelog(shop)
    shop.work(15)
    shop.expect("needed copy deleted", shop.list_stores("a"), [*range(PARTITIONS)])


def _run(scenario: Callable[[Shop], None], simulation: Simulation) -> None:
    with override_capacities(_CAPACITIES):
        scenario(Shop(simulation))


STANDBY_SCENARIOS = {
    each.__name__: partial(_run, each)
    for each in (
        *(machine_lost, workers_added, workers_replaced, known_name_with_empty_disk),
        *(replica_misses_tombstones, replica_of_truncated_changelog, warm_up_times_out),
        *(restore_pauses_only_its_tasks, unneeded_stores_deleted),
        stores_of_truncated_changelog_kept,
    )
}
