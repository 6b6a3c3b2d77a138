"""The failure matrix of two-phase epochs on real servers: PostgreSQL and MariaDB in one epoch.

A worker is killed while a participant's statement or Kafka's commit is in flight: either before it
takes effect, or afterwards but before the response arrives. With ``make faults MATRIX=all``, a
second failure follows before recovery is complete: the database is killed, or the resolving worker
is killed at each of its steps.
"""

from __future__ import annotations

from contextlib import ExitStack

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
from onceflow.decisions.commit.crash_points import CrashPoint

pytestmark = [pytest.mark.faults, pytest.mark.kafka, pytest.mark.long]

STATEMENTS = {
    "postgres-prepare": "PREPARE TRANSACTION",
    "postgres-finish": "COMMIT PREPARED",
    "mariadb-prepare": "XA PREPARE",
    "mariadb-finish": "XA COMMIT",
}
STEPS = [*STATEMENTS, "kafka-decide"]
MOMENTS = {"before": Fault.DROP_REQUEST, "after": Fault.DROP_RESPONSE}
POINTS = [
    CrashPoint.AFTER_FENCE,
    CrashPoint.AFTER_LIST,
    CrashPoint.AFTER_RAISE,
    CrashPoint.BEFORE_CLAIM,
    CrashPoint.AFTER_CLAIM,
]
SECONDS = ["nothing", "again", "database", *POINTS]
CASES = [
    pytest.param(
        step,
        moment,
        second,
        id=f"{step}-{moment}-{second}",
        marks=[] if second == "nothing" else [pytest.mark.double],
    )
    for step in STEPS
    for moment in MOMENTS
    for second in SECONDS
]


class Matrix:
    """A run with both databases, each behind a proxy, and Kafka as well."""

    def __init__(self, stack, kafka, servers, directory, unique):
        loop = stack.enter_context(LoopThread())
        self.kafka = stack.enter_context(KafkaProxy(kafka.bootstrap))
        self.servers, self.proxies, stores = servers, {}, []
        kinds = {
            "postgres": (PostgresSandbox, PostgresStore, PostgresWire),
            "mariadb": (MariadbSandbox, MariadbStore, MariadbWire),
        }
        for name, (place_of, store_of, wire) in kinds.items():
            place = place_of(servers[name], unique("matrix"))
            stack.callback(place.drop)
            store = store_of(place)
            port = servers[name].process.port
            proxy = stack.enter_context(StatementProxy(loop, port, wire, place.sql))
            store.environ = store.environ_through(proxy.port)
            self.proxies[name] = proxy
            stores.append(store)
        broker = f"onceflow://{self.kafka.bootstrap}"
        self.run = stack.enter_context(SinkRun(kafka, directory, *stores, FAULT_BROKER=broker))

    def rule(self, step, fault, skip):
        """The fault for a step of an epoch."""
        if step in STATEMENTS:
            return self.proxies[step.partition("-")[0]].rule(STATEMENTS[step], fault, skip=skip)
        return self.kafka.rule(
            Api.END_TXN, fault, where=lambda request: bool(request.is_commit), skip=skip
        )

    def kill_at(self, step, moment, skip):
        """Start the worker and kill it when a step is under way."""
        rule = self.rule(step, MOMENTS[moment], skip)
        self.run.worker()
        rule.wait_hit()
        if moment == "after":
            rule.wait_answer(1)
        self.run.workers["a"].kill()


@pytest.fixture
def matrix(fault_kafka, postgres, mariadb, tmp_path, unique):
    servers = {"postgres": postgres, "mariadb": mariadb}
    with ExitStack() as stack:
        yield Matrix(stack, fault_kafka, servers, tmp_path, unique)


@pytest.mark.parametrize(("step", "moment", "second"), CASES)
def test_no_case_of_the_failure_matrix_causes_loss_or_duplicates(matrix, step, moment, second):
    run = matrix.run
    run.feed()
    matrix.kill_at(step, moment, skip=4)
    if second == "again":
        matrix.kill_at(step, moment, skip=0)
    elif second == "database":
        server = matrix.servers.get(step.partition("-")[0], matrix.servers["postgres"])
        server.process.kill()
        server.start()
    elif second != "nothing":
        run.worker(ONCEFLOW_CRASH_POINT=f"{second}:1").wait_killed()
    run.worker()
    run.finish()
