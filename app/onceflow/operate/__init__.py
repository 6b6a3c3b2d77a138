"""The logic behind the operator CLI commands, with a module or subpackage per command.

Rules for this package:

- Functions return data and never print. ``onceflow.cli`` formats the output.
- All requests to Kafka go through ``onceflow.kafka``.
- Reading the current state and deciding what to do are separate functions. So the decisions can be
  tested without a broker.
- Reading the state has no side effects. A function with side effects shows that in its name.
"""
