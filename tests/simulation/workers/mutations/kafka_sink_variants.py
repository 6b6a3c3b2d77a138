"""Broken variants of the Kafka sink's transactions."""

from __future__ import annotations

from simulation.workers.mutations.source import Edit, Mutation

MUTATIONS = (
    Mutation(
        "kafka-sink-ignores-competitor",
        "A stale owner commits although its successor's progress record precedes its own.",
        Edit("sinks.kafka.progress_log", "return False", "continue"),
        scenario="kafka_sink.late_stale_owner",
    ),
    Mutation(
        "kafka-sink-reads-stale-progress",
        "The progress is read only up to the last stable offset.",
        Edit("sinks.kafka.progress_log", "last = max(offsets, default=-1)", "last = -1"),
        scenario="kafka_sink.kill_behind_open_transaction",
    ),
    Mutation(
        "kafka-sink-does-not-fence",
        "A new owner waits until the transaction of its predecessor times out.",
        Edit("sinks.kafka.target", "fence_transactional_id(self._config,", "(self._config,"),
        scenario="kafka_sink.kill_in_transaction",
    ),
    Mutation(
        "kafka-sink-reuses-producer",
        "A producer continues after a repeated EndTxn, whose original ends its next transaction.",
        Edit("sinks.kafka.target", "ended.is_producer_unusable or ", ""),
        scenario="kafka_sink.late_request",
    ),
)
