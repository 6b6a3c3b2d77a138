"""Outbox sinks whose database loses commits or is slow, for `test_outbox_recovery`."""

from __future__ import annotations

import traceback
from collections import Counter
from functools import partial

import onceflow
from onceflow.ids import Partition
from onceflow.simulation.runner import temporary_run_directory
from onceflow.simulation.simulation import Simulation
from onceflow.simulation.sinks import SimulatedDatabase, SimulatedOutboxSink
from onceflow.sinks import OutboxSink

OUTBOX = "shop-db-outbox"
HOUR_S = 3600
SCENARIOS = {}


def scenario(function):
    SCENARIOS[function.__name__] = function
    return function


class MinimalSink(SimulatedOutboxSink):
    """A custom sink without the optional methods."""

    replace_progress = OutboxSink.replace_progress
    replace_many_progress = OutboxSink.replace_many_progress
    is_target_empty = OutboxSink.is_target_empty


class Shop:
    """An application that yields a list of rows for each payment."""

    def __init__(self, simulation):
        self.simulation, self.kafka, self.sleep = simulation, simulation.kafka, simulation.sleep
        self.rejected, self.sent, self.events = set(), 0, Counter()
        self.sink_class, self.settings = SimulatedOutboxSink, {}
        self.database = SimulatedDatabase(
            simulation.scheduler, rejects=lambda row: row["id"] in self.rejected
        )
        self.kafka.create_topic("payments", 2)
        self.worker = simulation.add_worker(self.make_app)
        simulation.on_log.append(lambda record: self.events.update(str(record.msg).split()[:1]))

    def make_app(self):
        app = onceflow.App("shop", topic_partitions=2, **self.settings)
        sinks = [self.sink_class(self.database, "db")] if self.sink_class else []

        @app.agent(app.topic("payments", value_serializer="json"), sink=sinks)
        async def store(stream):
            async for first, count in stream:
                yield [{"id": first + n} for n in range(count)]

        return app

    def wait(self, condition, timeout_s=60):
        assert self.simulation.wait_until(condition, timeout_s), (self.events, self.worker.exits)

    def get_unready_reasons(self):
        document = self.worker.runtime.context.health.check_readiness().document
        return [each["reason"] for each in document["reasons"]]

    def start(self):
        self.worker.start()
        self.wait(lambda: self.worker.runtime and not self.get_unready_reasons())
        self.sleep(3)

    def stop(self):
        self.worker.shut_down()
        self.wait(lambda: self.worker.process is None)

    def send(self, payments, rows=1):
        for n in range(payments):
            self.kafka.append("payments", None, b"[%d,%d]" % (self.sent, rows), partition=n % 2)
            self.sent += rows

    def pay(self, payments):
        self.send(payments)
        self.expect_rows(but=self.rejected)

    def expect_rows(self, but=(), timeout_s=60):
        wanted = [n for n in range(self.sent) if n not in but]
        self.wait(lambda: len(self.database.rows) >= len(wanted), timeout_s)
        self.sleep(3)
        assert sorted(row["id"] for row in self.database.rows) == wanted
        assert not self.simulation.problems, self.simulation.problems

    def expect_exit(self, text):
        rows = list(self.database.rows)
        self.wait(lambda: sum(each.code == 4 for each in self.worker.exits) >= 2)
        assert text in str(self.worker.exits[-1].error), self.worker.exits
        assert self.database.rows == rows

    def lose_rows_after(self, count):
        while len(self.database.rows) > count:
            self.database.lose_last_commits(1)

    def delete_progress_row(self):
        [tables] = self.database._tables.values()
        del tables.progress[1]

    def run_without_sink(self):
        sink_class, self.sink_class = self.sink_class, None
        self.stop()
        self.start()
        self.stop()
        self.sink_class = sink_class

    def count_retained(self):
        logs = [self.kafka._broker.get_log(Partition(OUTBOX, n)) for n in range(2)]
        return sum(r.offset >= logs[r.partition].start_offset for r in self.kafka.records(OUTBOX))


@scenario
def an_idle_worker_redelivers_lost_rows(shop):
    shop.start()
    shop.pay(4)
    shop.pay(4)
    shop.sleep(45)
    shop.lose_rows_after(4)
    shop.expect_rows()
    assert shop.events["outbox_redelivering"] == 2


@scenario
def a_custom_sink_gets_lost_rows_again(shop):
    shop.sink_class = MinimalSink
    an_idle_worker_redelivers_lost_rows(shop)


@scenario
def the_next_owner_reports_and_redelivers_lost_rows(shop):
    shop.start()
    shop.pay(4)
    shop.pay(4)
    shop.stop()
    shop.lose_rows_after(4)
    shop.simulation.add_worker(shop.make_app).start()
    shop.expect_rows()
    assert shop.events["outbox_redelivering"] == 2


@scenario
def a_stopping_worker_redelivers_lost_rows(shop):
    shop.start()
    shop.pay(4)
    shop.lose_rows_after(0)
    shop.stop()
    shop.expect_rows()


@scenario
def the_first_deliveries_to_a_filled_table_are_recovered(shop):
    shop.database.rows.append({"id": 0})
    shop.sent = 1
    shop.start()
    shop.pay(4)
    shop.lose_rows_after(1)
    shop.expect_rows()


@scenario
def a_database_that_loses_every_commit_is_refilled(shop):
    shop.start()
    shop.pay(4)
    shop.database.lose_last_commits(1000)
    shop.expect_rows()


@scenario
def a_failover_keeps_all_first_progress_rows_or_none(shop):
    shop.start()
    [tables] = shop.database._tables.values()
    assert tables.progress.keys() == {0, 1}
    shop.database.lose_last_commits(1)
    assert not tables.progress
    shop.pay(4)


@scenario
def a_deleted_progress_row_stops_the_worker(shop):
    shop.start()
    shop.pay(4)
    shop.delete_progress_row()
    shop.expect_exit("no progress row")


@scenario
def a_deleted_progress_row_of_a_custom_sink_stops_the_worker(shop):
    shop.sink_class = MinimalSink
    a_deleted_progress_row_stops_the_worker(shop)


@scenario
def a_recreated_topic_with_undelivered_rows_stops_the_worker(shop):
    shop.sink_class = MinimalSink
    shop.start()
    shop.database.is_available = False
    shop.send(4)
    shop.sleep(3)
    shop.stop()
    shop.kafka._broker.delete_topic(OUTBOX)
    shop.database.is_available = True
    shop.worker = shop.simulation.add_worker(shop.make_app)
    shop.worker.start()
    shop.expect_exit("recreated")


@scenario
def an_unused_sink_is_removed_with_its_topic_and_added_again(shop):
    shop.start()
    shop.run_without_sink()
    shop.kafka.delete_topic(OUTBOX)
    shop.worker = shop.simulation.add_worker(shop.make_app)
    shop.start()
    shop.pay(4)


@scenario
def a_new_sink_may_have_the_name_of_one_that_was_removed_with_its_topic(shop):
    shop.start()
    shop.pay(4)
    shop.run_without_sink()
    shop.kafka.delete_topic(OUTBOX)
    shop.database, shop.sent = SimulatedDatabase(shop.simulation.scheduler), 0
    shop.worker = shop.simulation.add_worker(shop.make_app)
    a_deleted_progress_row_stops_the_worker(shop)


@scenario
def a_new_custom_sink_may_have_the_name_of_a_removed_one(shop):
    shop.sink_class = MinimalSink
    a_new_sink_may_have_the_name_of_one_that_was_removed_with_its_topic(shop)


@scenario
def a_sink_that_returns_to_its_topic_needs_its_progress_rows(shop):
    shop.start()
    shop.pay(4)
    shop.run_without_sink()
    shop.delete_progress_row()
    shop.worker.start()
    shop.expect_exit("no progress row")


@scenario
def a_sink_that_has_returned_notices_a_recreated_topic(shop):
    shop.start()
    shop.run_without_sink()
    a_recreated_topic_with_undelivered_rows_stops_the_worker(shop)


@scenario
def a_rejected_row_has_one_dead_letter_and_stays_rejected(shop):
    shop.rejected = {3, 4}
    shop.start()
    shop.pay(2)
    shop.send(6)
    while len(shop.kafka.records("shop-dead-letter")) < 2:
        shop.sleep(0.001)
    shop.worker.kill()
    shop.expect_rows(but={3, 4})
    shop.stop()
    shop.lose_rows_after(0)
    shop.rejected = {2, 3}
    shop.start()
    shop.expect_rows(but={2, 3, 4})
    letters = [each.value for each in shop.kafka.records("shop-dead-letter")]
    assert len(letters) == len(set(letters)) == 3


@scenario
def retention_counts_from_delivery_and_survives_restarts(shop):
    shop.start()
    shop.database.is_available = False
    shop.send(4)
    shop.sleep(3)
    retained = []
    for hours in (30, 42, 53, 55):
        shop.stop()
        shop.database.is_available = True
        shop.sleep(hours * HOUR_S - shop.simulation.scheduler.now)
        shop.start()
        shop.pay(2)
        shop.sleep(45)
        retained.append(shop.count_retained())
    assert retained == [6, 8, 10, 6]
    shop.lose_rows_after(0)
    shop.expect_exit("restored to an earlier state")


@scenario
def nothing_is_deleted_while_the_database_cannot_confirm_it(shop):
    shop.settings = {"outbox_retention": "20s"}
    shop.start()
    shop.pay(4)
    shop.database.is_available = False
    shop.lose_rows_after(0)
    shop.sleep(70)
    assert shop.get_unready_reasons() == []
    shop.database.is_available = True
    shop.expect_rows()


@scenario
def a_backlog_is_delivered_at_the_speed_of_the_database(shop):
    shop.start()
    shop.pay(2)
    shop.database.is_available = False
    shop.send(400, rows=50)
    shop.sleep(45)
    assert shop.get_unready_reasons() == ["outbox_stalled"]
    shop.database.is_available, shop.database.row_s = True, 0.005
    shop.events.clear()
    shop.expect_rows(timeout_s=125)  # The database needs 100 s.
    assert shop.events["participant_unavailable"] <= 1
    assert shop.get_unready_reasons() == []


@scenario
def a_message_that_exceeds_the_timeout_gets_more_time(shop):
    shop.start()
    shop.database.row_s = 0.01
    shop.send(4, rows=2000)
    shop.expect_rows(timeout_s=105)  # The database needs 80 s.
    assert shop.events["participant_unavailable"] <= 2


@scenario
def random_failovers_and_rebalances_while_the_outbox_is_trimmed(shop):
    rng = shop.simulation.scheduler.get_random("failovers")
    shop.settings, shop.rejected = {"outbox_retention": "20s"}, set(range(3, 200, 7))
    shop.start()
    shop.simulation.add_worker(shop.make_app).start()
    for _ in range(6):
        replicated, worker = len(shop.database.rows), rng.choice(shop.simulation.workers)
        steps = [
            *[partial(shop.send, 4), partial(shop.lose_rows_after, replicated)] * 2,
            rng.choice((worker.kill, worker.stop)),
        ]
        for step in rng.sample(steps, len(steps)):
            step()
            shop.sleep(rng.choice((0.05, 0.3, 2)))
        shop.expect_rows(but=shop.rejected)
        shop.sleep(rng.choice((0, 0, 35)))
    shop.wait(lambda: not shop.count_retained(), 90)
    letters = [each.value for each in shop.kafka.records("shop-dead-letter")]
    assert len(letters) == len(set(letters)) == len(range(3, shop.sent, 7)), letters


def play(run: str, scenarios=SCENARIOS, shop=Shop) -> str:
    """Run the scenario ``NAME`` or ``NAME SEED``, and return its failure or ""."""
    name, _, seed = run.partition(" ")
    with temporary_run_directory() as directory:
        simulation = Simulation(int(seed or 0), directory)
        try:
            simulation.run(lambda: scenarios[name](shop(simulation)))
        except AssertionError:
            return traceback.format_exc(-3) + "".join(f"\n{e}" for e in simulation.problems[:1])
        return ""
