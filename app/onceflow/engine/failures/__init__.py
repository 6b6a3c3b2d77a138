"""Error handling: retries, the search for poison pills, and the dead-letter queue."""
