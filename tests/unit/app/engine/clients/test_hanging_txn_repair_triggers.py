"""When a worker looks for hanging transactions, and what it does if it cannot repair them."""

from __future__ import annotations

import pytest

import onceflow
from onceflow.engine.clients import hanging_txn_repair_triggers
from onceflow.engine.runtime.runtime import get_runtime
from onceflow.errors import ConfigError, Unreachable
from onceflow.ids import Partition
from onceflow.kafka.committed_offsets import OffsetsPending
from onceflow.kafka.hanging_transactions import BlockedPartition, BlockedPartitionsReport
from onceflow.kafka.transaction_admin import ListenerAddress
from onceflow.testing import TopologyDriver

NOTES, COPIES = Partition("notes", 0), Partition("copies", 0)
BLOCKED, OTHERS = frozenset({Partition("in", 0)}), frozenset({Partition("in", 1)})


@pytest.fixture
async def clients(tmp_path, monkeypatch):
    """The clients of a worker that has copied one record."""
    monkeypatch.setattr(hanging_txn_repair_triggers, "TAKEOVER_RETRY_S", 0)
    app = onceflow.App("hanging", topic_partitions=1)

    @app.agent(app.topic("words", value_type=int))
    async def read(stream):
        async for number in stream:
            await app.topic("copies").send(value=number)

    async with TopologyDriver(app, tmp_path) as driver:
        await driver.feed("words", 1)
        await driver.settle()
        yield get_runtime(app).clients


def surveying(clients, survey):
    """Answer each survey with ``survey(number)``; return the list of the surveyed topics."""
    asked = []

    async def find_blocked(_admin, _group, topics, _cleared):
        asked.append(set(topics))
        return survey(len(asked))

    clients.factories = clients.factories._replace(find_blocked=find_blocked)
    return asked


async def pending():
    raise OffsetsPending("app", BLOCKED, 5.0)


async def answered():
    return {}


@pytest.mark.parametrize(("read", "topic"), [(BLOCKED, "__consumer_offsets"), (NOTES, "notes")])
async def test_unrelated_successful_reads_do_not_delay_the_hanging_transaction_check(
    clients, monkeypatch, read, topic
):
    now_s, times_s = [0.0], []
    asked = surveying(clients, lambda _: times_s.append(now_s[0]) or BlockedPartitionsReport())
    with monkeypatch.context() as patch:
        patch.setattr(hanging_txn_repair_triggers.env, "monotonic", lambda: now_s[0])
        for now_s[0] in range(0, 45, 5):
            with pytest.raises(OffsetsPending):
                await clients.hanging_txns.read_and_repair_if_blocked(pending(), read)
            await clients.hanging_txns.read_and_repair_if_blocked(answered(), OTHERS)
    assert times_s == [5, 35]
    assert asked == [{topic}, {topic}]


async def test_a_replaced_producer_waits_for_the_leaders_of_the_written_topics(clients):
    asked = surveying(
        clients, lambda number: BlockedPartitionsReport(leaderless=[COPIES] if number == 1 else [])
    )
    await clients.hanging_txns.repair_own_transactions(["hanging.a.0"])
    assert len(asked) == 2
    assert {"copies", "__consumer_offsets"} <= asked[0]
    assert "words" not in asked[0]


@pytest.mark.parametrize(
    ("error", "in_sync_replicas", "attempts", "is_logged"),
    [
        (ConfigError("no ACL"), 1, 1, True),
        (ConfigError("no ACL"), 2, 1, False),
        (Unreachable("no answer"), 1, 5, True),
        (KeyError("unforeseen"), 1, 5, True),
    ],
)
async def test_a_failed_repair_is_bounded_and_never_raises(
    clients, monkeypatch, caplog, error, in_sync_replicas, attempts, is_logged
):
    async def has_transaction_log(_admin):
        raise error

    monkeypatch.setattr(
        "onceflow.kafka.hanging_transactions.has_transaction_log", has_transaction_log
    )
    blocked = {COPIES: BlockedPartition(ListenerAddress("127.0.0.1", 0), 1, in_sync_replicas)}
    asked = surveying(clients, lambda _: BlockedPartitionsReport(blocked))
    await clients.hanging_txns.repair_own_transactions(["hanging.a.0"])
    assert len(asked) == attempts
    assert ("transaction_forgotten" in caplog.text) is is_logged


async def test_a_producer_is_not_used_while_its_transaction_is_known_to_hang(clients, monkeypatch):
    async def complete(repair, _brokers, blocked):
        repair.hanging = set(blocked)
        raise ConfigError("no ACL to write the marker")

    async def has_transaction_log(_admin):
        return True

    monkeypatch.setattr(hanging_txn_repair_triggers, "HANGING_TXN_RECHECK_S", 0)
    monkeypatch.setattr(
        "onceflow.kafka.hanging_transactions.has_transaction_log", has_transaction_log
    )
    monkeypatch.setattr(
        "onceflow.kafka.hanging_transactions.HangingTxnRepair._complete_transactions", complete
    )
    blocked = {COPIES: BlockedPartition(ListenerAddress("127.0.0.1", 0), 1, 1)}
    asked = surveying(
        clients, lambda number: BlockedPartitionsReport(blocked if number < 20 else {})
    )
    await clients.hanging_txns.repair_own_transactions(["hanging.a.0"])
    assert len(asked) == 20
