"""The commands of a blue/green upgrade: status, cutover, rollback and finish.

They work from what both versions have published in Kafka, so they need the code of only one. They
use `env` for time and Kafka clients, and therefore also run in the deterministic simulation.
"""
