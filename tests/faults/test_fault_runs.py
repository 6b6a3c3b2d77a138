"""The fault tests in every ``make test``, on the servers that it starts anyway. All other fault
tests are long-running.
"""

from __future__ import annotations

import pytest

from harness.kafka.fault_rules import Fault
from harness.kafka.proxy import KafkaProxy
from harness.kafka.wire_format import Api
from harness.sinks.fault_run import SinkRun, format_broker_url
from harness.sinks.sink_contents import FilesStore, MariadbStore, PostgresStore
from harness.sinks.topic_contents import TopicRun
from onceflow.decisions.commit.crash_points import CrashPoint

pytestmark = [pytest.mark.faults, pytest.mark.kafka]


def test_rows_in_two_databases_and_files_survive_kills_around_the_decision(
    kafka, postgres_place, mariadb_place, tmp_path
):
    stores = PostgresStore(postgres_place), MariadbStore(mariadb_place), FilesStore(tmp_path, 3_600)
    with SinkRun(kafka, tmp_path, *stores) as run:
        run.feed(600)
        run.worker(ONCEFLOW_CRASH_POINT=f"{CrashPoint.AFTER_PREPARE}:3").wait_killed()
        run.worker(ONCEFLOW_CRASH_POINT=f"{CrashPoint.AFTER_COMMIT}:3").wait_killed()
        assert run.resolved() == (0, 5), "undecided branches of all five sinks are rolled back"
        run.worker()
        run.finish()
        assert run.resolved() == (5, 5), "decided ones are committed"


def test_a_delayed_duplicate_commit_request_does_not_end_the_next_transaction(kafka, tmp_path):
    """The client library can trigger this gap in the first transaction protocol: the connection
    breaks with a request in flight, the client resends it, and the original arrives last.
    """
    with (
        KafkaProxy(kafka.bootstrap) as proxy,
        TopicRun(kafka, tmp_path, FAULT_BROKER=format_broker_url(proxy.bootstrap)) as run,
    ):
        run.feed(200)
        run.worker()
        run.wait_rows(50)
        late = proxy.rule(
            Api.END_TXN, Fault.HOLD_REQUEST, where=lambda request: bool(request.is_commit)
        )
        run.feed(400)
        late.wait_hit()
        proxy.cut()
        run.wait_more(20)
        late.release()
        late.wait_answer()
        run.finish()
        proxy.clear()


def test_kills_of_two_workers_cause_no_loss_or_duplicates(kafka, tmp_path):
    with TopicRun(kafka, tmp_path) as run:
        run.feed()
        for name in ("a", "b"):
            run.worker(name)
        for name in ("a", "b"):
            run.wait_more(150)
            run.workers[name].kill()
            run.worker(name)
            run.feed(200)
        run.finish()
