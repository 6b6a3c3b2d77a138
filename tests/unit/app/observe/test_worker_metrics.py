"""Each measurement arrives in the metric that it belongs to, and the exposition parses."""

from __future__ import annotations

import json
import threading

import pytest
from prometheus_client.parser import text_string_to_metric_families

from onceflow.observe import metric_definitions
from onceflow.observe.metric_definitions import CATALOGUE
from onceflow.observe.metrics import WorkerMetrics


class Clock:
    def __init__(self) -> None:
        self.at_s = 100.0

    def __call__(self) -> float:
        return self.at_s


def samples(metrics: WorkerMetrics) -> dict[tuple[str, ...], float]:
    families = text_string_to_metric_families(metrics.render_prometheus().decode())
    return {
        (sample.name, *(f"{k}={v}" for k, v in sorted(sample.labels.items()))): sample.value
        for family in families
        for sample in family.samples
    }


def test_an_update_adds_to_a_counter_sets_a_gauge_and_observes_in_a_histogram() -> None:
    metrics = WorkerMetrics()
    for value in (500, 20):
        metrics.update(metric_definitions.RECORDS_CONSUMED, value, "flights", 3)
        metrics.update(metric_definitions.OFFSET_LAG, value, "flights", 3)
        metrics.update(metric_definitions.RECORD_LATENCY, value)
    seen = samples(metrics)
    assert seen["onceflow_records_consumed_total", "partition=3", "topic=flights"] == 520
    assert seen["onceflow_offset_lag", "partition=3", "topic=flights"] == 20
    assert seen["onceflow_record_latency_seconds_count",] == 2
    assert seen["onceflow_record_latency_seconds_sum",] == 520


def test_each_metric_says_what_it_measures() -> None:
    lines = WorkerMetrics().render_prometheus().decode().splitlines()
    said = {line.split(" ", 3)[2]: line.split(" ", 3)[3] for line in lines if "# HELP" in line}
    for spec in CATALOGUE:
        assert said[spec.name] == spec.meaning


def test_wrong_labels_are_an_error() -> None:
    metrics = WorkerMetrics()
    for spec, labels in (
        (metric_definitions.DEAD_LETTERS, ()),
        (metric_definitions.DEAD_LETTERS, ("flights", 3)),
        (metric_definitions.STALL_SECONDS, ("flights",)),
    ):
        with pytest.raises(ValueError, match="label"):
            metrics.update(spec, 1, *labels)


def test_counters_labelled_by_an_enum_start_at_0() -> None:
    seen = samples(WorkerMetrics())
    assert seen["onceflow_transactions_total", "outcome=fenced"] == 0
    assert seen["onceflow_rebalances_total", "kind=lost"] == 0
    assert seen["onceflow_records_dropped_total", "reason=skipped"] == 0
    assert seen["onceflow_branches_resolved_total", "outcome=rolled_back"] == 0
    assert seen["onceflow_tasks", "role=active", "state=taking_over"] == 0


def test_the_lag_of_a_revoked_partition_is_removed_and_its_counters_stay() -> None:
    metrics = WorkerMetrics()
    for number in (0, 1):
        metrics.update(metric_definitions.OFFSET_LAG, 40, "flights", number)
        metrics.update(metric_definitions.TIME_LAG, 1.5, "flights", number)
        metrics.update(metric_definitions.RECORDS_CONSUMED, 7, "flights", number)
    metrics.remove_gauges(topic="flights", partition=0)
    metrics.remove_gauges(topic="flights", partition=0)
    left = {key[0] for key in samples(metrics) if "partition=0" in key}
    assert left == {"onceflow_records_consumed_total"}
    left = {key[0] for key in samples(metrics) if "partition=1" in key}
    assert left > {"onceflow_offset_lag", "onceflow_time_lag_seconds"}


def test_a_commit_counts_its_outcome_phases_and_gate_time() -> None:
    clock = Clock()
    metrics = WorkerMetrics(clock=clock)
    metrics.mark_transaction_empty()
    clock.at_s += 2.0
    assert samples(metrics)["onceflow_transaction_open_age_seconds",] == 2.0
    metrics.record_epoch_end("committed", {"process": 1.9, "flush": 0.1}, 0.5)
    seen = samples(metrics)
    assert seen["onceflow_transactions_total", "outcome=committed"] == 1
    assert seen["onceflow_transactions_total", "outcome=fenced"] == 0
    assert seen["onceflow_transaction_duration_seconds_sum", "phase=flush"] == 0.1
    assert seen["onceflow_commit_epoch_duration_seconds_sum",] == 2.0
    assert seen["onceflow_gate_closed_seconds_total",] == 0.5
    assert seen["onceflow_gate_closed_ratio",] == 0.25
    assert seen["onceflow_transaction_open_age_seconds",] == 0


def test_the_gate_closed_ratio_covers_only_its_window() -> None:
    clock = Clock()
    metrics = WorkerMetrics(clock=clock)
    clock.at_s += 50.0
    metrics.record_epoch_end("aborted", {}, 1.0)
    assert samples(metrics)["onceflow_gate_closed_ratio",] == pytest.approx(0.1)
    clock.at_s += 10.1
    assert samples(metrics)["onceflow_gate_closed_ratio",] == 0


def test_the_gauges_of_a_task_are_removed_with_it() -> None:
    metrics = WorkerMetrics()
    of_tasks = [spec for spec in CATALOGUE if spec.labels[:1] == ("task",)]
    for task in ("4_1", "4_2"):
        for spec in of_tasks:
            metrics.update(spec, 5, *(task, "counts")[: len(spec.labels)])
    metrics.remove_gauges(task="4_1")
    assert [key for key in samples(metrics) if "task=4_1" in key] == []
    left = {key[0] for key in samples(metrics) if "task=4_2" in key}
    assert left == {spec.name for spec in of_tasks}


def test_series_beyond_the_limit_are_folded_into_other_and_counted(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    metrics = WorkerMetrics()
    monkeypatch.setattr("onceflow.observe.metrics.METRIC_SERIES_MAX", 2)
    for number in range(5):
        metrics.update(metric_definitions.RECORDS_PRODUCED, 10, f"customer-{number}")
    seen = samples(metrics)
    assert seen["onceflow_records_produced_total", "topic=customer-1"] == 10
    assert seen["onceflow_records_produced_total", "topic=other"] == 30
    refused = ("onceflow_metric_series_refused_total", "metric=onceflow_records_produced_total")
    assert seen[refused] == 3


def test_every_catalogued_metric_is_in_the_exposition_with_its_help() -> None:
    metrics = WorkerMetrics()
    families = {
        f.name: f for f in text_string_to_metric_families(metrics.render_prometheus().decode())
    }
    for spec in CATALOGUE:
        family = families.get(spec.name) or families[spec.name.removesuffix("_total")]
        assert family.documentation == spec.meaning
    assert not any(name.endswith("_created") for name in families)
    assert "process_cpu_seconds" in families


def test_scrapes_meanwhile_neither_lose_counts_nor_fail() -> None:
    metrics = WorkerMetrics()

    def count() -> None:
        for number in range(2_000):
            metrics.update(metric_definitions.RECORDS_CONSUMED, 1, "flights", number % 50)
            metrics.record_epoch_end("committed", {"flush": 0.001}, 0.001)
            metrics.remove_gauges(topic="flights", partition=number % 50)

    threads = [threading.Thread(target=count) for _ in range(2)]
    for thread in threads:
        thread.start()
    while any(thread.is_alive() for thread in threads):
        metrics.render_prometheus()
    seen = samples(metrics)
    consumed = [v for k, v in seen.items() if k[0] == "onceflow_records_consumed_total"]
    assert sum(consumed) == 4_000


STATISTICS = json.loads("""
{"type": "producer", "msg_cnt": 3, "msg_size": 99, "replyq": 0, "tx": 11, "rx": 10,
 "brokers": {"h:1/1": {"state": "UP", "rtt": {"avg": 1500, "p99": 4000}, "req_timeouts": 2,
                       "throttle": {"avg": 20}}},
 "topics": {"flights": {"partitions": {"-1": {"msgq_cnt": 5},
                                      "0": {"msgq_cnt": 17, "fetchq_cnt": 0}}}},
 "cgrp": {"state": "up", "rebalance_cnt": 4, "rebalance_age": 2500},
 "eos": {"idemp_state": "Assigned", "txn_state": "InTransaction", "txn_stateage": 1200,
         "txn_may_enq": true, "producer_id": 7, "producer_epoch": 3, "epoch_cnt": 1}}
""")


@pytest.mark.parametrize("document", [STATISTICS, json.dumps(STATISTICS)])
def test_librdkafkas_statistics_become_metrics_in_base_units(document: dict | str) -> None:
    metrics = WorkerMetrics()
    metrics.statistics.update("producer-0", document)
    seen = samples(metrics)
    client = "client=producer-0"
    assert seen["rdkafka_eos_transaction_state", client, "state=InTransaction"] == 1
    assert seen["rdkafka_eos_transaction_state_age_seconds", client] == 1.2
    assert seen["rdkafka_eos_may_produce", client] == 1
    assert seen["rdkafka_eos_producer_epoch", client] == 3
    assert seen["rdkafka_group_rebalances_total", client] == 4
    assert seen["rdkafka_broker_rtt_p99_seconds", "broker=h:1/1", client] == pytest.approx(0.004)
    assert seen["rdkafka_broker_timeouts_total", "broker=h:1/1", client] == 2
    assert seen["rdkafka_partition_queued", client, "partition=0", "topic=flights"] == 17
    assert not any(key[0] == "rdkafka_partition_fetched" for key in seen)
    assert not any("partition=-1" in key for key in seen)


def test_a_consumer_exports_fetch_metrics_and_no_producer_metrics() -> None:
    metrics = WorkerMetrics()
    metrics.statistics.update("consumer", {**STATISTICS, "type": "consumer"})
    names = {key[0] for key in samples(metrics) if "topic=flights" in key}
    assert names == {"rdkafka_partition_fetched"}


def test_a_closed_clients_statistics_vanish() -> None:
    metrics = WorkerMetrics()
    metrics.statistics.update("producer-0", STATISTICS)
    metrics.statistics.update("consumer", {})
    metrics.statistics.remove_client("producer-0")
    metrics.statistics.remove_client("producer-0")
    assert not any(key[0].startswith("rdkafka_") for key in samples(metrics))
