"""The sink for a topic of another Kafka cluster, with an outbox."""
