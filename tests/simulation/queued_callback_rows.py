"""Workers take over rows of callbacks that wait in a topic, for `test_queued_callback_rows`.

Under the rules of 0.3.0, all rows passed through that topic. `queue_all_rows` makes a worker do the
same. ``test_kept_keys_and_outboxes`` continues from such rows that a real release has left.
"""

from __future__ import annotations

from functools import partial

from confluent_kafka import Producer

import onceflow
from onceflow.engine.runtime.runtime import get_runtime
from onceflow.environment import env
from onceflow.errors import ParticipantUnavailable, RowsRefused
from onceflow.simulation.sinks import SimulatedOutboxSink
from simulation import outbox_recovery

KEYS = 8


class BlockedSink(SimulatedOutboxSink):
    """Cannot deliver a row of ``shop.rejected``, so one outbox partition lags behind the other."""

    def write(self, runs):
        try:
            super().write(runs)
        except RowsRefused as error:
            raise ParticipantUnavailable("the row is locked") from error


def queue_all_rows(runtime):
    async def write_nothing(agent, topic, key, rows, begun_s):
        return rows

    async def await_nothing(starts):
        pass

    runtime.callback_rows.write = write_nothing
    runtime.callback_rows.pauser.take_over = await_nothing


def make_app_with_timers(shop, *, has_outbox=False, has_function=False):
    app = onceflow.App("shop", topic_partitions=2, on_error="wait")
    sink = BlockedSink(shop.database, "db") if has_outbox else shop.database.sink("two_phase")
    rows = app.Table("rows", default=list)

    def push(row):
        if row["id"] in shop.rejected:
            raise ConnectionError("the dashboard is down")

    sinks = [sink, push] if has_function else [sink]
    timers = app.Timers("timers", on_due=lambda key, _: rows.pop(key), clock="wall", sink=sinks)

    @app.agent(app.topic("payments", key_type=str, value_serializer="json"))
    async def collect(stream):
        async for event in stream.events():
            rows[event.key] += [{"id": event.value}]
            timers.set(event.key, at=event.timestamp)

    if shop.queues_rows:
        queue_all_rows(get_runtime(app))
    return app


def start(shop, make_app, count):
    shop.queues_rows = True
    workers = [shop.simulation.add_worker(partial(make_app, shop)) for _ in range(count)]
    for shop.worker in workers:
        shop.start()
    return workers


def pay(shop):
    for key in range(KEYS):
        shop.kafka.append("payments", b"k%d" % key, b"%d" % shop.sent, partition=key % 2)
        shop.sent += 1
        shop.sleep(0.01)
    shop.sleep(2)


def restart_in_turn(shop, workers):
    shop.queues_rows = False
    for shop.worker in workers:
        shop.stop()
        shop.worker.start()
        shop.sleep(8)
        pay(shop)


def expect_rows_in_key_order(shop):
    shop.expect_rows()
    ids = [row["id"] for row in shop.database.rows]
    by_key = [[each for each in ids if each % KEYS == key] for key in range(KEYS)]
    assert by_key == [*map(sorted, by_key)], by_key


def switch_with_waiting_rows(count, shop, **sinks):
    """One row is rejected, so its partition of the rows topic lags while the other one drains."""
    workers = start(shop, partial(make_app_with_timers, **sinks), count)
    shop.rejected.add(0)
    pay(shop)
    pay(shop)
    assert shop.kafka.records("shop-timers-rows")
    restart_in_turn(shop, workers)
    shop.rejected.clear()
    expect_rows_in_key_order(shop)


switch_with_failing_function = partial(switch_with_waiting_rows, has_outbox=True, has_function=True)


def switch_with_outbox_backlog(count, shop):
    workers = start(shop, partial(make_app_with_timers, has_outbox=True), count)
    shop.rejected.add(0)
    pay(shop)
    pay(shop)
    restart_in_turn(shop, workers)
    restart_in_turn(shop, workers[:1])  # The next owner has to continue the wait.
    shop.rejected.clear()
    expect_rows_in_key_order(shop)
    assert shop.events["callback_rows_rerouted"]
    expect_takeovers_without_wait(shop, workers)


def expect_takeovers_without_wait(shop, workers):
    shop.events.clear()
    shop.rejected.add(shop.sent)
    pay(shop)
    workers[0].kill()
    shop.sleep(20)
    restart_in_turn(shop, workers)
    shop.wait(lambda: len(shop.kafka.records(outbox_recovery.OUTBOX)) == shop.sent)
    assert not shop.events["callback_rows_rerouted"]
    shop.rejected.clear()
    expect_rows_in_key_order(shop)


def switch_after_aborted_rows(shop):
    """No commit passes the end of another worker's partition, but no row waits there either."""
    workers = start(shop, make_app_with_timers, 2)
    pay(shop)

    async def abort_rows():
        producer = env.kafka_client(Producer, {"transactional.id": "crashed"})
        producer.init_transactions(10)
        producer.begin_transaction()
        for number in range(2):
            producer.produce("shop-timers-rows", b"{}", partition=number)
        producer.flush(10)
        producer.abort_transaction(10)

    shop.simulation.run_command(abort_rows)
    restart_in_turn(shop, workers)
    expect_rows_in_key_order(shop)


SCENARIOS = {
    "waiting_rows": partial(switch_with_waiting_rows, 1),
    "waiting_rows_of_another_worker": partial(switch_with_waiting_rows, 2),
    "failing_function": partial(switch_with_failing_function, 2),
    "outbox_backlog": partial(switch_with_outbox_backlog, 1),
    "outbox_backlog_of_two_workers": partial(switch_with_outbox_backlog, 2),
    "aborted_rows": switch_after_aborted_rows,
}
play = partial(outbox_recovery.play, scenarios=SCENARIOS)
