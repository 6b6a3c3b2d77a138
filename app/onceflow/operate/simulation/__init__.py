"""``onceflow simulate``: finds the code in an application that breaks exactly-once processing.

The correct results of a user's application are unknown, so runs with faults are compared with a
reference run without faults. A difference alone proves nothing, because results may depend on the
order between partitions and on commit boundaries. A cause is therefore established by an
experiment: the reference run is repeated with the same seed, and only the clock, the random numbers
or the variables of the application change. The simulation is deterministic, so that change is the
cause of any difference.

The parent process (`checker`, `diagnosis`, `launcher`) never imports the application. Each run has
a sandboxed process of its own (`sandbox_main`, `sandbox`, `scenario`); `protocol` defines the
messages.
"""
