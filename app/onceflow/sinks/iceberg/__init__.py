"""The append-only outbox sink for Apache Iceberg. Start with `protocol`."""
