"""Scripted scenarios of outbox batches, and of the deliveries that a bounded run must finish."""

from __future__ import annotations

import asyncio

from confluent_kafka import Producer

import onceflow
from onceflow.decisions.commit.crash_points import CrashPoint
from onceflow.engine.runtime.runtime import get_runtime
from onceflow.environment import env
from onceflow.simulation.simulation import Simulation
from onceflow.sinks import BatchPolicy
from simulation.workers.capacities import override_capacities
from simulation.workers.directed import Script
from simulation.workers.lake import SimulatedLake

_MERGED = "engine.delivery.outbox_merging.MERGED_BYTES_MAX"


class Loader:
    """One worker that copies numbers to a lake."""

    def __init__(self, simulation: Simulation, policy: BatchPolicy) -> None:
        self.simulation, self.count = simulation, 0
        self.failing: set[int] = set()
        self.lake = SimulatedLake(simulation.scheduler, policy, mishap_share=0)
        simulation.kafka.create_topic("a", 2)
        self.worker = simulation.add_worker(self._make_app)
        self.worker.start()

    def _make_app(self) -> onceflow.App:
        app = onceflow.App("loader", session_timeout_ms=6000)

        @app.agent(app.topic("a", value_serializer="json"), sink=[self.lake.sink()])
        async def copy(stream):
            async for number in stream:
                yield {"number": number}
                if number in self.failing:
                    raise ValueError(number)

        return app

    def process(self, count: int) -> None:
        kafka = self.simulation.kafka
        for number in range(self.count, self.count + count):
            kafka.append("a", None, b"%d" % number, partition=number % 2)
        self.count += count
        assert self.simulation.wait_until(lambda: not kafka.lag("loader", ["a"]), 20)

    def expect_all_rows(self, within_s: float) -> None:
        self.simulation.wait_until(lambda: len(self.lake.rows) >= self.count, within_s)
        if (found := sorted(each["number"] for each in self.lake.rows)) != [*range(self.count)]:
            self.simulation.report_problem("lake: wrong rows", f"{found} of {self.count}")

    @property
    def lag_s(self) -> float:
        return self.worker.runtime.outbox_sinks.appliers["outbox"].time_lag_s()


def _restart_as_bounded_run(simulation: Simulation, worker) -> None:
    assert simulation.wait_until(lambda: worker.runtime and worker.runtime.inbox.is_running, 30)
    worker.call(lambda app: get_runtime(app).bounded_run.run_to_end(), 60)


def batch_interval_outlasts_restarts(simulation: Simulation) -> None:
    """Rows wait for one interval in all, which is no lag, and then make one commit."""
    with override_capacities(
        [("engine.delivery.outbox_applier.OUTBOX_POLL_RECORDS", 2), (_MERGED, 0)]
    ):
        loader = Loader(simulation, BatchPolicy(40))
        loader.process(10)
        due_s = simulation.scheduler.now + 40
        simulation.sleep(15)
        loader.worker.kill()
        loader.process(10)
        simulation.sleep(due_s - 3 - simulation.scheduler.now)
        assert (loader.lake.rows, loader.lag_s) == ([], 0)
        loader.expect_all_rows(6)
        assert len(loader.lake.commit_sizes) <= 1


def dropped_table_is_not_created_again(simulation: Simulation) -> None:
    """The first worker creates the table. Later ones exit until it is restored."""
    loader = Loader(simulation, BatchPolicy(1))
    loader.lake.exists = False
    loader.process(4)
    loader.expect_all_rows(10)
    worker, loader.lake.exists = loader.worker, False
    simulation.is_expected_exit = lambda ended: "has run before" in str(ended.error)
    worker.kill()
    assert simulation.wait_until(lambda: any(map(simulation.is_expected_exit, worker.exits)), 30)
    assert not loader.lake.exists
    loader.lake.exists = True
    loader.process(4)
    loader.expect_all_rows(10)


def batches_after_outage(simulation: Simulation) -> None:
    """Processing goes on without the lake. The backlog then makes full batches, and no larger."""
    with override_capacities(
        [("engine.delivery.outbox_applier.OUTBOX_POLL_RECORDS", 4), (_MERGED, 0)]
    ):
        loader = Loader(simulation, BatchPolicy(5, size_bytes=3000))
        loader.process(1)
        loader.lake.is_available = False
        loader.process(99)
        simulation.sleep(20)
        assert loader.lag_s > 10
        loader.lake.is_available = True
        loader.expect_all_rows(20)
        assert len(loader.lake.commit_sizes) <= 5
        assert max(loader.lake.commit_sizes) <= 40


def batches_with_unknown_outcomes(simulation: Simulation) -> None:
    """Commits take effect although the catalog reports a failure or a conflict."""
    loader = Loader(simulation, BatchPolicy(0.3))
    loader.lake.mishap_share = 0.6
    for _ in range(30):
        loader.process(2)
        simulation.sleep(0.4)
    loader.lake.mishap_share = 0
    simulation.sleep(10)
    loader.expect_all_rows(10)


def merged_rows_outlast_failing_neighbours(simulation: Simulation) -> None:
    """Records that fail after their yield take only their own rows out of merged messages."""
    with override_capacities([(_MERGED, 100)]):
        loader = Loader(simulation, BatchPolicy(0.3))
        loader.failing = {7, 30}
        loader.process(60)
        simulation.sleep(5)
    found = sorted((each["number"] for each in loader.lake.rows), key=lambda n: n % 2)
    if found != [n for n in (*range(0, 60, 2), *range(1, 60, 2)) if n not in loader.failing]:
        simulation.report_problem("lake: wrong rows", str(found))


def batch_flushed_at_shutdown(simulation: Simulation) -> None:
    """A stopping worker waits for a slow upload, but not for the interval."""
    loader = Loader(simulation, BatchPolicy(3600))
    loader.process(10)
    loader.lake.row_s = 1
    loader.worker.shut_down()
    loader.expect_all_rows(15)


def batch_of_many_files_outlasts_timeout(simulation: Simulation) -> None:
    """The timeout applies to each file, and batches regain their size after a failure."""
    loader = Loader(simulation, BatchPolicy(3, timeout_s=1))
    lake = loader.lake
    lake.table_partitions, lake.row_s = 100, 0.3
    loader.process(40)
    loader.expect_all_rows(15)
    if lake.uploads != 40:
        simulation.report_problem("lake: repeated uploads", f"{lake.uploads} for 40 files")
        return
    loader.process(40)
    simulation.wait_until(lambda: lake.uploads > 60, 15)
    lake.is_available = False
    simulation.sleep(2)
    # Batches grow only while a file takes under half the timeout, including 0.2 s of latency.
    lake.is_available, lake.row_s = True, 0.2
    loader.expect_all_rows(20)
    loader.process(40)
    loader.expect_all_rows(15)
    if lake.commit_sizes[-1:] != [40]:
        simulation.report_problem("lake: small batches", str(lake.commit_sizes))


def bounded_run_inherits_outbox(simulation: Simulation) -> None:
    """A bounded run that finds its input committed still delivers its predecessor's rows."""
    loader = Loader(simulation, BatchPolicy(3600))
    loader.process(10)
    loader.worker.lose_disk()
    _restart_as_bounded_run(simulation, loader.worker)
    loader.expect_all_rows(0)


def bounded_run_waits_behind_open_transaction(simulation: Simulation) -> None:
    """It also waits for committed rows that an open transaction hides from consumers."""
    loader = Loader(simulation, BatchPolicy(0.3))
    loader.process(2)
    loader.expect_all_rows(10)
    settings = {"transactional.id": "killed", "transaction.timeout.ms": 15_000}
    producer = simulation.kafka.client(Producer, settings)
    producer.init_transactions(10)
    producer.begin_transaction()
    for number in range(2):
        producer.produce("loader-outbox-outbox", b"aborted", partition=number)
    producer.flush(10)
    loader.process(10)
    loader.worker.lose_disk()
    _restart_as_bounded_run(simulation, loader.worker)
    loader.expect_all_rows(0)


def progress_read_outlasts_slow_write(simulation: Simulation) -> None:
    """A bounded run's progress read does not time out behind a call that may take longer."""
    loader = Loader(simulation, BatchPolicy(0.3, timeout_s=1))
    loader.process(2)

    async def read_behind_write(app) -> None:
        outbox = get_runtime(app).outbox_sinks.appliers["outbox"]
        write = outbox.call_sink(env.event().wait, 10, timeout_s=20)
        await asyncio.gather(write, outbox.read_progress())

    loader.worker.call(read_behind_write, 60)
    loader.expect_all_rows(10)


def bounded_run_inherits_prepared_rows(simulation: Simulation) -> None:
    """It also commits the transaction that its predecessor has left prepared."""
    script = Script(simulation)
    [worker] = script.start_group(1)
    killed = script.once(CrashPoint.BEFORE_APPLY, lambda each: each.lose_disk())
    script.append()
    script.wait(lambda: killed)
    _restart_as_bounded_run(simulation, worker)
    assert len(script.database.rows) == 2


BATCH_SCENARIOS = {
    each.__name__: each
    for each in (
        *(batch_interval_outlasts_restarts, batches_after_outage, batches_with_unknown_outcomes),
        *(
            merged_rows_outlast_failing_neighbours,
            batch_flushed_at_shutdown,
            dropped_table_is_not_created_again,
            batch_of_many_files_outlasts_timeout,
            bounded_run_inherits_outbox,
            bounded_run_waits_behind_open_transaction,
            progress_read_outlasts_slow_write,
            bounded_run_inherits_prepared_rows,
        ),
    )
}
