"""The logic behind the operator commands, with a module or subpackage for each command.

Rules for this package:

- Functions return dataclasses and never print. ``onceflow.cli`` formats the output.
- All requests to Kafka go through ``onceflow.kafka``.
- Collecting facts and deciding are separate functions, so that decisions are tested without a
  broker.
- Collecting facts changes nothing. The name of a function that changes something says so.
"""
