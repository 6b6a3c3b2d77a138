"""The commands of a blue/green upgrade: status, cutover, rollback and finish.

The commands use the metadata that both versions publish in Kafka, so they need the code of only one
version. They use `env` for time and Kafka clients, and therefore also run in the deterministic
simulation.
"""
