"""Exports librdkafka's statistics as ``rdkafka_*`` Prometheus metrics.

The newest JSON document from each client's ``stats_cb`` is stored unparsed, which is cheap. It is
parsed only at scrape time. librdkafka's STATISTICS.md describes the fields. A metric is omitted if
the librdkafka version does not report its field.

The exported fields help to show whether the broker, the network or onceflow causes a fault. They
include the whole ``eos`` (exactly-once) section. Two things are left out on purpose:

- Partition -1, which is librdkafka's queue for messages that have no partition yet.
- ``consumer_lag``, which librdkafka cannot compute when offsets are committed in transactions. Use
  ``onceflow_offset_lag`` instead.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from typing import cast

import orjson
from prometheus_client import Metric
from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily
from prometheus_client.registry import Collector

from onceflow.limits import METRIC_SERIES_MAX
from onceflow.observe.metric_definitions import MetricKind, MetricSpec, define_metric

Statistics = Mapping[str, object]
"""librdkafka's statistics JSON parsed into a mapping, or a nested object within it."""

Document = Statistics | str | bytes
"""librdkafka's statistics of one client, either parsed or as raw JSON."""

_MS = 1e-3
_US = 1e-6


@dataclass(frozen=True, slots=True)
class StatisticsMetricMapping:
    """Maps the field at ``path`` in librdkafka's statistics JSON to a Prometheus metric.

    A string is exported as a label: ``"UP"`` becomes ``metric{state="UP"} 1``.
    """

    spec: MetricSpec
    path: tuple[str, ...]
    scale: float = 1.0


def _define_statistics_metric(
    series: str, meaning: str, *path: str, scale: float = 1.0
) -> StatisticsMetricMapping:
    return StatisticsMetricMapping(define_metric(f"rdkafka_{series}", meaning), path, scale)


CLIENT_FIELDS = (
    _define_statistics_metric(
        "queued_messages{client}", "Messages in the producer's queues.", "msg_cnt"
    ),
    _define_statistics_metric(
        "queued_bytes{client}", "Size of the messages in the producer's queues.", "msg_size"
    ),
    _define_statistics_metric(
        "queued_events{client}",
        "Events, such as delivery reports and errors, waiting for the worker to poll them.",
        "replyq",
    ),
    _define_statistics_metric("requests_sent_total{client}", "Requests sent to brokers.", "tx"),
    _define_statistics_metric(
        "responses_received_total{client}", "Responses received from brokers.", "rx"
    ),
    _define_statistics_metric("messages_sent_total{client}", "Messages sent to brokers.", "txmsgs"),
    _define_statistics_metric(
        "messages_received_total{client}", "Messages received from brokers.", "rxmsgs"
    ),
)
GROUP_FIELDS = (
    _define_statistics_metric(
        "group_state{client,state}",
        "1 for the current state of the consumer group client.",
        "state",
    ),
    _define_statistics_metric(
        "group_join_state{client,state}", "1 for the consumer's current join state.", "join_state"
    ),
    _define_statistics_metric(
        "group_rebalances_total{client}", "Rebalances seen by the client.", "rebalance_cnt"
    ),
    _define_statistics_metric(
        "group_assigned_partitions{client}",
        "Partitions assigned to the consumer.",
        "assignment_size",
    ),
    _define_statistics_metric(
        "group_rebalance_age_seconds{client}",
        "Time since the last rebalance.",
        "rebalance_age",
        scale=_MS,
    ),
)
EOS_FIELDS = (
    _define_statistics_metric(
        "eos_idempotence_state{client,state}",
        "1 for the current state of the idempotent producer.",
        "idemp_state",
    ),
    _define_statistics_metric(
        "eos_idempotence_state_age_seconds{client}",
        "Time since the state of the idempotent producer last changed.",
        "idemp_stateage",
        scale=_MS,
    ),
    _define_statistics_metric(
        "eos_transaction_state{client,state}",
        "1 for the current transaction state of the producer.",
        "txn_state",
    ),
    _define_statistics_metric(
        "eos_transaction_state_age_seconds{client}",
        "Time since the transaction state last changed.",
        "txn_stateage",
        scale=_MS,
    ),
    _define_statistics_metric(
        "eos_may_produce{client}", "1 while the transaction accepts messages.", "txn_may_enq"
    ),
    _define_statistics_metric(
        "eos_producer_id{client}", "Producer id; -1 if none is assigned.", "producer_id"
    ),
    _define_statistics_metric(
        "eos_producer_epoch{client}",
        "Kafka's producer epoch. Fencing increments it.",
        "producer_epoch",
    ),
    _define_statistics_metric(
        "eos_producer_ids_total{client}",
        "Producer ids acquired, including the first one at startup.",
        "epoch_cnt",
    ),
)
BROKER_FIELDS = (
    _define_statistics_metric(
        "broker_state{client,broker,state}",
        "1 for the current state of the broker connection.",
        "state",
    ),
    _define_statistics_metric(
        "broker_requests_waiting{client,broker}", "Requests waiting to be sent.", "outbuf_cnt"
    ),
    _define_statistics_metric(
        "broker_responses_awaited{client,broker}", "Requests in flight.", "waitresp_cnt"
    ),
    _define_statistics_metric(
        "broker_send_errors_total{client,broker}", "Errors while sending to the broker.", "txerrs"
    ),
    _define_statistics_metric(
        "broker_receive_errors_total{client,broker}",
        "Errors while receiving from the broker.",
        "rxerrs",
    ),
    _define_statistics_metric(
        "broker_retries_total{client,broker}", "Request retries.", "txretries"
    ),
    _define_statistics_metric(
        "broker_timeouts_total{client,broker}", "Requests that timed out.", "req_timeouts"
    ),
    _define_statistics_metric(
        "broker_connects_total{client,broker}", "Connection attempts.", "connects"
    ),
    _define_statistics_metric(
        "broker_disconnects_total{client,broker}", "Connections lost.", "disconnects"
    ),
    _define_statistics_metric(
        "broker_rtt_avg_seconds{client,broker}",
        "Mean round-trip time to the broker.",
        "rtt",
        "avg",
        scale=_US,
    ),
    _define_statistics_metric(
        "broker_rtt_p99_seconds{client,broker}",
        "99th percentile of the round-trip time to the broker.",
        "rtt",
        "p99",
        scale=_US,
    ),
    _define_statistics_metric(
        "broker_queue_p99_seconds{client,broker}",
        "99th percentile of the time that requests wait in the output queue.",
        "outbuf_latency",
        "p99",
        scale=_US,
    ),
    _define_statistics_metric(
        "broker_throttle_avg_seconds{client,broker}",
        "Mean time for which the broker throttled requests because of a quota.",
        "throttle",
        "avg",
        scale=_MS,
    ),
)
CONSUMED_FIELDS = (
    _define_statistics_metric(
        "partition_fetched{client,topic,partition}",
        "Fetched messages not yet consumed.",
        "fetchq_cnt",
    ),
    _define_statistics_metric(
        "partition_fetched_bytes{client,topic,partition}",
        "Size of the fetched messages not yet consumed.",
        "fetchq_size",
    ),
)
PRODUCED_FIELDS = (
    _define_statistics_metric(
        "partition_queued{client,topic,partition}", "Messages waiting to be sent.", "msgq_cnt"
    ),
    _define_statistics_metric(
        "partition_in_flight{client,topic,partition}",
        "Messages sent but not yet acknowledged.",
        "msgs_inflight",
    ),
)

STATISTICS_CATALOGUE: tuple[MetricSpec, ...] = tuple(
    field.spec
    for fields in (
        *(CLIENT_FIELDS, GROUP_FIELDS, EOS_FIELDS, BROKER_FIELDS),
        *(CONSUMED_FIELDS, PRODUCED_FIELDS),
    )
    for field in fields
)
"""The definitions of all ``rdkafka_*`` metrics."""


class RdkafkaStatisticsCollector(Collector):
    """A Prometheus collector that exports the latest librdkafka statistics of each client."""

    def __init__(self) -> None:
        self._latest: dict[str, Document] = {}

    def update(self, client: str, document: Document) -> None:
        """Store a client's latest statistics document, which must not be modified later."""
        self._latest[client] = document

    def remove_client(self, client: str) -> None:
        """Stop exporting the statistics of a closed client. An unknown client is ignored."""
        self._latest.pop(client, None)

    def collect(self) -> Iterator[Metric]:
        """Yield a Prometheus metric for each exported field that a Kafka client reports."""
        families: dict[str, CounterMetricFamily | GaugeMetricFamily] = {}
        for client, latest in self._latest.copy().items():
            document = _as_mapping(
                orjson.loads(latest) if isinstance(latest, str | bytes) else latest
            )
            _add_statistics_samples(families, CLIENT_FIELDS, document, client)
            _add_statistics_samples(
                families, GROUP_FIELDS, _get_statistics_block(document, "cgrp"), client
            )
            _add_statistics_samples(
                families, EOS_FIELDS, _get_statistics_block(document, "eos"), client
            )
            for name, broker in _get_statistics_block(document, "brokers").items():
                _add_statistics_samples(families, BROKER_FIELDS, _as_mapping(broker), client, name)
            fields = PRODUCED_FIELDS if document.get("type") == "producer" else CONSUMED_FIELDS
            for topic, block in _get_statistics_block(document, "topics").items():
                for number, partition in _get_statistics_block(
                    _as_mapping(block), "partitions"
                ).items():
                    if number != "-1":
                        _add_statistics_samples(
                            families, fields, _as_mapping(partition), client, topic, number
                        )
        yield from families.values()


def _as_mapping(value: object) -> Statistics:
    return cast("Statistics", value) if isinstance(value, Mapping) else {}


def _get_statistics_block(statistics: Statistics, name: str) -> Statistics:
    return _as_mapping(statistics.get(name))


def _add_statistics_samples(
    families: dict[str, CounterMetricFamily | GaugeMetricFamily],
    fields: tuple[StatisticsMetricMapping, ...],
    block: Statistics,
    *labels: str,
) -> None:
    """Add a sample to ``families`` for each of the ``fields`` that is present in ``block``.

    A metric gets at most ``METRIC_SERIES_MAX`` samples.
    """
    for field in fields:
        value: object = block
        for step in field.path:
            value = _as_mapping(value).get(step)
        if value is None:
            continue
        spec = field.spec
        family = families.get(spec.name)
        if family is None:
            make = CounterMetricFamily if spec.kind is MetricKind.COUNTER else GaugeMetricFamily
            family = families[spec.name] = make(spec.name, spec.meaning, labels=spec.labels)
        if len(family.samples) >= METRIC_SERIES_MAX:
            continue
        if isinstance(value, str):
            family.add_metric([*labels, value], 1)
        elif isinstance(value, int | float):
            family.add_metric(labels, value * field.scale)
