"""``onceflow simulate``: finds the code in an application that breaks exactly-once processing.

The correct results of a user's application are unknown. So simulated runs with faults are compared
with a reference run without faults.

A difference alone proves nothing, because results may depend on the order between partitions and on
commit boundaries. An experiment therefore establishes the cause. It repeats the reference run with
the same seed, and changes only the clock, the random numbers or the application's variables. The
simulation is deterministic, so that change is the cause of any difference.

The parent process (`seed_sweep`, `difference_diagnosis`, `sandbox_launcher`) never imports the
application. Each run happens in a separate sandboxed process (`sandbox_main`, `sandbox`,
`single_run`). `sandbox_messages` defines the messages between the processes.
"""
