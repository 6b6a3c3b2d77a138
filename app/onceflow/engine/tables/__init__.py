"""The stateful objects that an application declares: tables, timers, joins and aggregates."""
