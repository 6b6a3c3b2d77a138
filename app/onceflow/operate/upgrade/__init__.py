"""The commands of a blue/green upgrade: status, cutover, rollback and finish.

The old and the new application version each publish metadata in Kafka. The commands use this
metadata, so they need the code of only one version. The commands get the time and their Kafka
clients from `env`, so they also run in the deterministic simulation.
"""
