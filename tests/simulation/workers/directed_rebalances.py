"""Scripted scenarios of stores that stay open through a rebalance, and of restarts without one.

They count the RocksDB databases that are opened, so they do not rely on what workers log.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Callable
from functools import partial

from onceflow.errors import Unanswered
from onceflow.operate.rescale.planning import InputProducerRunState, RescaleRequest
from onceflow.operate.reset.execute import collect_app_state, execute_reset
from onceflow.operate.reset.planning import ResetRequest, plan_reset
from onceflow.simulation.kafka import Fate
from onceflow.simulation.simulation import Simulation
from onceflow.simulation.store_damage import StoreDamage
from onceflow.simulation.worker import SimulatedWorker
from onceflow.state.data_files import is_file_locked
from onceflow.state.store_directory import MARKER_NAME
from simulation.rescale_command import run_rescale
from simulation.savepoint_command import run_savepoint_command
from simulation.workers.capacities import override_capacities
from simulation.workers.directed_growth import AFTER, Growth, table
from simulation.workers.directed_standbys import CHANGELOG, ENTRIES, PARTITIONS, Shop

SESSION_S = 6
ALL = [*range(PARTITIONS)]


def _make_patient(worker: SimulatedWorker) -> None:
    """Have a worker keep its stores for any time, because results must not rely on the limit."""
    context = worker.runtime.context
    context.settings = context.settings.model_copy(update={"session_timeout_ms": 10**6})


class Fleet(Shop):
    """A `Shop` without replicas.

    Attributes:
        opened: How many stores each worker has opened since `open` returned.
    """

    def __init__(self, simulation: Simulation) -> None:
        super().__init__(simulation)
        self.settings = {"on_stop": "leave", "session_timeout_ms": SESSION_S * 1000}
        self.opened = Counter()
        simulation.environment.on_database_opened.append(self._count_store)

    def _count_store(self, _: object) -> None:
        current = self.simulation.scheduler.current
        self.opened.update(name for name, each in self.workers.items() if each.process is current)

    def open(self, *names: str, changelog: dict[str, str] | None = None) -> None:
        for topic in ("commands", "results"):
            self.kafka.create_topic(topic, PARTITIONS)
        config = {"cleanup.policy": "compact", **(changelog or {})}
        self.kafka.create_topic(CHANGELOG, PARTITIONS, config)
        self.start(*names)
        self.work(6)
        self.opened.clear()
        self.events.clear()

    def launch(self, name: str, beside: str | None = None) -> None:
        """Start a worker without waiting for it, optionally in the directory of another."""
        worker = self.workers[name] = self.simulation.add_worker(partial(self._make_app, name))
        worker.directory = self.workers[beside or name].directory
        worker.start()

    def list_locked(self, name: str) -> list[int]:
        markers = self.workers[name].directory.rglob(MARKER_NAME)
        return sorted(int(each.parent.name[-1]) for each in markers if is_file_locked(each))

    def strand(self, *, is_patient: bool = True) -> None:
        """Start ``b``, so that ``a`` gives up its partitions, and keep ``a`` from rejoining."""
        worker = self.workers["a"]
        if is_patient:
            _make_patient(worker)
        self.kafka.network.disturb_all(worker.process, "JoinGroup", Fate.REQUEST_LOST)
        self.launch("b")
        self.simulation.wait_until(lambda: not worker.runtime.tasks.open, 20)
        self.simulation.sleep(0.5)
        self.expect("store closed", self.list_locked("a"), ALL)

    def rejoin(self) -> None:
        self.kafka.network.disturb_all(self.workers["a"].process, "JoinGroup", None)

    def let_b_work(self) -> None:
        """Have ``b`` change all partitions, and stop it."""
        self.work(3)
        is_done = self.simulation.wait_until(lambda: not self.kafka.lag("shop", ["commands"]), 40)
        self.expect("stalled", is_done, True)
        self.stop("b")

    def stop(self, name: str) -> None:
        self.workers[name].shut_down()
        self.simulation.wait_until(lambda: self.workers[name].process is None, 40)

    def check(self, **opened: int) -> None:
        """Check the state, and how many stores the named workers have opened."""
        self.finish(is_warm=False)
        self.expect("wrong stores opened", {each: self.opened[each] for each in opened}, opened)


def only_moved_stores_close(fleet: Fleet) -> None:
    fleet.open("a")
    fleet.start("b")
    fleet.work(3)
    fleet.expect("wrong stores open", fleet.list_locked("a"), [0, 1, 2])
    fleet.stop("b")
    fleet.check(a=3, b=3)


def takeover_of_kept_stores_is_cancelled(fleet: Fleet) -> None:
    """The next rebalance begins while the takeover waits for Kafka."""
    fleet.open("a")
    disturb = partial(fleet.kafka.network.disturb_all, fleet.workers["a"].process, "ListOffsets")
    disturb(Fate.REQUEST_LOST)
    fleet.start("b")
    fleet.start("c")
    disturb(None)
    fleet.check(a=0)
    fleet.expect("wrong stores open", fleet.list_locked("a"), [0, 1])


def moved_stores_become_replicas(fleet: Fleet) -> None:
    fleet.settings["table_standby_replicas"] = 1
    fleet.open("a")
    fleet.start("b")
    fleet.work(6)
    fleet.expect("replica missing", fleet.list_locked("a"), ALL)
    fleet.check(a=3)


def other_owner_between_revocation_and_assignment(fleet: Fleet) -> None:
    """Neither an agent nor a query sees the outdated store."""

    async def look_up(app) -> int | None:
        try:
            return (await app.tables["state"].lookup("0-1", wait=1)).value
        except Unanswered:
            return None

    fleet.open("a")
    query = partial(fleet.workers["a"].call, look_up, 30)
    fleet.expect("wrong answer", query(), fleet.expected)
    fleet.strand()
    fleet.let_b_work()
    fleet.expect("stale answer", query(), None)
    fleet.rejoin()
    fleet.check(a=0)
    fleet.expect("wrong answer", query(), fleet.expected)


def kept_store_misses_tombstones(fleet: Fleet) -> None:
    fleet.open("a", changelog={"delete.retention.ms": "20000"})
    fleet.expected = 0
    fleet.send("fill", ENTRIES)
    fleet.work(3)
    fleet.strand()
    fleet.send("delete", -1)
    for _ in range(4):
        fleet.work(12)
        fleet.kafka.clean_logs()
    fleet.let_b_work()
    fleet.rejoin()
    fleet.check(a=0)


def kept_store_is_deferred(fleet: Fleet) -> None:
    """One store has fallen so far behind that it catches up in the background."""
    with override_capacities([("engine.tasks.task_manager.DEFERRED_LAG_MIN", ENTRIES // 2)]):
        fleet.open("a")
        fleet.strand()
        fleet.kafka.append("commands", None, b'"fill"', partition=0)
        fleet.let_b_work()
        fleet.rejoin()
        sums = sorted(fleet.ask_for_sums())
        fleet.expect("wrong state", sums, [fleet.expected] * (PARTITIONS - 1) + [ENTRIES + 1])
        fleet.expect("not deferred", fleet.events["task_deferred"], 1)
        fleet.expect("wrong stores opened", fleet.opened["a"], 1)


def reset_while_stores_are_kept(fleet: Fleet) -> None:
    """The input is counted again, so a count that survives in a store would be too high."""

    async def reset() -> None:
        app, request = fleet._make_app("c"), ResetRequest()
        app.conf.datadir = fleet.simulation.directory / "elsewhere"
        plan = plan_reset("shop", request, await collect_app_state(app, request, []))
        await asyncio.to_thread(execute_reset, app, plan, str)

    fleet.open("a")
    fleet.strand()
    fleet.let_b_work()
    fleet.simulation.run_command(reset)
    fleet.rejoin()
    fleet.check(a=0)


def savepoint_restored_while_stores_are_kept(fleet: Fleet) -> None:
    simulation, location = fleet.simulation, fleet.simulation.directory / "savepoint"
    run = partial(run_savepoint_command, simulation, partial(fleet._make_app, "c"), tuple)
    fleet.open("a")
    fleet.expect("create failed", run("create", location)[0], 0)
    fleet.work(6)
    fleet.strand()
    fleet.let_b_work()
    fleet.expect("restore failed", run("restore", location, "--execute")[0], 0)
    fleet.rejoin()
    fleet.check(a=0)


def rescale_while_stores_are_kept(fleet: Fleet) -> None:
    """The worker knows only the earlier partition count, so it must exit."""
    simulation = fleet.simulation
    simulation.is_expected_exit = lambda ended: ended.code == 4
    growth = Growth(simulation, table, group_protocol="classic")
    growth.send(2)
    stranded, other = growth.workers
    _make_patient(stranded)
    disturb = partial(fleet.kafka.network.disturb_all, stranded.process, "JoinGroup")
    disturb(Fate.REQUEST_LOST)
    other.shut_down()
    simulation.sleep(2 * SESSION_S)
    fleet.expect("store closed", any(stranded.runtime.tasks.suspended.stores.values()), True)
    request = RescaleRequest("in", AFTER, 0, InputProducerRunState.STOPPED, {"counts": "same"})
    run_rescale(simulation, growth.make_app, request, growth.databases["two_phase"])
    disturb(None)
    growth.send(2)
    growth.wait(growth.have_exited)
    growth.start()
    growth.expect_results(growth.sent)


def assignment_never_comes(fleet: Fleet) -> None:
    fleet.open("a")
    fleet.strand(is_patient=False)
    fleet.work(SESSION_S)
    fleet.expect("store left locked", fleet.list_locked("a"), [])
    fleet.rejoin()
    fleet.check()


def stop_while_stores_are_kept(fleet: Fleet) -> None:
    fleet.open("a")
    fleet.strand()
    fleet.stop("a")
    fleet.expect("task not closed", fleet.events["task_closed"], PARTITIONS + 1)  # and the leader's
    fleet.workers["a"].start()
    fleet.check()


def lost_partitions_unlock_their_stores(fleet: Fleet) -> None:
    fleet.open("a", "b")
    disturb = partial(fleet.kafka.network.disturb_all, fleet.workers["a"].process)
    disturb("Heartbeat", Fate.REQUEST_LOST)
    disturb("JoinGroup", Fate.REQUEST_LOST)
    fleet.work(SESSION_S + 3)
    fleet.expect("store left locked", fleet.list_locked("a"), [])
    disturb("Heartbeat", None)
    fleet.rejoin()
    fleet.check()


def only_the_damaged_store_is_reopened(fleet: Fleet) -> None:
    fleet.open("a")
    StoreDamage(fleet.simulation, fleet.workers["a"]).arm()
    fleet.check(a=1)


def stores_close_for_a_second_worker(fleet: Fleet) -> None:
    """The stores close in time even if the second worker in the directory does not wait."""
    with override_capacities([("engine.tasks.suspended_tasks.LOCK_WAIT_S_MAX", -1)]):
        fleet.open("a")
        fleet.strand()
        fleet.launch("c", beside="a")
        fleet.work(12)
        fleet.rejoin()
        fleet.work(6)
        fleet.check()


def takeover_waits_for_a_kept_store(fleet: Fleet) -> None:
    """The first worker is slow to notice the second one in its directory."""
    fleet.open("a")
    fleet.strand()
    fleet.workers["a"].pause()
    fleet.launch("c", beside="a")
    fleet.work(12)
    fleet.workers["a"].resume()
    fleet.check(c=3)


def _open_stateful_set(fleet: Fleet) -> None:
    fleet.settings = {"on_stop": "stay", "session_timeout_ms": 15_000, "table_standby_replicas": 1}
    fleet.open("a", "b", "c")


def rolling_restart_without_rebalance(fleet: Fleet) -> None:
    """Each worker opens the stores of its two tasks, and of its replicas, once."""
    _open_stateful_set(fleet)
    for name in "cba":
        fleet.stop(name)
        fleet.work(6)
        fleet.workers[name].start()
        fleet.work(6)
    fleet.check(a=2 + 1, b=2 + 4, c=2 + 1)
    fleet.expect("needless rebalance", fleet.events["partitions_assigned"], 3)


def slow_restart_and_scale_down(fleet: Fleet) -> None:
    """The others take over after the session timeout, whether or not the worker returns."""
    _open_stateful_set(fleet)
    fleet.stop("c")
    fleet.work(21)
    fleet.expect("no failover", fleet.kafka.lag("shop", ["commands"]), 0)
    fleet.workers["c"].start()
    fleet.work(12)
    fleet.expect("not rejoined", len(fleet.workers["c"].runtime.tasks.open), 2)
    fleet.stop("c")
    fleet.check()


def _run(scenario: Callable[[Fleet], None], simulation: Simulation) -> None:
    scenario(Fleet(simulation))


REBALANCE_SCENARIOS = {
    each.__name__: partial(_run, each)
    for each in (
        *(only_moved_stores_close, takeover_of_kept_stores_is_cancelled),
        *(moved_stores_become_replicas, other_owner_between_revocation_and_assignment),
        *(kept_store_misses_tombstones, kept_store_is_deferred, reset_while_stores_are_kept),
        *(assignment_never_comes, stop_while_stores_are_kept, lost_partitions_unlock_their_stores),
        *(only_the_damaged_store_is_reopened, stores_close_for_a_second_worker),
        *(takeover_waits_for_a_kept_store, rolling_restart_without_rebalance),
        *(savepoint_restored_while_stores_are_kept, rescale_while_stores_are_kept),
        slow_restart_and_scale_down,
    )
}
