"""A static member continues when Kafka mistakes its own late request for another process's."""

from __future__ import annotations

import asyncio

import pytest
from confluent_kafka import TopicPartition

from harness.awaiting import until
from harness.kafka.fault_rules import Fault
from harness.kafka.poll_recorder import PollRecorder
from harness.kafka.proxy import KafkaProxy
from harness.kafka.topics import produce
from harness.kafka.wire_format import Api
from onceflow.errors import Unreachable
from onceflow.ids import Partition

pytestmark = pytest.mark.kafka


def was_fenced(reader):
    return any("fenced" in str(each) for each in reader.of("failure"))


async def reads_on_after_a_fence(reader, bootstrap, topic):
    """Wait until the member was fenced and has its partition again; check that it delivers."""
    await until(lambda: was_fenced(reader))
    assert [each for each in reader.of("failure") if not isinstance(each, Unreachable)] == []
    await until(lambda: reader.kinds()[-1] == "assigned")
    produce(bootstrap, topic, [{"value": b"after"}])
    await until(lambda: reader.records.get(Partition(topic, 0)) == [(0, b"after")])
    assert len(reader.of("lost")) == len(reader.of("assigned")) - 1


async def test_a_member_survives_a_join_request_that_arrives_after_its_retry(kafka, admin, unique):
    topic = unique("in")
    await admin.create_topic(topic, 1)
    with KafkaProxy(kafka.bootstrap) as proxy:
        late = proxy.rule(Api.JOIN_GROUP, Fault.HOLD_REQUEST)
        async with PollRecorder(proxy.bootstrap, unique("group"), worker_id="w") as reader:
            await reader.thread.subscribe([topic])
            await asyncio.to_thread(late.wait_hit)
            proxy.cut()
            await until(lambda: reader.of("assigned"))
            late.release()
            await reads_on_after_a_fence(reader, kafka.bootstrap, topic)


async def commit_during_a_rejoin(reader, proxy, topic):
    """Let the session expire, and commit while the response with the new member id is held."""
    losses = len(reader.of("lost"))
    proxy.block()
    await until(lambda: len(reader.of("lost")) > losses)
    joining = proxy.rule(Api.JOIN_GROUP, Fault.HOLD_RESPONSE)
    proxy.unblock()
    await asyncio.to_thread(joining.wait_answer)
    # As the commit of a strong read does that passed its check just before the session ended.
    place = TopicPartition(topic, 0, 0)
    commits = proxy.rule(Api.OFFSET_COMMIT, Fault.COUNT)
    reader.thread._commands.submit(lambda it: it.commit(offsets=[place]), "probe")
    await asyncio.to_thread(commits.wait_hit)
    joining.release()
    await until(lambda: reader.kinds()[-1] == "assigned")


async def test_a_member_survives_a_commit_that_arrives_after_it_got_a_new_member_id(
    kafka, admin, unique
):
    topic = unique("in")
    await admin.create_topic(topic, 1)
    with KafkaProxy(kafka.bootstrap) as proxy:
        named = {"worker_id": "w", "session_timeout_ms": 6000}
        async with PollRecorder(proxy.bootstrap, unique("group"), **named) as reader:
            await reader.thread.subscribe([topic])
            await until(lambda: reader.of("assigned"))
            # The commit fences nobody if the held join times out first, or its session expires.
            while not was_fenced(reader):
                await commit_during_a_rejoin(reader, proxy, topic)
            await reads_on_after_a_fence(reader, kafka.bootstrap, topic)


async def test_a_strong_read_commits_nothing_before_the_member_has_its_id(kafka, admin, unique):
    """A restarted worker gets a strong read while the group still lists its previous process."""
    topic, group = unique("in"), unique("group")
    await admin.create_topic(topic, 1)
    async with PollRecorder(kafka.bootstrap, group, worker_id="w") as last:
        await last.thread.subscribe([topic])
        await until(lambda: last.of("assigned"))
    with KafkaProxy(kafka.bootstrap) as proxy:
        commits = proxy.rule(Api.OFFSET_COMMIT, Fault.COUNT, times=2)
        async with PollRecorder(proxy.bootstrap, group, worker_id="w") as reader:
            reader.thread.commit_probe(TopicPartition(topic, 0, 1))
            await reader.thread.subscribe([topic])
            await until(lambda: reader.of("assigned") or reader.of("failure"))
            assert (commits.hits, reader.of("failure")) == (0, [])
            reader.thread.commit_probe(TopicPartition(topic, 0, 2))
            await until(lambda: commits.hits)
