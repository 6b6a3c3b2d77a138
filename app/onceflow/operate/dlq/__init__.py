"""``onceflow dlq``: reads the dead-letter queue and redrives its records."""
