"""Runs real workers deterministically, in virtual time and against a simulated Kafka.

The same random seed always produces the same simulation.

- `scheduler` decides which thread runs next, and advances the virtual clock.
- `environment` gives the engine simulated clocks, threads and Kafka clients.
- `kafka` and `sinks` model the external systems.
- `faults` injects failures such as crashes and outages.
- `simulation.Simulation` combines these parts.

See "Deterministic simulation" in ``app/ARCHITECTURE.md``.
"""
