"""Changes of ``compatibility`` with records in flight, for `test_compatibility_changes`."""

from __future__ import annotations

from functools import partial

from confluent_kafka import Producer

import onceflow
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


def make_app_with_timers(shop, *, has_outbox=False, has_function=False):
    app = onceflow.App("shop", topic_partitions=2, on_error="wait", **shop.settings)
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

    return app


def make_app_with_sends(shop):
    app = onceflow.App("shop", topic_partitions=2, **shop.settings)
    payments = app.topic("payments", key_type=str, value_serializer="json", idle_after=20)
    between = app.topic("between", key_type=str, value_serializer="json", internal=True)

    @app.agent(payments)
    async def forward(stream):
        async for key, number in stream.items():
            await between.send(key=key, value=number, partition=number // 2 % 2)

    @app.agent(between, order="time", sink=[shop.database.sink("two_phase")])
    async def store(stream):
        async for number in stream:
            yield {"id": number}

    return app


def start(shop, make_app, release, count):
    shop.settings = {"compatibility": release}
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


def restart_in_turn(shop, workers, release):
    shop.settings = {"compatibility": release}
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


def switch_with_waiting_rows(old, new, count, shop, **sinks):
    """One row is rejected, so its partition of the rows topic lags while the other one drains."""
    workers = start(shop, partial(make_app_with_timers, **sinks), old, count)
    shop.rejected.add(0)
    pay(shop)
    pay(shop)
    restart_in_turn(shop, workers, new)
    shop.rejected.clear()
    expect_rows_in_key_order(shop)


switch_with_failing_function = partial(switch_with_waiting_rows, has_outbox=True, has_function=True)
"""Under the behaviour of 0.3.0, the releases 0.4.0 and 0.5.0 write such rows directly."""


def switch_with_outbox_backlog(old, new, count, shop):
    workers = start(shop, partial(make_app_with_timers, has_outbox=True), old, count)
    shop.rejected.add(0)
    pay(shop)
    pay(shop)
    restart_in_turn(shop, workers, new)
    restart_in_turn(shop, workers[:1], new)  # The next owner has to continue the wait.
    shop.rejected.clear()
    expect_rows_in_key_order(shop)
    assert shop.events["callback_rows_rerouted"]
    expect_takeovers_without_wait(shop, workers, new)


def expect_takeovers_without_wait(shop, workers, release):
    shop.events.clear()
    shop.rejected.add(shop.sent)
    pay(shop)
    workers[0].kill()
    shop.sleep(20)
    restart_in_turn(shop, workers, release)
    shop.wait(lambda: len(shop.kafka.records(outbox_recovery.OUTBOX)) == shop.sent)
    assert not shop.events["callback_rows_rerouted"]
    assert bool(shop.events.pop("callback_rows_undelivered", 0)) == (release == "0.4.0")
    shop.rejected.clear()
    expect_rows_in_key_order(shop)
    shop.stop()
    assert not shop.events["callback_rows_undelivered"]


def restart_with_outbox_backlog(release, shop):
    workers = start(shop, partial(make_app_with_timers, has_outbox=True), release, 2)
    assert not shop.events["callback_rows_rerouted"]
    expect_takeovers_without_wait(shop, workers, release)


def take_back_from_earlier_release(shop):
    """A worker of 0.3.0 leaves the record of direct writes, which names the next owner."""
    make_app = partial(make_app_with_timers, has_outbox=True)
    [new] = start(shop, make_app, "0.4.0", 1)
    shop.settings = {"compatibility": "0.3.0"}
    old = shop.worker = shop.simulation.add_worker(partial(make_app, shop))
    old.start()
    shop.wait(lambda: old.runtime)
    old.runtime.outbox_sinks.list_writers_of = lambda _: []
    shop.sleep(15)
    shop.rejected = {*range(KEYS)}
    pay(shop)
    assert shop.kafka.records("shop-timers-rows")
    assert shop.events.pop("callback_rows_rerouted", 0) == 1  # The previous owner warns.
    shop.stop()
    shop.wait(lambda: shop.events["callback_rows_rerouted"])
    shop.sleep(3)
    restart_in_turn(shop, [new], "0.4.0")
    shop.sleep(10)
    assert len(shop.kafka.records(outbox_recovery.OUTBOX)) == shop.sent - KEYS // 2
    shop.rejected.clear()
    expect_rows_in_key_order(shop)


def switch_back_and_forth(shop):
    """Tasks move between workers of both behaviours, with and without a backlog or an outage."""
    rng = shop.simulation.scheduler.get_random("switches")
    workers = start(shop, partial(make_app_with_timers, has_outbox=True), "0.3.0", 2)
    for _ in range(6):
        shop.rejected = rng.choice((set(), shop.rejected, {shop.sent + rng.randrange(KEYS)}))
        pay(shop)
        restart_in_turn(shop, [rng.choice(workers)], rng.choice(("0.3.0", "0.4.0")))
        shop.database.is_available = False
        shop.sleep(rng.choice((0, 2)))
        shop.database.is_available = True
    shop.rejected.clear()
    expect_rows_in_key_order(shop)
    assert not any(each.code for worker in workers for each in worker.exits)


def switch_after_aborted_rows(shop):
    """No commit passes the end of another worker's partition, but no row waits there either."""
    workers = start(shop, make_app_with_timers, "0.3.0", 2)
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
    restart_in_turn(shop, workers, "0.4.0")
    expect_rows_in_key_order(shop)


def switch_with_held_records(count, shop):
    workers = start(shop, make_app_with_sends, "0.3.0", count)
    pay(shop)
    restart_in_turn(shop, workers, "0.4.0")
    assert len(shop.database.rows) < shop.sent
    shop.settings = {"compatibility": "0.3.0"}
    shop.stop()
    shop.start()
    expect_rows_in_key_order(shop)  # No further record has to release them.
    pay(shop)
    restart_in_turn(shop, workers, "0.3.0")
    expect_rows_in_key_order(shop)


SCENARIOS = {
    "waiting_rows": partial(switch_with_waiting_rows, "0.3.0", "0.4.0", 1),
    "waiting_rows_of_another_worker": partial(switch_with_waiting_rows, "0.3.0", "0.4.0", 2),
    "rejected_row_in_a_rollback": partial(switch_with_waiting_rows, "0.4.0", "0.3.0", 2),
    "function_to_direct_rows": partial(switch_with_failing_function, "0.3.0", "0.4.0", 2),
    "function_to_queued_rows": partial(switch_with_failing_function, "0.4.0", "0.3.0", 2),
    "outbox_backlog": partial(switch_with_outbox_backlog, "0.3.0", "0.4.0", 1),
    "outbox_backlog_of_two_workers": partial(switch_with_outbox_backlog, "0.3.0", "0.4.0", 2),
    "outbox_backlog_in_a_rollback": partial(switch_with_outbox_backlog, "0.4.0", "0.3.0", 1),
    "outbox_rollback_of_two_workers": partial(switch_with_outbox_backlog, "0.4.0", "0.3.0", 2),
    "outbox_with_queued_rows": partial(restart_with_outbox_backlog, "0.3.0"),
    "outbox_with_direct_rows": partial(restart_with_outbox_backlog, "0.4.0"),
    "outbox_after_earlier_release": take_back_from_earlier_release,
    "outbox_back_and_forth": switch_back_and_forth,
    "aborted_rows": switch_after_aborted_rows,
    "held_records": partial(switch_with_held_records, 1),
    "held_records_in_a_mixed_fleet": partial(switch_with_held_records, 2),
}
play = partial(outbox_recovery.play, scenarios=SCENARIOS)
