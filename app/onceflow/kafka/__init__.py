"""All communication with Kafka's brokers, through confluent_kafka.

Main modules: ``poll_thread`` (the consumer on its own thread), ``backpressure``, ``records``
(runs), ``producer`` (transactions), ``idempotent_producer`` (at-least-once sends), ``threads``
(blocking calls off the event loop), ``admin`` and ``blocking_requests`` (topics and log offsets),
``offsets`` (committed offsets and commit markers), ``changelog_reader`` (restore and tail),
``configuration``, ``errors`` (classifies each KafkaError), ``authentication`` and ``oauth_tokens``,
``partitioner``, ``statistics``. Nothing above this package sees a KafkaException.
"""
