"""Advice for committed offsets that are wrong or missing."""

from __future__ import annotations

import json
from collections import Counter
from functools import partial
from itertools import accumulate

from onceflow.engine.clients.kafka_clients import transactional_ids
from onceflow.engine.runtime.runtime import get_runtime
from onceflow.environment import env
from onceflow.ids import Partition
from onceflow.kafka.committed_offsets import OffsetAndMetadata
from onceflow.kafka.producer import fence_transactional_id
from onceflow.operate.reset import execute
from onceflow.operate.stopped_app import lockout
from onceflow.simulation.kafka.partition_log import Record
from simulation.advice.restores import relay
from simulation.advice.shop import CONFIG, PAYMENTS, balances, follows, interrupt, topic


def _lose_offsets_after_a_kill(shop):
    """Return the error, and the payments that the offset backup does not cover."""
    shop.work()
    shop.start()
    before = len(shop.kafka.records("payments"))
    shop.pay()
    shop.pay()
    recent = shop.kafka.records("payments")[before:]
    shop.worker.kill()
    shop.sleep(40)
    shop.kafka._broker.offsets["shop"].delete_all_offsets()
    shop.pay()
    shop.run("lag MODULE:APP -o json", 4)
    rows = json.loads(shop.output)["partitions"]
    saved = {row["partition"]: row["committed"] for row in rows if row["topic"] == "payments"}
    unsaved = [each for each in recent if each.offset >= saved[each.partition]]
    return shop.fail_to_start(), unsaved


@follows(
    "the offset backup is not exact", "their error message gives the command", "A reset without"
)
def expired_offsets_from_scratch(shop):
    error, _ = _lose_offsets_after_a_kill(shop)
    shop.run("reset MODULE:APP --keep-tables --to kept --execute", 4)
    shop.follow(error, "APP --execute")
    shop.work()


@follows("the offset backup is not exact")
def expired_offsets_with_kept_tables(shop):
    error, unsaved = _lose_offsets_after_a_kill(shop)
    shop.follow(error, "--keep-tables")
    assert "last minute of input before the kill" in error
    for each in unsaved:
        shop.expected[each.key.decode()] += int(each.value)
    shop.work()


def _lose_offsets_and_their_backup(shop):
    shop.work()
    stopped_ms = int(env.time() * 1000)
    shop.kafka._broker.offsets["shop"].delete_all_offsets()
    shop.kafka.delete_topic("shop-onceflow-positions")
    shop.pay()
    return shop.fail_to_start(shop.add_machine()), stopped_ms


@follows("has run before")
def state_without_offsets_from_scratch(shop):
    error, _ = _lose_offsets_and_their_backup(shop)
    shop.follow(error, "APP --execute")
    shop.work()


@follows("has run before")
def state_without_offsets_with_kept_tables(shop):
    error, stopped_ms = _lose_offsets_and_their_backup(shop)
    shop.follow(error, "--keep-tables", TIME=stopped_ms)
    shop.work()


def _rewind(shop):
    shop.work()
    shop.commit_offsets(dict.fromkeys(PAYMENTS, 1))
    shop.pay()
    return shop.fail_to_start()


@follows("Another tool has moved")
def rewound_offsets_are_undone(shop):
    shop.follow(_rewind(shop), "--keep-tables")
    shop.work()


@follows("Another tool has moved")
def rewound_offsets_are_undone_by_an_interrupted_reset(shop):
    error = _rewind(shop)
    shop.before(execute, "_empty_changelogs", interrupt)
    shop.follow(error, "--keep-tables", code=3)
    shop.follow(error, "--keep-tables")
    shop.work()


@follows("Another tool has moved")
def rewound_offsets_with_empty_tables(shop):
    shop.follow(_rewind(shop), "--offset")
    skipped = next(each for each in shop.kafka.records("payments") if each.partition == 0)
    shop.expected[skipped.key.decode()] -= int(skipped.value)
    shop.work()


def _with_windows(app):
    async def close(key, count):
        await closed.send(key=key[0], value=[key[1][0], count])

    balances(app)
    closed = topic(app, "closed")
    counts = app.Table("counts", default=int, on_window_close=close).tumbling(1, grace=0)

    @app.agent(topic(app, "payments"), name="count")
    async def count(stream):
        async for event in stream.events():
            counts[event.key] += 1


def _delete_unread_input(shop):
    lost = shop.pay()
    shop.expected -= lost
    for partition, end in shop.find_ends().items():
        shop.kafka.delete_records(partition, end)


@follows("were deleted before they were processed (by")
def deleted_input_is_skipped_with_the_listed_offsets(shop):
    shop.work()
    _delete_unread_input(shop)
    shop.pay()
    error = shop.fail_to_start()
    options = shop.follow(error, "reset", code=2).partition("add: ")[2]
    shop.follow(error, "reset", options)
    shop.work()


def _skip_deleted_sorted_records(shop, deleted):
    """Delete the start of a sorted partition, of which only the middle has been processed."""

    def accepts(cents):
        if cents == 8:
            raise ConnectionError("unavailable")

    declare = partial(relay, is_internal=False, order="time", transient=ConnectionError)
    shop.deploy(partial(declare, accepts=accepts))
    shop.start()
    at_ms = shop.kafka._broker.now_ms
    shop.kafka.network.stalled_partitions.add(PAYMENTS[0])
    for n in range(10):
        place = {"partition": n // 5, "timestamp_ms": at_ms + n}
        shop.kafka.append("payments", b"card0", b"%d" % 2**n, **place)
    shop.sleep(3)
    shop.stop()
    shop.kafka.network.stalled_partitions.clear()
    shop.stop(shop.start())
    assert [total for _, total in shop.read("totals")] == [1, 3, 7], shop.read("totals")
    last = shop.kafka.records("deposits")[deleted - 1]
    shop.kafka.delete_records(Partition("deposits", last.partition), last.offset + 1)
    shop.deploy(declare)
    assert "is not in the log" in shop.run("lag MODULE:APP", code=4)
    error = shop.fail_to_start()
    assert f"Offsets 0 to {last.offset} of deposits" in error, error
    options = shop.follow(error, "reset", code=2).partition("add: ")[2]
    shop.before(lockout, "_iter_final_records", interrupt)
    shop.follow(error, "reset", options, code=3)
    shop.follow(error, "reset", options)
    shop.start()
    shop.kafka.append("payments", b"card0", b"1024")
    shop.sleep(5)
    remaining = [cents for _, cents in shop.read("deposits")[deleted:]]
    expected = [*accumulate(sorted({1, 2, 4, *remaining}))]
    assert [total for _, total in shop.read("totals")] == expected, shop.read("totals")


@follows("is no longer in its log")
def input_that_is_deleted_under_a_running_worker_is_skipped(shop):
    shop.start()
    shop.expect_exact()
    shop.kafka.network.stalled_partitions.update(PAYMENTS)
    _delete_unread_input(shop)
    shop.kafka.network.stalled_partitions.clear()
    shop.pay()
    error = shop.read_exit()
    shop.follow(error, "reset", shop.follow(error, "reset", code=2).partition("add: ")[2])
    shop.work()


@follows()
def sorted_records_before_the_committed_position_are_deleted(shop):
    _skip_deleted_sorted_records(shop, 1)


@follows()
def sorted_records_are_deleted_with_some_processed_ones(shop):
    _skip_deleted_sorted_records(shop, 6)


@follows()
def sorted_records_are_all_deleted(shop):
    _skip_deleted_sorted_records(shop, 10)


def _run_to_end_after_a_kill(shop):
    """Return the log of an input whose only new record is aborted."""
    shop.start()
    shop.expect_exact()
    shop.worker.kill()
    shop.sleep(4)  # The rest of its session delays the next worker's takeover.
    log = shop.kafka._broker.topics["payments"].logs[0]
    log.append([Record(b"card0", b"1", 0, None)], 999)
    log.append_control_record(999, is_commit=False)
    shop.worker = shop.add_machine()
    shop.worker.start()
    shop.sleep(1)
    shop.worker.call(lambda app: get_runtime(app).bounded_run.run_to_end(), 60)
    return log


@follows()
def bounded_run_warns_if_it_cannot_pass_aborted_records(shop):
    logged = []
    shop.simulation.on_log.append(lambda record: logged.append(record.getMessage()))
    shop.deploy(balances, broker_session_timeout=45)
    _run_to_end_after_a_kill(shop)
    assert any("markers_not_passed" in each for each in logged), logged


@follows()
def bounded_run_passes_aborted_records_before_they_expire(shop):
    log = _run_to_end_after_a_kill(shop)
    assert shop.kafka.committed("shop")[PAYMENTS[0]].offset == log.high_watermark
    shop.stop()
    shop.kafka.delete_records(PAYMENTS[0], log.high_watermark)
    shop.work()


@follows("were deleted before they were processed (by")
def deleted_input_is_skipped_and_closed_windows_stay_closed(shop):
    shop.kafka.create_topic("closed", 1)
    shop.deploy(_with_windows)
    shop.pay(timestamp_ms=(first_ms := int(env.time() * 1000)))
    shop.work()
    assert shop.read("closed")
    _delete_unread_input(shop)
    starts = shop.find_ends()
    shop.pay(timestamp_ms=first_ms)
    shop.fail_to_start(shop.add_machine())
    shop.commit_offsets(starts)
    shop.work()
    windows = Counter((card, start) for card, (start, _) in shop.read("closed"))
    assert {*windows.values()} == {1}, windows


@follows("is not in the log")
def lag_reports_deleted_input(shop):
    shop.work()
    _delete_unread_input(shop)
    starts = [f"--offset {p.topic}:{p.number}={at}" for p, at in shop.find_ends().items()]
    shop.pay()
    shop.follow(shop.run("lag MODULE:APP", 4), "reset", *starts)
    shop.work()


def _truncate_input(shop):
    """Return the error, the processed payments that Kafka has lost, and the new end offsets."""
    shop.pay()
    ends, lost = shop.find_ends(), shop.pay()
    shop.start()
    shop.stop()
    for partition, end in ends.items():
        shop.kafka.truncate(partition, end)
    return shop.fail_to_start(), lost, ends


@follows("but its log ends at")
def truncated_input_from_scratch(shop):
    error, lost, _ = _truncate_input(shop)
    shop.follow(error, "APP --execute", "--accept lost_input")
    shop.expected -= lost
    shop.work()


@follows("but its log ends at")
def truncated_input_with_kept_tables(shop):
    error, _, ends = _truncate_input(shop)
    starts = [f"--offset {p.topic}:{p.number}={at}" for p, at in ends.items()]
    shop.pay()  # The offsets no longer show that the topic was truncated.
    assert "--accept repeated_input" in shop.follow(error, "--keep-tables", *starts, code=4)
    shop.follow(error, "--keep-tables", *starts, "--accept repeated_input")
    shop.work()


@follows("does not understand", "a damaged commit marker", "do not accept the committed offset")
def foreign_offset_metadata(shop):
    shop.work()
    for metadata in ("another program", shop.kafka.committed("shop")[PAYMENTS[0]].metadata[:6]):
        shop.commit_offsets(shop.find_ends(), metadata)
        assert "interrupted" not in shop.follow(shop.run("lag MODULE:APP", 4), "reset")
        shop.follow(shop.fail_to_start(), "reset")
        shop.work()


@follows("is not what this worker committed")
def offsets_changed_under_a_worker(shop):
    def change_and_fence(point):
        if point.replace("-", "_") == "before_commit":
            shop.simulation.environment.on_reach.remove(change_and_fence)
            for each in transactional_ids("shop", shop.worker.runtime.context.incarnation):
                fence_transactional_id(CONFIG, each, 10)
            moved = dict.fromkeys(PAYMENTS, OffsetAndMetadata(1, ""))
            shop.kafka._broker.offsets["shop"].commit_offsets(moved)

    shop.start()
    shop.pay()
    shop.simulation.environment.on_reach.append(change_and_fence)
    shop.pay()
    shop.follow(shop.read_exit(), "reset")
    shop.work()
