"""Broker crashes, rolling restarts and outages, with the default timeouts of Kafka and onceflow.

A worker that exits fails the test. Afterwards the output topics, the rows of the two-phase and
outbox sinks, the changelogs, the state stores and the offsets must match the input exactly.
"""

from __future__ import annotations

import math
import time
from itertools import cycle, islice

import pytest

from harness.kafka.fault_rules import Fault
from harness.kafka.health import KAFKA_DEFAULTS, heal, is_in_sync
from harness.kafka.proxy import KafkaProxy
from harness.kafka.wire_format import Api
from harness.programs.prerequisites import skip_or_fail
from harness.workers.loaded_run import LoadedRun
from onceflow.errors import ConfigError
from onceflow.localkafka import LocalKafka

pytestmark = [pytest.mark.faults, pytest.mark.kafka, pytest.mark.long, pytest.mark.timeout(1_200)]

OUTAGE_S = 120
"""Longer than the session timeout and the transaction timeout together."""


@pytest.fixture(scope="module")
def cluster():
    server = LocalKafka(brokers=3, heap_mb=384, settings=KAFKA_DEFAULTS)
    try:
        server.start()
    except ConfigError as error:
        skip_or_fail(str(error))
    yield server
    server.stop()


@pytest.fixture
def run(cluster, postgres_place, tmp_path):
    with LoadedRun(heal(cluster), tmp_path, postgres_place) as started:
        started.start_workers()
        yield started


def rejoin(run, *brokers):
    """Start brokers, and wait until their replicas and the workers have caught up."""
    run.kafka.start_broker(*brokers)
    run.until(lambda: is_in_sync(run.kafka))
    run.wait_caught_up()


def crash(run, broker):
    """Kill a broker, which stays down until the workers have continued without it."""
    run.kafka.kill(broker)
    run.wait_caught_up()
    rejoin(run, broker)


def crash_and_restart(run, broker):
    """Kill a broker and start it immediately, as a service manager does."""
    run.kafka.kill(broker)
    rejoin(run, broker)


def wait(run, seconds):
    end_s = time.monotonic() + seconds
    run.until(lambda: time.monotonic() >= end_s)


def outage(run, seconds):
    """Kill all brokers, and start them after this time."""
    for broker in run.kafka.brokers:
        run.kafka.kill(broker)
    wait(run, seconds)
    run.assert_live()
    rejoin(run, *run.kafka.brokers)


def test_workers_survive_the_crash_of_each_broker(run):
    for broker in run.kafka.brokers:
        crash(run, broker)
    run.finish()


def test_workers_survive_a_rolling_restart(run):
    for broker in run.kafka.brokers:
        run.kafka.stop_broker(broker, timeout_s=math.inf)
        rejoin(run, broker)
    run.finish()


def test_workers_survive_a_short_outage_of_all_brokers(run):
    """The sessions expire, but the open transactions do not time out."""
    outage(run, 12)
    run.finish()


@pytest.mark.parametrize("protocol", ["consumer", "classic"])
def test_workers_resume_after_the_only_broker_froze(protocol, postgres_place, tmp_path):
    """A resumed broker may briefly report that no broker is alive. The proxy makes that certain."""
    with (
        LocalKafka(heap_mb=384, settings=KAFKA_DEFAULTS) as kafka,
        KafkaProxy(kafka.bootstrap) as proxy,
    ):

        class ProxiedRun(LoadedRun):
            def environ_of(self, name):
                own = {"ONCEFLOW_BROKER": proxy.bootstrap, "ONCEFLOW_GROUP_PROTOCOL": protocol}
                return super().environ_of(name) | own

        with ProxiedRun(kafka, tmp_path, postgres_place) as run:
            run.start_workers()
            # Only the proxy freezes, or the test's own clients could forget the broker too.
            proxy.block()
            wait(run, 75)
            empty = proxy.rule(Api.METADATA, Fault.NO_BROKERS, times=10**9)
            proxy.unblock()
            empty.wait_hit()
            wait(run, 5)
            proxy.clear()
            run.wait_caught_up()
            run.finish()


@pytest.mark.timeout(3_600)
def test_workers_survive_ten_crashes_and_a_long_outage(run):
    crashes = zip(cycle((crash, crash_and_restart)), cycle(run.kafka.brokers), strict=False)
    for fault, broker in islice(crashes, 5):
        fault(run, broker)
    outage(run, OUTAGE_S)
    for fault, broker in islice(crashes, 5):
        fault(run, broker)
    run.finish()
