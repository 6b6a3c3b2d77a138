"""Client responses that look like offsets but are not."""

from concurrent.futures import Future
from types import SimpleNamespace

import pytest
from confluent_kafka import OFFSET_INVALID, TopicPartition

from onceflow.errors import Unreachable
from onceflow.ids import Partition
from onceflow.kafka import blocking_admin_requests
from onceflow.kafka.admin import KafkaAdmin
from onceflow.kafka.blocking_admin_requests import LATEST, list_offsets
from onceflow.kafka.configuration import ClientConfig

PLACE = Partition("in", 2)


class Answering:
    """A client that answers with one offset after the other, the last one for ever."""

    def __init__(self, *offsets):
        self.offsets = list(offsets)
        self.asked = []
        self.leaders = {}
        self.topic_id, self.leader = "first", 1

    def describe_topics(self, _, **__):
        self.asked.append("topics")
        partition = SimpleNamespace(id=2, leader=SimpleNamespace(id=self.leader), replicas=[1])
        answer = Future()
        answer.set_result(
            SimpleNamespace(
                topic_id=self.topic_id, partitions=[partition], authorized_operations=None
            )
        )
        return {PLACE.topic: answer}

    def await_result(self, future, _timeout_s):
        return future.result()

    def list_offsets(self, asked, **_):
        self.asked.append("offsets")
        offset = self.offsets.pop(0) if len(self.offsets) > 1 else self.offsets[0]
        answer = Future()
        answer.set_result(SimpleNamespace(offset=offset))
        return dict.fromkeys((TopicPartition(p.topic, p.partition) for p in asked), answer)


def test_an_invalid_offset_response_is_retried():
    client = Answering(OFFSET_INVALID, 30)
    assert list_offsets(client, {PLACE: LATEST}, 5.0) == {PLACE: 30}


def test_invalid_offsets_until_the_timeout_mean_unreachable_not_truncated():
    client = Answering(OFFSET_INVALID)
    with pytest.raises(Unreachable, match=r"in\[2\]"):
        list_offsets(client, {PLACE: LATEST}, 0.2)


def test_no_record_at_a_timestamp_is_a_valid_result():
    assert list_offsets(Answering(-1), {PLACE: LATEST}, 0.2) == {PLACE: -1}


def test_topic_metadata_is_requested_before_offsets():
    """A client without a connection would take seconds to discover the leaders by itself."""
    client = Answering(30)
    list_offsets(client, {PLACE: LATEST}, 5.0)
    assert client.asked == ["topics", "offsets"]


def test_known_leaders_are_queried_while_the_topics_are_described():
    client = Answering(30, 31)
    list_offsets(client, {PLACE: LATEST}, 5.0)
    assert list_offsets(client, {PLACE: LATEST}, 5.0) == {PLACE: 31}
    assert client.asked[2:] == ["offsets", "topics"]


@pytest.mark.parametrize("change", [{"leader": 2}, {"topic_id": "second"}])
def test_the_response_of_a_former_leader_is_ignored(change):
    client = Answering(30, 31, 40)
    list_offsets(client, {PLACE: LATEST}, 5.0)
    vars(client).update(change)
    assert list_offsets(client, {PLACE: LATEST}, 5.0) == {PLACE: 40}


async def test_a_cluster_may_have_no_id(monkeypatch):
    admin = KafkaAdmin(ClientConfig("localhost:1"))
    found = SimpleNamespace(cluster_id=None, brokers={})
    monkeypatch.setattr(
        blocking_admin_requests.InterruptibleAdminClient, "metadata", lambda *_: found
    )
    assert await admin.fetch_cluster_id() == ""
    admin.close()
