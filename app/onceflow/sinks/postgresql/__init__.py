"""The PostgreSQL sink, with two-phase commit or a transactional outbox."""
