"""What happens to input records when a broker rejects their output after it was produced."""

from __future__ import annotations

import itertools

import pytest
from confluent_kafka import KafkaError

import onceflow
from harness.kafka.fake_clients import (
    AlreadyFailedProducer,
    EarlyRejectingProducer,
    LocallyRejectingProducer,
    RejectingProducer,
)
from onceflow.engine.failures import txn_error_attribution
from onceflow.engine.runtime.runtime import get_runtime
from onceflow.errors import ConfigError, SerializationError
from onceflow.kafka.cluster_inspection import TopicInspectionResult
from onceflow.testing import TopologyDriver
from onceflow.testing.driver import WorkerFailed
from onceflow.testing.memory_clients import create_client_factories

WORDS = ["one", "two", "three", "large", "five", "six", "seven"]


def is_large_output(entry):
    return len(entry.value or b"") > 100 and not entry.topic.endswith(("in", "positions"))


def is_large_copy(entry):
    return entry.topic == "copies" and is_large_output(entry)


def is_large_or_dead_letter(entry):
    return entry.topic.endswith("dead-letter") or is_large_output(entry)


def is_large_or_dead_letter_with_stack(entry):
    return bool(dict(entry.headers or ()).get("onceflow-stack")) or is_large_output(entry)


def first_record_of(topic):
    """Return a predicate that is true only once, for the first record of a topic."""
    seen = itertools.count()
    return lambda entry: entry.topic == topic and next(seen) == 0


async def refuse(
    driver,
    app,
    kind=RejectingProducer,
    is_rejected=is_large_output,
    code=KafkaError.MSG_SIZE_TOO_LARGE,
):
    """Let both producers of a driven app be of a kind."""
    plain, clients = create_client_factories(driver._log), get_runtime(app).clients
    clients.factories = plain._replace(
        transactional=lambda *_: kind(driver._log, is_rejected, code)
    )
    for _ in range(2):
        clients.alternate_producer()
        await clients.replace_producer()
    clients.transaction.begin()
    get_runtime(app).sender.attach_transaction(clients.transaction)


def shop(**settings):
    """An app that copies words; one of them becomes larger than its topics take."""
    app = onceflow.App("shop", topic_partitions=1, retry_backoff_ms=1, **settings)
    words = app.topic("in", key_type=str, value_type=str)
    copies = app.topic("copies", value_type=str)
    seen = app.topic("seen", value_type=str)
    state = app.Table("state", default=str)
    app.large_rows = False

    @app.agent(words)
    async def copy(stream):
        async for word in stream:
            is_large = word.startswith("large")
            await copies.send(value=word * 100 if is_large and not app.large_rows else word)
            state[word] = word * 100 if is_large and app.large_rows else word

    @app.agent(words)
    async def see(stream):
        async for word in stream:
            await seen.send(value=word)

    return app


async def test_records_of_a_batch_are_found_like_any_other(tmp_path):
    app = onceflow.App("lines", topic_partitions=1, on_error="dead_letter", retry_backoff_ms=1)
    copies = app.topic("copies", value_type=str)

    @app.agent(app.topic("in", key_type=bytes, value_type=bytes))
    async def copy(stream):
        async for batch in stream.batches():
            await copies.send_batch(
                [word * 100 if word == b"large" else word for word in batch.values]
            )

    async with TopologyDriver(app, tmp_path) as driver:
        await refuse(driver, app)
        await driver.feed_many("in", [(None, word.encode()) for word in WORDS])
        await driver.settle()
        assert values(driver, "copies") == [word for word in WORDS if word != "large"]
        assert [letter.value for letter in driver.outputs("lines-dead-letter")] == [b"large"]


def values(driver, topic):
    return [record.value.decode().strip('"') for record in driver.outputs(topic)]


@pytest.mark.parametrize(
    "kind", [RejectingProducer, LocallyRejectingProducer], ids=["Refusing", "Small"]
)
@pytest.mark.parametrize("large_rows", [False, True], ids=["send", "changelog"])
async def test_the_culprit_is_found_and_dead_lettered_only_for_its_agent(
    tmp_path, large_rows, kind
):
    app = shop(on_error="dead_letter")
    app.large_rows = large_rows
    async with TopologyDriver(app, tmp_path) as driver:
        await refuse(driver, app, kind)
        await driver.feed_many("in", [(None, word) for word in WORDS])
        await driver.settle()
        assert values(driver, "copies") == [word for word in WORDS if word != "large"]
        assert values(driver, "seen") == WORDS
        [letter] = driver.outputs("shop-dead-letter")
        assert letter.value == b'"large"'
        assert b"MSG_SIZE_TOO_LARGE" in dict(letter.headers)["onceflow-error"]


async def test_the_first_record_of_a_partition_is_dead_lettered_like_any_other(tmp_path):
    """Its epoch also writes the offset backup, into a transaction that accepts no more records."""
    app = onceflow.App("first", topic_partitions=1, on_error="dead_letter", retry_backoff_ms=1)

    @app.agent(app.topic("in", key_type=str, value_type=str))
    async def copy(stream):
        async for word in stream:
            await app.topic("copies", value_type=str).send(value=word * 100)

    async with TopologyDriver(app, tmp_path) as driver:
        await refuse(driver, app, EarlyRejectingProducer)
        await driver.feed("in", "large")
        await driver.settle()
        [letter] = driver.outputs("first-dead-letter")
        assert letter.value == b'"large"'


async def test_a_rejected_table_entry_without_a_known_writer_blocks_no_other_record(tmp_path):
    app = onceflow.App("hidden", topic_partitions=1, on_error="dead_letter", retry_backoff_ms=1)
    words = app.topic("in", key_type=str, value_type=str)
    state = {"of": app.Table("state", default=str)}

    async def write(stream):
        async for word in stream:
            state["of"][word] = word * 100 if word == "large" else word

    async def see(stream):
        async for _ in stream:
            pass

    for agent in (write, see):
        app.agent(words)(agent)
    async with TopologyDriver(app, tmp_path) as driver:
        await refuse(driver, app)
        await driver.feed_many("in", [(None, word) for word in WORDS])
        await driver.settle()
        assert driver.table("state") == {word: word for word in WORDS if word != "large"}


async def test_the_stop_policy_stops_the_worker_and_names_the_record(tmp_path):
    app = shop(on_error="stop")
    async with TopologyDriver(app, tmp_path) as driver:
        await refuse(driver, app)
        await driver.feed_many("in", [(None, word) for word in WORDS])
        with pytest.raises(WorkerFailed, match=r"copy failed on in\[0\] offset 3"):
            await driver.settle()


async def test_a_rejected_dead_letter_is_resent_without_its_stack_trace(tmp_path):
    app = shop(on_error="dead_letter")
    async with TopologyDriver(app, tmp_path) as driver:
        await refuse(driver, app, is_rejected=is_large_or_dead_letter_with_stack)
        await driver.feed("in", "large")
        await driver.settle()
        [letter] = driver.outputs("shop-dead-letter")
        assert (letter.value, dict(letter.headers)["onceflow-stack"]) == (b'"large"', b"")
        assert dict(letter.headers)["onceflow-offset"] == b"0"


async def test_a_dead_letter_waits_for_the_next_epoch_if_this_transaction_is_broken(tmp_path):
    app = onceflow.App("late", topic_partitions=1, on_error="dead_letter", retry_backoff_ms=1)

    @app.agent(app.topic("in", key_type=str, value_type=str))
    async def fail(stream):
        async for word in stream:
            raise ValueError(word)

    async with TopologyDriver(app, tmp_path) as driver:
        await refuse(driver, app, AlreadyFailedProducer, first_record_of("late-dead-letter"))
        await driver.feed("in", "bad")
        await driver.settle()
        assert values(driver, "late-dead-letter") == ["bad"]
        assert get_runtime(app).intake.poll.flight.records == 0


async def test_a_missing_acl_stops_the_worker_and_is_reported(tmp_path, monkeypatch):
    app = shop()

    async def examined(_admin, names):
        operations = {name: {"READ", *(["WRITE"] if name == "seen" else [])} for name in names}
        return {
            n: TopicInspectionResult(n, False, operations=frozenset(operations[n])) for n in names
        }

    monkeypatch.setattr(txn_error_attribution, "examine_topics", examined)
    async with TopologyDriver(app, tmp_path) as driver:
        await refuse(driver, app, code=KafkaError.TOPIC_AUTHORIZATION_FAILED)
        await driver.feed("in", "large")
        with pytest.raises(WorkerFailed, match="WRITE ACL is missing for: copies") as failed:
            await driver.settle()
        assert failed.value.exit_code == ConfigError.exit_code


async def test_a_rejected_send_without_a_record_fails_its_caller_and_blames_no_record(tmp_path):
    app = shop(on_error="dead_letter")
    async with TopologyDriver(app, tmp_path) as driver:
        await refuse(driver, app)
        await driver.feed("in", "one")
        sent = get_runtime(app).sender.send("copies", None, b"x" * 200)
        with pytest.raises(SerializationError, match="send to copies"):
            await driver.until(sent)
        await driver.settle()
        assert values(driver, "copies") == ["one"]
        assert not driver.outputs("shop-dead-letter")


async def test_sends_from_timers_do_not_hide_the_culprit(tmp_path, monkeypatch):
    """In each attempt, the rejected producer batch also contains a timer's send."""
    app = shop(on_error="dead_letter")
    async with TopologyDriver(app, tmp_path) as driver:
        await refuse(driver, app)
        sender = get_runtime(app).sender
        begin = sender.attach_transaction

        def begin_with_a_tick(transaction):
            begin(transaction)
            if not driver.outputs("shop-dead-letter"):
                sender.send("copies", None, b"tick")

        monkeypatch.setattr(sender, "attach_transaction", begin_with_a_tick)
        await driver.feed("in", "large")
        await driver.settle()
        [letter] = driver.outputs("shop-dead-letter")
        assert letter.value == b'"large"'


async def test_records_rejected_together_are_resent_in_batches_that_fit(tmp_path):
    app = shop(on_error="stop")
    async with TopologyDriver(app, tmp_path) as driver:
        await refuse(driver, app, is_rejected=first_record_of("copies"))
        driver._log._configs["copies"]["max.message.bytes"] = "50000"
        await driver.feed("in", "one")
        sent = get_runtime(app).sender.send("copies", None, b"tick")
        await driver.until(sent)
        await driver.settle()
        assert sorted(values(driver, "copies")) == ["one", "tick"]
        assert get_runtime(app).clients.batch_bytes < 50_000


@pytest.mark.parametrize(
    "kind", [RejectingProducer, EarlyRejectingProducer], ids=["Refusing", "Quick"]
)
@pytest.mark.parametrize("timers", [0, 3])
async def test_only_the_culprits_among_many_records_are_dead_lettered(tmp_path, kind, timers):
    app = onceflow.App("many", topic_partitions=3, on_error="dead_letter", retry_backoff_ms=1)
    copies = app.topic("copies", value_type=str)

    @app.agent(app.topic("in", key_type=str, value_type=str))
    async def copy(stream):
        async for word in stream:
            await copies.send(value=word * 100 if word.startswith("large") else word)

    words = [f"{'large' if n in {3, 4, 17, 29} else 'small'}{n}" for n in range(30)]
    async with TopologyDriver(app, tmp_path) as driver:
        await refuse(driver, app, kind, is_large_copy)
        await driver.feed_many("in", [(f"k{n % 5}", word) for n, word in enumerate(words)])
        sender = get_runtime(app).sender
        sent = [sender.send("copies", None, b"x" * 200) for _ in range(timers)]
        await driver.settle()
        for each in sent:
            with pytest.raises(SerializationError):
                await driver.until(each)
        assert sorted(values(driver, "copies")) == sorted(w for w in words if "small" in w)
        assert sorted(values(driver, "many-dead-letter")) == sorted(
            w for w in words if "large" in w
        )


async def test_a_window_callback_that_sends_too_much_stops_the_worker(tmp_path):
    app = onceflow.App("windows", topic_partitions=1)
    copies = app.topic("copies", value_type=str)

    async def closed(key, value):
        await copies.send(value="x" * 200)

    counts = app.Table("counts", default=int, on_window_close=closed).tumbling(10, expires=10)

    @app.agent(app.topic("in", key_type=str, value_type=str))
    async def count(stream):
        async for word in stream:
            counts[word] += 1

    async with TopologyDriver(app, tmp_path) as driver:
        await refuse(driver, app)
        for second in (1_000, 2_000):
            await driver.feed("in", "one", key="k", timestamp=second)
        with pytest.raises(WorkerFailed, match="sent by on_window_close"):
            await driver.settle()
