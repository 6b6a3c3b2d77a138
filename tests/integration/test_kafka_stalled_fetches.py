"""Clients recover after they have stored a leader epoch that never existed."""

from __future__ import annotations

import asyncio
import signal
from contextlib import asynccontextmanager, closing
from functools import partial
from itertools import accumulate

import pytest
from confluent_kafka.admin import AdminClient

from harness.awaiting import until
from harness.kafka.fault_rules import Fault
from harness.kafka.poll_recorder import PollRecorder
from harness.kafka.proxy import KafkaProxy
from harness.kafka.topics import fill
from harness.kafka.wire_format import WITH_ADDRESSES, Address, Api, with_one_new_leader
from harness.workers.app_workers import Program
from onceflow.ids import Partition
from onceflow.kafka import stalled_fetches
from onceflow.kafka.blocking_admin_requests import LogStartAndEndOffsets
from onceflow.kafka.changelog_reader import ChangelogReader
from onceflow.kafka.configuration import ClientConfig, ClientHooks, GroupProtocol
from onceflow.kafka.partitioner import partition_for

pytestmark = [pytest.mark.kafka, pytest.mark.long]

ALWAYS = 1_000_000
CLIENTS = ["reader", *GroupProtocol]

SOURCE = """
    import os

    import onceflow

    app = onceflow.App(
        os.environ["APP"], broker=os.environ["BROKER"],
        topic_partitions=int(os.environ.get("PARTITIONS", 1)),
        topic_replication_factor=1, consumer_auto_offset_reset="earliest",
    )
    inputs = app.topic(f"in-{app.conf.id}", key_type=str, value_type=int)
    sums = app.topic(f"out-{app.conf.id}", key_type=str, value_type=int)
    totals = app.Table("totals", default=int)

    @app.agent(inputs)
    async def add(stream):
        async for key, value in stream.items():
            totals[key] += value
            await sums.send(key=key, value=totals[key])
"""


def refresh_metadata(proxy):
    """Make a consumer ask for metadata. It ignores the response to a fetch from before a seek."""
    proxy.rule(Api.FETCH, Fault.NOT_LEADER, times=4)


@asynccontextmanager
async def reading(client, proxy, topic):
    """Read two partitions, and provide a function that returns the offsets read from each."""
    partitions = [Partition(topic, 0), Partition(topic, 1)]
    if client != "reader":
        hooks = ClientHooks(on_statistics=lambda _: None, statistics_interval_ms=200)
        async with PollRecorder(proxy.bootstrap, topic, protocol=client, hooks=hooks) as member:
            await member.thread.subscribe([topic])
            yield lambda: [[at for at, _ in member.records.get(p, ())] for p in partitions]
        return
    marks = dict.fromkeys(partitions, LogStartAndEndOffsets(0, 0))
    config, offsets = ClientConfig(proxy.bootstrap), [[], []]
    with closing(ChangelogReader(config, dict.fromkeys(partitions, 0), watermarks=marks)) as reader:

        def read():
            for run in reader.poll(100, 0.05):
                offsets[run.number] += run.offsets
            return offsets

        yield read


@pytest.fixture
async def topic(kafka, admin, unique, monkeypatch):
    """A topic with one record in each of two partitions. Consumers are checked often."""
    monkeypatch.setattr(stalled_fetches, "CHECK_INTERVAL_S", 2.0)
    name = unique("epoch")
    await admin.create_topic(name, 2)
    await fill(kafka.bootstrap, name, 2, 2)
    return name


@pytest.mark.parametrize("client", CLIENTS)
async def test_a_consumer_that_stops_after_some_records_is_replaced(kafka, topic, client, caplog):
    with KafkaProxy(kafka.bootstrap) as proxy:
        async with reading(client, proxy, topic) as read:
            await until(lambda: read() == [[0], [0]])
            rule = proxy.rule(Api.METADATA, Fault.FUTURE_EPOCH, times=ALWAYS)
            refresh_metadata(proxy)
            await until(lambda: rule.hits > 5)
            proxy.clear()
            await fill(kafka.bootstrap, topic, 2, 2)
            await until(lambda: all(len(each) >= 2 for each in read()))
            assert read() == [[0, 1], [0, 1]]
    assert "fetch_stalled" in caplog.text


@pytest.mark.parametrize("client", CLIENTS)
async def test_a_consumer_whose_first_fetch_keeps_failing_is_replaced(kafka, topic, client, caplog):
    with KafkaProxy(kafka.bootstrap) as proxy:
        proxy.rule(Api.METADATA, Fault.FUTURE_EPOCH, times=ALWAYS)
        async with reading(client, proxy, topic) as read:
            await until(lambda: read() == [[], [0]])
            proxy.clear()
            await until(lambda: all(read()))
            assert read() == [[0], [0]]
    assert "fetch_stalled" in caplog.text


@pytest.mark.parametrize("client", CLIENTS[:2])
@pytest.mark.parametrize("has_broker", [True, False])
async def test_no_consumer_is_replaced_without_a_leader(kafka, topic, client, has_broker, caplog):
    with KafkaProxy(kafka.bootstrap) as proxy:
        async with reading(client, proxy, topic) as read:
            await until(lambda: read() == [[0], [0]])
            if has_broker:
                rule = proxy.rule(Api.METADATA, Fault.NO_LEADER, times=ALWAYS)
                refresh_metadata(proxy)
                await until(lambda: rule.hits > 2)
            else:
                proxy.block()
            await fill(kafka.bootstrap, topic, 2, 2)
            outage = asyncio.ensure_future(asyncio.sleep(8 * stalled_fetches.CHECK_INTERVAL_S))
            await until(lambda: read() and outage.done())
            assert read()[0] == [0]
            assert "fetch_stalled" not in caplog.text
            proxy.clear()
            proxy.unblock()
            await until(lambda: read() == [[0, 1], [0, 1]])


async def test_a_worker_continues_with_exact_results(kafka, unique, tmp_path):
    name = unique("epoch")
    with KafkaProxy(kafka.bootstrap) as proxy:
        program = Program(tmp_path, SOURCE, bootstrap=proxy.bootstrap, app_id=name, static=True)
        worker = program.start("w0")
        program.bootstrap = kafka.bootstrap
        try:
            worker.wait_ready()
            program.send(f"in-{name}", [(b"a", b"1", 0, None)])
            program.wait_values(f"out-{name}", 1)
            sent = [1]
            # The worker's other clients may get all the faulty responses, and its consumer none.
            while "fetch_stalled" not in worker.log():
                rule = proxy.rule(Api.METADATA, Fault.FUTURE_EPOCH, times=ALWAYS)
                refresh_metadata(proxy)
                await until(lambda rule=rule: rule.hits > 10)
                proxy.clear()
                sent += [sent[-1] + 1, sent[-1] + 2]
                program.send(f"in-{name}", [(b"a", b"%d" % n, 0, None) for n in sent[-2:]])
                found = program.wait_values(f"out-{name}", len(sent))
                assert [int(value) for *_, value in found] == [*accumulate(sent)]
            assert len(sent) > 1
            assert worker.stop() == 0
        finally:
            program.stop_all()


async def test_results_stay_exact_after_fetches_with_leaderless_partitions(kafka, unique, tmp_path):
    """The client reads uninitialized memory, so it may continue, stall or crash."""
    name, count, rounds = unique("leaderless"), 4, 5
    keys = {partition_for(b"%d" % n, count): b"%d" % n for n in range(100)}.values()
    [node] = AdminClient({"bootstrap.servers": kafka.bootstrap}).list_topics(timeout=60).brokers
    with KafkaProxy(kafka.bootstrap, rewritten=WITH_ADDRESSES - {Api.API_VERSIONS}) as proxy:
        host, port = proxy.bootstrap.split(":")
        change = partial(with_one_new_leader, node=node, address=Address(host, int(port)))
        program = Program(tmp_path, SOURCE, bootstrap=proxy.bootstrap, app_id=name, static=True)
        direct = Program(tmp_path, SOURCE, bootstrap=kafka.bootstrap, app_id=name)
        start = partial(
            program.start, "w0", PARTITIONS=str(count), ONCEFLOW_KAFKA__DEBUG="metadata"
        )

        def read_output():
            if not (worker := program.workers[-1]).running:
                assert worker.wait() == signal.SIGSEGV, worker.tail()
                start()
            return direct.read(f"out-{name}", count)

        try:
            start().wait_ready()
            for n in range(1, rounds + 1):
                rule = proxy.rewrite(Api.FETCH, change, times=3)
                direct.send(f"in-{name}", [(key, b"%d" % n, None, None) for key in keys])
                await until(lambda: len(read_output()) >= n * count and rule.hits == 3)  # noqa: B023
            program.workers[-1].stop()
            output = direct.read(f"out-{name}", count)
        finally:
            program.stop_all()
    totals = {key: [] for key in keys}
    for *_, key, value in output:
        totals[key].append(int(value))
    assert list(totals.values()) == [list(accumulate(range(1, rounds + 1)))] * count
    assert any("METADATAUPDATE" in worker.log() for worker in program.workers)
