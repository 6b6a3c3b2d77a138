"""Advice for a Kafka sink whose target topic has lost records."""

from __future__ import annotations

import json
from collections import Counter

from onceflow.ids import Partition
from onceflow.kafka.changelog_reader import read_to_end
from onceflow.kafka.configuration import ClientConfig
from onceflow.sinks import Kafka, KafkaRecord
from onceflow.sinks.kafka.topics import TargetTopics
from simulation.advice.shop import CARDS, follows, interrupt, topic
from simulation.workers.kafka_sink import MISSING_PARTITION, TARGET

PARTS = 20
"""The records per payment. Half of them are twins."""

LOSS = "To deliver the lost rows again"


def _declare(app):
    @app.agent(topic(app, "payments"), sink=[Kafka(TARGET, topic="ledger", name="ledger")])
    async def export(stream):
        async for card, cents in stream.items():
            records = [KafkaRecord(f"{cents} {n // 2}", key=card) for n in range(PARTS)]
            if (card, cents) == ("card0", 10):
                records.append(KafkaRecord("rejected", partition=MISSING_PARTITION))
            yield records


class _Ledger:
    """A target topic with two partitions, of which the first loses records."""

    def __init__(self, shop, config=None):
        self.shop, self.target = shop, shop.simulation.add_cluster(TARGET)
        self.target.create_topic("ledger", 2, config or {})
        shop.deploy(_declare, outbox_retention="5m")
        shop.start()
        shop.pay()
        shop.sleep(10)

    def read_partition(self, number):
        polls = read_to_end(ClientConfig(TARGET), Partition("ledger", number))
        return [
            each
            for runs, _ in polls
            for run in runs
            for each in zip(run.offsets, run.keys, run.values, strict=True)
        ]

    def read(self):
        return Counter(each[1:] for number in (0, 1) for each in self.read_partition(number))

    def lose_a_round(self):
        before = len(self.read_partition(0))
        self.shop.pay()
        delivered = self.read()
        self.target.truncate(Partition("ledger", 0), self.read_partition(0)[before][0])
        lost = delivered - self.read()
        assert 0 < lost.total() < PARTS * len(CARDS)
        return lost

    def expect(self, *, missing=0):
        self.shop.start()
        self.shop.pay()
        self.shop.sleep(40)
        found = self.read()
        assert self.shop.worker.process is not None
        assert set(found.values()) == {2}
        assert found.total() == PARTS * len(self.shop.read("payments")) - missing


@follows(LOSS)
def lost_target_records_are_delivered_again(shop):
    ledger = _Ledger(shop)
    ledger.lose_a_round()
    left = ledger.read_partition(0)
    shop.pay()
    shop.read_exit()
    shop.sleep(400)  # Longer than the outbox's retention.
    error = shop.fail_to_start()
    assert ledger.read_partition(0) == left
    shop.run("outbox status MODULE:APP")
    assert "went back" in shop.output
    assert "--to lost" in shop.run("outbox resume MODULE:APP --all --to latest --execute", code=2)
    shop.run("outbox resume MODULE:APP --to lost")
    assert ledger.read_partition(0) == left
    shop.follow(error, "--to lost")
    assert "No sink has lost rows" in shop.follow(error, "--to lost")
    ledger.expect()


@follows(LOSS)
def advice_is_followed_before_the_session_has_expired(shop):
    ledger = _Ledger(shop)
    ledger.lose_a_round()
    assert "leave the consumer group" in shop.follow(shop.read_exit(wait_s=0), "--to lost")
    ledger.expect()


@follows(LOSS)
def accepted_loss_of_an_idle_target_stays_accepted(shop):
    ledger = _Ledger(shop)
    accepted = ledger.lose_a_round().total()
    shop.follow(shop.read_exit(), "--to current")
    ledger.expect(missing=accepted)
    ledger.lose_a_round()
    shop.follow(shop.read_exit(), "--to lost")
    ledger.expect(missing=accepted)


@follows(LOSS)
def lost_records_of_a_compacted_target_are_not_guessed(shop):
    ledger = _Ledger(shop, {"cleanup.policy": "compact"})
    lost = ledger.lose_a_round()
    error = shop.read_exit()
    assert "compaction" in shop.follow(error, "--to lost", code=2)
    shop.follow(error, "--to current")
    shop.run("outbox resume MODULE:APP --all --to earliest --execute")
    shop.start()
    shop.wait(lambda: not lost - ledger.read())


@follows(LOSS)
def target_loses_records_after_the_outbox_was_trimmed(shop):
    ledger = _Ledger(shop)
    shop.sleep(400)
    shop.run("outbox status MODULE:APP -o json")
    assert all(each["start"] for each in json.loads(shop.output)["partitions"]), shop.output
    ledger.lose_a_round()
    shop.follow(shop.read_exit(), "--to lost")
    ledger.expect()


@follows(LOSS)
def expired_target_records_are_not_taken_for_lost(shop):
    ledger = _Ledger(shop, {"retention.ms": "5000"})
    ledger.target.clean_logs()
    ledger.lose_a_round()
    assert "retention may have deleted" in shop.follow(shop.read_exit(), "--to lost", code=2)


def _declare_routes(app):
    @app.agent(topic(app, "payments"), sink=[Kafka(TARGET, topic="ledger", name="ledger")])
    async def export(stream):
        async for name, numbers in stream.items():
            yield [KafkaRecord(name, partition=number) for number in numbers]


class _Routes(_Ledger):
    """An input record lists the target partitions that get its key as their value."""

    def __init__(self, shop, workers=1):
        self.shop, self.target = shop, shop.simulation.add_cluster(TARGET)
        self.target.create_topic("ledger", 3, {"retention.ms": "600000"})
        shop.deploy(_declare_routes, outbox_retention="5m")
        self.workers = [shop.start(), *(shop.start(shop.add_machine()) for _ in range(1, workers))]
        self.sent = [], [], []
        shop.sleep(20)

    def send(self, name, numbers, source=0):
        self.shop.kafka.append(
            "payments", name.encode(), json.dumps(numbers).encode(), partition=source
        )
        for number in numbers:
            self.sent[number].append(name)
        self.shop.sleep(2)

    def read_names(self, number):
        return [json.loads(value) for _, _, value in self.read_partition(number)]

    def lose(self, number, count=1):
        self.target.truncate(Partition("ledger", number), self.read_partition(number)[-count][0])

    def repair(self):
        self.shop.wait(lambda: all(each.process is None for each in self.workers))
        self.shop.follow(self.shop.read_exit(), "--to lost")
        self.workers = [self.shop.start()]
        self.shop.sleep(40)
        assert self.shop.worker.process is not None
        assert tuple(map(self.read_names, range(3))) == self.sent


@follows(LOSS)
def one_record_of_a_large_transaction_is_lost(shop):
    routes = _Routes(shop)
    routes.send("a", [0, 1, *[0] * 300])
    routes.lose(1)
    routes.send("b", [0, 1, *[0] * 300])
    routes.repair()


@follows(LOSS)
def another_worker_refills_the_lost_offsets(shop):
    routes = _Routes(shop, workers=2)
    routes.send("a", [0])
    routes.lose(0)
    routes.send("b", [0] * 5, source=1)
    routes.repair()


@follows(LOSS)
def target_loses_records_while_no_worker_runs(shop):
    routes = _Routes(shop)
    routes.send("a", [0, 1])
    shop.stop()
    routes.lose(1)
    shop.run("outbox status MODULE:APP")
    assert "went back" in shop.output
    shop.sleep(400)  # Longer than the outbox's retention.
    shop.start()
    routes.repair()


@follows(LOSS)
def equal_records_return_to_their_own_partitions(shop):
    routes = _Routes(shop)
    routes.send("a", [0, 1, 2])
    routes.lose(0)
    routes.repair()


@follows(LOSS)
def repeated_records_are_lost_again(shop):
    routes = _Routes(shop)
    routes.send("a", [0])
    routes.lose(0)
    routes.repair()
    routes.lose(0)
    routes.repair()


@follows(LOSS)
def expired_idle_partition_does_not_prevent_the_repair(shop):
    routes = _Routes(shop)
    routes.send("old", [2])
    shop.sleep(700)
    routes.target.clean_logs()
    routes.sent[2].clear()
    routes.send("a", [0])
    routes.lose(0)
    routes.repair()


@follows(LOSS)
def lost_commit_marker_matters_only_before_an_abort(shop):
    routes = _Routes(shop)

    def lose_marker():
        routes.target.truncate(Partition("ledger", 0), routes.read_partition(0)[-1][0] + 1)

    routes.send("a", [0])
    lose_marker()
    routes.send("b", [0])
    shop.sleep(40)
    assert routes.read_names(0) == ["a", "b"]
    lose_marker()
    shop.before(TargetTopics, "check_ids", interrupt)
    routes.send("c", [0])
    routes.repair()


@follows()
def retention_and_compaction_of_the_target_are_no_loss(shop):
    ledger = _Ledger(shop, {"cleanup.policy": "compact,delete", "retention.ms": "30000"})
    for _ in range(2):
        ledger.target.clean_logs()
        shop.stop()
        shop.start()
        shop.sleep(40)
    assert not ledger.read()
    shop.pay()
    assert ledger.read().total() == PARTS * len(CARDS)
