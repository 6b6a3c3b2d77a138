"""All communication with Kafka's brokers, mostly through confluent_kafka.

Code outside this package never sees a KafkaException. The main modules are:

- Consuming: ``poll_thread`` runs the consumer, ``backpressure`` limits unprocessed records,
  ``records`` defines record batches, and ``changelog_reader`` restores and tails topics.
- Producing: ``producer`` writes transactions, ``idempotent_producer`` sends at least once, and
  ``partitioner`` maps keys to partitions.
- Administration: ``admin`` and ``blocking_admin_requests`` handle topics and log offsets.
  ``committed_offsets`` reads committed offsets and their metadata.
- Support: ``configuration``, ``errors``, ``authentication_state``, ``oauth_tokens`` and
  ``consumer_lag_stats``. ``blocking_call_thread`` keeps blocking calls off the event loop.
  ``client_protocols`` declares what the engine uses of the producer and the poll thread.
"""
