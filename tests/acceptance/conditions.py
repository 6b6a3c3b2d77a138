"""Everyday conditions. Each sets up an application, plans its input and operates its workers."""

from __future__ import annotations

import time

from acceptance.model import Downtime
from acceptance.run import DAY_S, KEYS, PARTITIONS, Run, now_s
from acceptance.verdict import SLACK_S
from onceflow.kafka.partitioner import partition_for

QUIET_KEYS = [key for key in KEYS if partition_for(key.encode(), PARTITIONS) == 3]
BUSY_KEYS = [key for key in KEYS if partition_for(key.encode(), PARTITIONS) != 3]

OUTAGE_WARNINGS = {
    "kafka": {
        "epoch_aborted",
        "kafka_unreachable",
        "onceflow.kafka.librdkafka",
        "partitions_lost",
        "producer_spent",
    },
    "database": {
        "branch_in_doubt",
        "participant_unavailable",
        "partitions_held_back",
        "prepare_failed",
    },
    "service": {"record_failed"},
}
"""The warnings that are true while a dependency is down."""


def steady(run: Run) -> None:
    run.set_up()
    run.start_and_load()
    run.plan_live(40)


def one_a_minute(run: Run) -> None:
    run.set_up()
    run.start_and_load()
    run.plan(range(now_s(), now_s() + 180, 60))


def week_of_history(run: Run) -> None:
    """The first start finds nearly seven days of input, which goes on."""
    run.set_up()
    run.plan(range(now_s() - 7 * DAY_S + 7200, now_s() - 60, 5 * 3600))
    run.plan_live(20)
    run.start()


def large_reference_data(run: Run) -> None:
    """The first start finds live input, and reference data that takes many commits to load."""
    run.set_up(reference_rows=run.deployment.prepare_long_load())
    run.plan_live(20)
    run.wait(5)
    run.start()


def silent_partition(run: Run) -> None:
    """At the first start, the last record of one partition is two days old."""
    run.set_up()
    run.plan([now_s() - 2 * DAY_S] * 2, QUIET_KEYS)
    run.plan_live(30, BUSY_KEYS)
    run.start()


def late_record(run: Run) -> None:
    """A quiet partition gets a record that is ten minutes old."""
    run.set_up()
    run.start_and_load()
    run.plan([now_s()], QUIET_KEYS)
    run.plan_live(45, BUSY_KEYS)
    run.wait(30)
    run.plan_late_record(600, QUIET_KEYS)
    run.true_warnings |= {"late_after_silence"}


def two_hour_outage(run: Run) -> None:
    """All workers are stopped while input continues, and reference data grows."""
    run.set_up()
    run.start_and_load()
    run.plan_live(10)
    run.wait(10)
    run.plan_bulk_insert(now_s() + 30)
    run.plan(range(now_s() + 30, now_s() + 7200, 200))
    run.restart(run.deployment.workers, down_s=7200)
    run.plan_live(10)


def rolling_restart(run: Run) -> None:
    run.set_up()
    run.start_and_load()
    run.plan_live(45)
    for worker in run.deployment.workers:
        run.wait(12)
        run.restart([worker], down_s=8)


def added_worker(run: Run) -> None:
    """A second worker joins, while the group coordinator takes 100 ms for transaction markers."""
    run.set_up()
    run.deployment.delay_offset_markers(0.1)
    first, second = run.deployment.workers
    run.start_and_load([first])
    run.plan_live(10)
    run.wait(5)
    run.deployment.start(second)


def many_partitions(run: Run) -> None:
    run.set_up(partitions=48, workers=6)
    run.start_and_load()
    run.plan_live(16)


def grown_input(run: Run) -> None:
    """An input grows from 6 to 8 partitions under load. One of two producers notices it late."""
    run.set_up(partitions=6)
    run.start_and_load()
    end_s = now_s() + 60
    run.plan_live(60)
    run.wait(15)
    run.grow(next(iter(run.application.INPUTS)), 6, 8)
    run.true_warnings |= {"epoch_aborted", "partitions_settling", "worker_failed"}
    run.follow_advice()
    if now_s() > end_s:  # On a busy machine. Without new records, the input would look delayed.
        run.plan_live(30)


def restored_savepoint(run: Run) -> None:
    """A savepoint is taken under load, and restored after the application has moved on."""
    run.set_up()
    run.start_and_load()
    run.plan_live(45)
    run.wait(18)
    run.save_and_restore(after_s=10)


def slow_dependency(run: Run) -> None:
    run.set_up()
    run.start_and_load()
    run.deployment.slow_down_dependency()
    run.plan_live(40)


def distant_brokers(run: Run) -> None:
    """Each request to Kafka takes 0.15 s."""
    run.set_up()
    run.start_and_load()
    run.deployment.set_round_trip(0.15)
    run.plan_live(20)


def slow_commits(run: Run) -> None:
    """The group coordinator takes 2 s for a transaction's markers, for which commits wait."""
    run.set_up()
    run.start_and_load()
    run.deployment.delay_offset_markers(commit_s := 2)
    for output, commits in getattr(run.application, "COMMITS", {}).items():
        run.postponed_s[output] = max(0, commits * commit_s - SLACK_S)
    run.plan_live(20)


def dependency_down(run: Run) -> None:
    """The dependency is unavailable for two minutes, while input continues."""
    dependency = run.application.DEPENDENCY
    run.set_up()
    run.start_and_load()
    run.plan_live(10)
    run.wait(10)
    if dependency == "kafka":
        run.plan_bulk_insert(now_s())
    run.plan(range(now_s(), now_s() + 120, 6))
    run.downtimes.append(Downtime(time.time(), time.time() + 120, is_partial=dependency != "kafka"))
    run.true_warnings |= OUTAGE_WARNINGS[dependency] | {"stands_still", "partition_waiting"}
    with run.deployment.take_down_dependency():
        run.wait(120)
    run.plan_live(10)


CONDITIONS = {
    each.__name__: each
    for each in (
        steady,
        one_a_minute,
        week_of_history,
        large_reference_data,
        silent_partition,
        late_record,
        two_hour_outage,
        rolling_restart,
        added_worker,
        many_partitions,
        grown_input,
        restored_savepoint,
        slow_dependency,
        distant_brokers,
        slow_commits,
        dependency_down,
    )
}
