"""Delayed, lost or duplicated commit requests of an epoch with sinks, to Kafka and to the
databases.

A statement to a real PostgreSQL or MariaDB is disrupted before or after it takes effect.
"""

from __future__ import annotations

import pytest

from harness.databases.mariadb_database import MariadbSandbox
from harness.databases.postgres_server import PostgresSandbox
from harness.databases.statement_proxy import MariadbWire, PostgresWire, StatementProxy
from harness.kafka.fault_rules import Fault
from harness.kafka.proxy import KafkaProxy
from harness.kafka.wire_format import Api
from harness.loop_thread import LoopThread
from harness.sinks.fault_run import SinkRun
from harness.sinks.sink_contents import MariadbStore, PostgresStore

pytestmark = [pytest.mark.faults, pytest.mark.kafka, pytest.mark.long]

PLACES = {"postgres": PostgresSandbox, "mariadb": MariadbSandbox}
STORES = {"postgres": PostgresStore, "mariadb": MariadbStore}
WIRES = {"postgres": PostgresWire, "mariadb": MariadbWire}
STATEMENTS = {
    ("postgres", "prepare"): "PREPARE TRANSACTION",
    ("postgres", "finish"): "COMMIT PREPARED",
    ("mariadb", "prepare"): "XA PREPARE",
    ("mariadb", "finish"): "XA COMMIT",
}
LATE_S = 2.5
DISTURBANCES = (
    Fault.DELAY_REQUEST,
    Fault.DELAY_RESPONSE,
    Fault.CUT_BEFORE,
    Fault.CUT_AFTER,
    Fault.DROP_RESPONSE,
)
CASES = [
    pytest.param(database, step, fault, id=f"{database}-{step}-{fault.name}".lower())
    for database, step in STATEMENTS
    for fault in DISTURBANCES
]


@pytest.fixture
def wired(request, fault_kafka, tmp_path, unique):
    """Makes runs whose worker reaches its database through a proxy only, and the proxy."""

    def make(database, **options):
        server = request.getfixturevalue(database)
        place = PLACES[database](server, unique("wire"))
        request.addfinalizer(place.drop)
        store = STORES[database](place)
        loop = LoopThread()
        loop.__enter__()
        request.addfinalizer(lambda: loop.__exit__(None, None, None))
        proxy = StatementProxy(loop, server.process.port, WIRES[database], place.sql)
        proxy.__enter__()
        request.addfinalizer(lambda: proxy.__exit__(None, None, None))
        store.environ = store.environ_through(proxy.port)
        return SinkRun(fault_kafka, tmp_path, store, **options), proxy

    return make


@pytest.mark.parametrize(("database", "step", "fault"), CASES)
def test_a_disrupted_statement_causes_no_loss_or_duplicates(wired, database, step, fault):
    run, proxy = wired(database)
    with run:
        run.feed(300)
        run.worker()
        run.wait_rows(100)
        times = 1 if fault is Fault.DROP_RESPONSE else 3
        rule = proxy.rule(STATEMENTS[database, step], fault, times=times, delay_s=LATE_S)
        run.feed(300)
        rule.wait_hit(times)
        run.finish()


def test_a_branch_already_committed_by_another_party_counts_as_finished(wired):
    run, proxy = wired("postgres")
    with run:
        run.feed()
        rule = proxy.rule("COMMIT PREPARED", Fault.DUPLICATE, skip=3, times=4)
        run.worker()
        rule.wait_hit(4)
        run.finish()


@pytest.mark.parametrize("database", PLACES)
def test_a_prepare_that_arrives_when_its_worker_was_replaced_writes_nothing(wired, database):
    run, proxy = wired(database)
    with run:
        run.feed(900)
        late = proxy.rule(STATEMENTS[database, "prepare"], Fault.HOLD_REQUEST, skip=5)
        run.worker()
        late.wait_hit()
        run.workers["a"].kill()
        run.worker()
        run.wait_rows(700)
        late.release()
        late.wait_answer()
        run.finish()


KAFKA_CASES = [
    pytest.param(api, fault, id=f"{api.name}-{fault.name}".lower())
    for api in (Api.END_TXN, Api.TXN_OFFSET_COMMIT)
    for fault in (*DISTURBANCES, Fault.DUPLICATE)
    if api is Api.END_TXN or fault is not Fault.DUPLICATE
]


@pytest.mark.parametrize(("api", "fault"), KAFKA_CASES)
def test_a_disrupted_kafka_commit_loses_and_duplicates_no_row(
    fault_kafka, tmp_path, postgres_place, api, fault
):
    store = PostgresStore(postgres_place)
    with (
        KafkaProxy(fault_kafka.bootstrap) as proxy,
        SinkRun(fault_kafka, tmp_path, store, FAULT_BROKER=f"onceflow://{proxy.bootstrap}") as run,
    ):
        run.feed(300)
        run.worker()
        run.wait_rows(100)
        times = 1 if fault is Fault.DROP_RESPONSE else 3
        is_meant = (lambda request: bool(request.is_commit)) if api is Api.END_TXN else None
        where = {"where": is_meant} if is_meant is not None else {}
        rule = proxy.rule(api, fault, times=times, delay_s=LATE_S, **where)
        run.feed(300)
        rule.wait_hit(times)
        run.finish()
        proxy.clear()
