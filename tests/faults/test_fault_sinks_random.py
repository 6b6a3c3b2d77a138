"""Seeded random faults in workers and in the real systems that they use.

Part of ``make faults RUNS=n SEED=s``. The seed selects the sinks, the number of brokers and the
coordinator cluster, and which of them is killed, suspended or disconnected, and when. At the end
every sink must match the batch computation, and no transaction may be prepared, in doubt or decided
inconsistently.
"""

from __future__ import annotations

from dataclasses import asdict

import pytest

from harness.databases.mariadb_database import MariadbSandbox
from harness.databases.postgres_server import PostgresSandbox
from harness.sinks.fault_plan import DATABASES, make_sink_plan
from harness.sinks.faults import inject_fault
from harness.sinks.proxied_run import ProxiedRun
from harness.sinks.sink_contents import (
    FilesStore,
    MariadbStore,
    PostgresOutbox,
    PostgresStore,
    SqliteOutbox,
)
from harness.sinks.topic_contents import TopicStore

pytestmark = [pytest.mark.faults, pytest.mark.kafka, pytest.mark.long]

RECORDS = 300
PLACES = {"postgres": PostgresSandbox, "mariadb": MariadbSandbox}
STORES = {"postgres": PostgresStore, "outbox_postgres": PostgresOutbox, "mariadb": MariadbStore}


class Chaos:
    """Performs a plan on a run."""

    def __init__(self, run, plan):
        self.run, self.plan = run, plan

    def perform(self):
        run = self.run
        run.feed(RECORDS)
        for name in self.plan.workers:
            run.worker(name)
        run.wait_more(50)
        for fault in self.plan.faults:
            # Which come in the middle of the work, and the work must go on after them.
            run.feed(RECORDS)
            run.wait_more(fault.after_rows)
            with inject_fault(run, fault):
                pass
            run.wait_more(50)
        run.wait_rows()
        # All workers work: who found its partitions in other hands has left by then.
        run.until(lambda: run.is_settled)
        run.finish()


@pytest.fixture
def stores_of(request, tmp_path, unique):
    """Makes the stores of a plan, on servers that are started when a plan first needs them."""

    def make(plan, kafka):
        places = {}
        for server in {DATABASES[sink] for sink in plan.sinks if sink in DATABASES}:
            places[server] = PLACES[server](request.getfixturevalue(server), unique("random"))
            request.addfinalizer(places[server].drop)
        for sink in plan.sinks:
            if sink in STORES:
                yield STORES[sink](places[DATABASES[sink]])
            elif sink == "files":
                yield FilesStore(tmp_path, plan.roll_s)
            elif sink == "topics":
                topics = TopicStore(kafka.bootstrap)
                request.addfinalizer(topics.close)
                yield topics
            else:
                yield SqliteOutbox(tmp_path)

    return make


def test_random_faults_around_sinks_lose_duplicate_and_alter_no_rows(
    random_run, request, tmp_path, record_property, stores_of
):
    plan = make_sink_plan(random_run)
    record_property("plan", asdict(plan))
    kafka = request.getfixturevalue("three_brokers" if plan.brokers > 1 else "fault_kafka")
    with ProxiedRun(
        kafka,
        tmp_path,
        *stores_of(plan, kafka),
        members=plan.members,
        static=plan.static,
        allowed=("worker_failed", "Traceback"),
        supervised=True,
        ONCEFLOW_GROUP_PROTOCOL=plan.protocol,
    ) as run:
        Chaos(run, plan).perform()
