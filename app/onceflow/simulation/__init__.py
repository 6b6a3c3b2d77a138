"""Deterministic simulation: real workers in virtual time, against a simulated Kafka.

A run is a function of its seed. `scheduler` decides which thread runs next and what time it is,
`environment` connects the engine to it, `kafka` and `sinks` model the external systems, and
`faults` breaks things. `simulation.Simulation` ties them together. See "Deterministic simulation"
in ``app/ARCHITECTURE.md``.
"""
