"""Runs a worker's Kafka transactions, partition takeovers and consumer group membership."""
