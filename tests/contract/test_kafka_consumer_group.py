"""Consumer groups, as onceflow relies on them, on a real and on the simulated Kafka."""

from __future__ import annotations

import pytest
from confluent_kafka import OFFSET_INVALID, TopicPartition

from harness.kafka.contract import (
    QUIET_S,
    TIMEOUT_S,
    both_protocols,
    contract,
    failure,
    result,
    summary,
    take,
    wait_until,
)
from onceflow.environment import env
from onceflow.kafka.blocking_admin_requests import CONSUMER_OFFSETS_TOPIC
from onceflow.kafka.configuration import GroupProtocol
from onceflow.kafka.errors import is_instance_id_fenced, is_instance_id_unreleased
from onceflow.kafka.group_membership import IDLE_S, EmptyAssignmentDetector

CLASSIC, CONSUMER = GroupProtocol.CLASSIC, GroupProtocol.CONSUMER


def send_offset(broker, topic, group_metadata):
    """Describe the error of a transaction that commits an offset; None if it has committed."""
    producer = broker.producer()
    rows = [TopicPartition(topic, 0, 5, "marker")]
    error = failure(producer.send_offsets_to_transaction, rows, group_metadata, TIMEOUT_S)
    (producer.abort_transaction if error else producer.commit_transaction)(TIMEOUT_S)
    return error


def commit_offset(consumer, topic, offset=5):
    rows = [TopicPartition(topic, 0, offset, "note")]
    return failure(consumer.commit, offsets=rows, asynchronous=False)


def group_of(broker):
    return result(broker.admin.describe_consumer_groups([broker.group], request_timeout=60))


def share(first, second):
    """Poll two members until both have partitions."""
    wait_until(lambda: first.owned and second.owned, first, second)


@contract()
@both_protocols
def test_a_single_member_gets_all_partitions_and_returns_them_when_it_closes(broker, protocol):
    topic = broker.topic(2)
    broker.fill(topic, b"a", b"b")
    member = broker.joined(topic, protocol=protocol)
    wait_until(lambda: len(member.messages) == 2, member)
    assert summary(member.messages) == [(0, b"a"), (1, b"b")]

    group = group_of(broker)
    (described,) = group.members
    assert group.state.name == "STABLE"
    assert described.member_id == member.consumer.memberid()
    assert (described.client_id, described.group_instance_id) == ("onceflow", None)
    assert {(p.topic, p.partition) for p in described.assignment.topic_partitions} == member.owned

    member.close()
    assert member.events == [("assign", [0, 1]), ("revoke", [0, 1])]
    wait_until(lambda: group_of(broker).state.name == "EMPTY")
    assert broker.committed(topic) == (OFFSET_INVALID, None)


@contract()
def test_a_classic_rebalance_revokes_everything_and_assigns_ranges_by_instance_id(broker):
    topics = broker.topic(3), broker.topic(3)
    first = broker.joined(*topics, worker_id="b")
    second = broker.member(*topics, worker_id="a")
    share(first, second)

    assert first.events == [("assign", [0, 1, 2]), ("revoke", [0, 1, 2]), ("assign", [2])]
    assert second.events == [("assign", [0, 1])]
    assert first.owned == {(topic, 2) for topic in topics}
    assert second.owned == {(topic, number) for topic in topics for number in (0, 1)}


@contract()
def test_an_incremental_rebalance_moves_only_some_partitions_and_keeps_topics_together(broker):
    topics = broker.topic(4), broker.topic(4)
    first = broker.joined(*topics, protocol=CONSUMER)
    second = broker.member(*topics, protocol=CONSUMER)
    share(first, second)

    moved = sorted({number for _, number in second.owned})
    assert moved in ([0, 1], [2, 3])
    assert second.owned == {(topic, number) for topic in topics for number in moved}
    assert len(first.owned) == 4
    assert not first.owned & second.owned
    assert first.events == [("assign", [0, 1, 2, 3]), ("revoke", moved), ("assign", [])]

    second.close()
    wait_until(lambda: len(first.owned) == 8, first)
    assert first.events[-1] == ("assign", moved)


@contract(pytest.mark.long)
@both_protocols
def test_partitions_move_only_after_their_owner_has_polled(broker, protocol):
    topic = broker.topic(2)
    busy = broker.joined(topic, protocol=protocol)
    waiting = broker.member(topic, protocol=protocol)
    wait_until(lambda: len(group_of(broker).members) == 2, waiting)
    waiting.consumer.consume(1, 2 * QUIET_S)
    assert not waiting.owned

    # The owner can still commit what it has processed.
    assert send_offset(broker, topic, busy.metadata) is None
    share(busy, waiting)
    assert len(busy.owned) == len(waiting.owned) == 1


@contract(pytest.mark.long)
def test_kept_partitions_keep_their_position_and_pause_in_an_incremental_rebalance(broker):
    topic = broker.topic(4)
    first = broker.joined(topic, protocol=CONSUMER)
    first.consumer.pause([TopicPartition(topic, 1), TopicPartition(topic, 3)])
    for number in range(4):
        broker.fill(topic, b"before", partition=number)
    wait_until(lambda: len(first.messages) == 2, first)
    share(first, broker.member(topic, protocol=CONSUMER))

    first.messages.clear()
    for number in range(4):
        broker.fill(topic, b"after", partition=number)
    wait_until(lambda: first.messages, first)
    first.messages += first.consumer.consume(10, 1.5)
    assert summary(first.messages) == [(1, b"after")]


@contract(pytest.mark.long)
def test_a_pending_revocation_overtakes_fetched_records(broker):
    topic = broker.topic()
    broker.fill(topic, b"a", b"b")
    busy = broker.member(topic)
    assert summary(take(busy.consumer, 1)) == [(0, b"a")]
    broker.member(topic)
    wait_until(lambda: len(group_of(broker).members) == 2)
    env.sleep(2)

    busy.poll()
    assert busy.events[:2] == [("assign", [0]), ("revoke", [0])]
    assert summary(busy.messages)[:1] != [(1, b"b")]


@contract(pytest.mark.long)
def test_a_classic_member_without_partitions_gets_an_empty_assignment(broker):
    topic = broker.topic()
    owner = broker.joined(topic, worker_id="a")
    idle = broker.member(topic, worker_id="b")
    wait_until(lambda: idle.events and len(owner.events) == 3, owner, idle)
    assert idle.events == [("assign", [])]


@contract()
def test_only_the_group_metadata_shows_that_an_incremental_member_is_idle(broker):
    topic = broker.topic()

    def has_joined(consumer):
        idle, metadata = EmptyAssignmentDetector(), consumer.consumer_group_metadata()
        return idle.is_idle(metadata, 0.0) or idle.is_idle(metadata, IDLE_S)

    assert not has_joined(broker.outsider())
    owner = broker.joined(topic, protocol=CONSUMER)
    other = broker.member(topic, protocol=CONSUMER)
    wait_until(lambda: has_joined(other.consumer), owner, other)
    other.consumer.consume(1, QUIET_S)
    assert other.events == []
    assert owner.events == [("assign", [0])]


@contract(pytest.mark.long)
@both_protocols
def test_a_new_subscription_assigns_the_new_topic(broker, protocol):
    old, new = broker.topic(), broker.topic()
    member = broker.joined(old, protocol=protocol)
    member.subscribe([old, new])
    wait_until(lambda: member.owned == {(old, 0), (new, 0)}, member)
    revoked = [("revoke", [0])] if protocol is CLASSIC else []
    assert member.events == [("assign", [0]), *revoked, ("assign", [0])]


@contract(pytest.mark.long)
@both_protocols
def test_only_a_classic_member_reports_a_subscribed_topic_that_does_not_exist(broker, protocol):
    topic = broker.topic()
    member = broker.joined(topic, f"{topic}-missing", protocol=protocol)
    member.messages += member.consumer.consume(1, QUIET_S)
    expected = ["UNKNOWN_TOPIC_OR_PART"] if protocol is CLASSIC else []
    assert [error.name() for error in member.errors] == expected
    assert member.owned == {(topic, 0)}


@contract()
def test_a_transaction_with_the_group_metadata_of_an_earlier_generation_is_abortable(broker):
    topic = broker.topic(2)
    first = broker.joined(topic)
    stale = first.metadata
    share(first, broker.member(topic))

    assert send_offset(broker, topic, stale) == "ILLEGAL_GENERATION abortable"
    assert broker.committed(topic) == (OFFSET_INVALID, None)
    assert send_offset(broker, topic, first.metadata) is None
    assert broker.committed(topic) == (5, "marker")


@contract(pytest.mark.long)
def test_an_earlier_member_epoch_is_accepted_only_for_partitions_that_the_member_kept(broker):
    topic = broker.topic(2)
    first = broker.joined(topic, protocol=CONSUMER)
    stale = first.metadata
    second = broker.member(topic, protocol=CONSUMER)
    share(first, second)

    ((_, kept),), ((_, moved),) = first.owned, second.owned
    send = broker.producer().send_offsets_to_transaction
    assert failure(send, [TopicPartition(topic, kept, 1)], stale, TIMEOUT_S) is None
    error = failure(send, [TopicPartition(topic, moved, 1)], stale, TIMEOUT_S)
    assert error == "ILLEGAL_GENERATION abortable"


@contract(pytest.mark.long)
@both_protocols
def test_a_transaction_with_the_group_metadata_of_a_former_member_is_abortable(broker, protocol):
    topic = broker.topic()
    member = broker.joined(topic, protocol=protocol)
    member.close()
    wait_until(lambda: not group_of(broker).members)
    assert send_offset(broker, topic, member.metadata) == "UNKNOWN_MEMBER_ID abortable"


@contract()
def test_pending_offsets_commit_even_after_their_member_has_left(broker):
    topic = broker.topic()
    member = broker.joined(topic)
    producer = broker.producer()
    rows = [TopicPartition(topic, 0, 5, "zombie")]
    producer.send_offsets_to_transaction(rows, member.metadata, TIMEOUT_S)
    member.close()
    broker.joined(topic)

    producer.commit_transaction(TIMEOUT_S)
    assert broker.committed(topic) == (5, "zombie")


@contract()
@both_protocols
def test_a_commit_from_outside_needs_an_empty_group_or_a_transaction(broker, protocol):
    topic = broker.topic()
    outsider = broker.outsider()
    assert commit_offset(outsider, topic, 1) is None
    assert group_of(broker).state.name == "EMPTY"

    broker.joined(topic, protocol=protocol)
    assert commit_offset(outsider, topic, 2) == "UNKNOWN_MEMBER_ID"
    assert broker.committed(topic) == (1, "note")
    assert send_offset(broker, topic, outsider.consumer_group_metadata()) is None
    assert broker.committed(topic) == (5, "marker")


@contract()
@both_protocols
def test_a_member_can_commit_an_offset_of_a_partition_that_it_does_not_own(broker, protocol):
    member = broker.joined(broker.topic(), protocol=protocol)
    member.consumer.commit(
        offsets=[TopicPartition(CONSUMER_OFFSETS_TOPIC, 0, 0, "note")], asynchronous=True
    )
    reader = broker.outsider()
    rows = [TopicPartition(CONSUMER_OFFSETS_TOPIC, 0)]
    wait_until(lambda: reader.committed(rows, TIMEOUT_S)[0].metadata == "note", member)


@contract()
def test_a_commit_for_an_unknown_topic_fails(broker):
    missing = f"{broker.group}-missing"
    assert commit_offset(broker.outsider(), missing) == "UNKNOWN_TOPIC_OR_PART"
    assert broker.committed(missing) == (OFFSET_INVALID, None)


@contract(pytest.mark.long)
@both_protocols
def test_a_restarted_static_member_gets_its_partitions_without_a_rebalance(broker, protocol):
    topic = broker.topic(2)
    other = broker.joined(topic, protocol=protocol, worker_id="a")
    before = broker.member(topic, protocol=protocol, worker_id="b")
    share(other, before)
    owned, events = set(before.owned), list(other.events)
    before.close()
    assert {each.group_instance_id for each in group_of(broker).members} == {"a", "b"}

    after = broker.member(topic, protocol=protocol, worker_id="b")
    share(other, after)
    assert after.owned == owned
    assert other.events == events
    assert send_offset(broker, topic, other.metadata) is None


@contract()
def test_a_restarted_static_member_gets_its_old_topics_whatever_it_subscribes_to(broker):
    old, new = broker.topic(), broker.topic()
    broker.joined(old, worker_id="a").close()
    assert broker.joined(old, new, worker_id="a").owned == {(old, 0)}


@contract()
def test_a_static_member_leaves_the_classic_group_when_it_unsubscribes(broker):
    member = broker.joined(broker.topic(), worker_id="a")
    member.consumer.unsubscribe()
    wait_until(lambda: not member.consumer.memberid(), member)
    assert member.events == [("assign", [0]), ("revoke", [0])]
    wait_until(lambda: not group_of(broker).members)


@contract()
def test_a_classic_group_fences_the_older_member_with_an_instance_id(broker):
    topic = broker.topic()
    older = broker.joined(topic, worker_id="a")
    newer = broker.joined(topic, worker_id="a")
    assert newer.owned == {(topic, 0)}

    wait_until(lambda: older.errors, older)
    assert older.errors[0].name() == "_FATAL"
    assert is_instance_id_fenced(older.errors[0])
    assert older.consumer.memberid()
    assert send_offset(broker, topic, older.metadata) == "FENCED_INSTANCE_ID abortable"
    older.close()
    assert older.events == [("assign", [0])]


@contract()
def test_an_incremental_group_rejects_the_newer_member_with_an_instance_id(broker):
    topic = broker.topic()
    older = broker.joined(topic, protocol=CONSUMER, worker_id="a")
    newer = broker.member(topic, protocol=CONSUMER, worker_id="a")
    wait_until(lambda: newer.errors, older, newer)

    assert newer.errors[0].name() == "_FATAL"
    assert is_instance_id_unreleased(newer.errors[0])
    assert newer.events == []
    assert send_offset(broker, topic, older.metadata) is None


SHORT_SESSIONS = {"group.consumer.session.timeout.ms": "10000"}
SHORT_INTERVALS = {"session_timeout_ms": 3000, "max_poll_interval_ms": 3000}


def assert_rejoins_after_max_poll_interval(member):
    wait_until(lambda: len(member.events) == 3, member)
    assert member.events == [("assign", [0]), ("lost", [0]), ("assign", [0])]
    assert [error.name() for error in member.errors] == ["_MAX_POLL_EXCEEDED"]


@contract(pytest.mark.long)
@pytest.mark.parametrize("worker_id", [None, "a"], ids=["dynamic", "static"])
def test_a_classic_member_that_does_not_poll_is_removed_and_joins_again(broker, worker_id):
    topic = broker.topic()
    member = broker.joined(topic, worker_id=worker_id, **SHORT_INTERVALS)
    wait_until(lambda: not group_of(broker).members)
    assert send_offset(broker, topic, member.metadata) == "UNKNOWN_MEMBER_ID abortable"
    assert_rejoins_after_max_poll_interval(member)


@contract(pytest.mark.long, broker_settings=SHORT_SESSIONS)
def test_an_incremental_member_that_does_not_poll_stays_until_its_session_ends(broker):
    member = broker.joined(broker.topic(), protocol=CONSUMER, **SHORT_INTERVALS)
    env.sleep(5)
    assert len(group_of(broker).members) == 1
    wait_until(lambda: not group_of(broker).members)
    assert_rejoins_after_max_poll_interval(member)


def expire_session(broker, **options):
    """Isolate a member until another one has its partitions, then let it return."""
    topic = broker.topic(2)
    host = broker.remote()
    isolated = host.joined(topic, **options)
    stale = isolated.metadata
    host.isolate()
    successor = broker.member(topic, protocol=options["protocol"])
    wait_until(lambda: len(successor.owned) == 2, successor)
    assert send_offset(broker, topic, stale) == "UNKNOWN_MEMBER_ID abortable"
    return host, isolated, successor


@contract(pytest.mark.long)
def test_an_isolated_classic_member_notices_the_end_of_its_session(broker):
    host, isolated, successor = expire_session(
        broker, protocol=CLASSIC, worker_id="a", session_timeout_ms=2000
    )
    wait_until(lambda: not isolated.owned, isolated)
    assert isolated.events == [("assign", [0, 1]), ("lost", [0, 1])]
    assert not isolated.consumer.memberid()

    host.heal()
    share(isolated, successor)
    assert len(isolated.owned) == len(successor.owned) == 1


@contract(pytest.mark.long, broker_settings=SHORT_SESSIONS)
def test_an_isolated_incremental_member_keeps_its_partitions_until_it_reconnects(broker):
    host, isolated, successor = expire_session(broker, protocol=CONSUMER)
    isolated.consumer.consume(1, 1.0)
    assert isolated.events == [("assign", [0, 1])]

    host.heal()
    wait_until(lambda: len(isolated.owned) == len(successor.owned) == 1, isolated, successor)
    assert isolated.events[1] == ("lost", [0, 1])


@contract(pytest.mark.long)
def test_a_closed_static_member_keeps_its_partitions_until_its_session_ends(broker):
    topic = broker.topic()
    member = broker.joined(topic, worker_id="a", session_timeout_ms=3000)
    closed_s = env.monotonic()
    member.close()
    assert broker.joined(topic, worker_id="b").owned == {(topic, 0)}
    assert env.monotonic() - closed_s > 2.0


@contract()
def test_a_group_that_does_not_exist_is_described_as_dead(broker):
    group = group_of(broker)
    assert (group.state.name, group.members) == ("DEAD", [])
