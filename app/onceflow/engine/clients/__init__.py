"""Kafka clients, topic creation, the offset backup, and the context that components share."""
