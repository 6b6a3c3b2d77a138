"""``onceflow simulate``: finds the code in an application that breaks exactly-once processing.

The correct results of a user's application are unknown. So the command compares simulated runs with
faults against a *reference run* without faults.

A difference alone proves nothing, because correct results may depend on the order between
partitions and on commit boundaries. The command therefore looks for the cause with experiments. An
experiment repeats the reference run with the same random seed, and changes only one thing: the
clock, the random numbers or the application's variables. The simulation is deterministic, so any
difference in the results comes from that change.

The parent process (`seed_sweep`, `difference_diagnosis`, `sandbox_launcher`) never imports the
application. Each run happens in a separate sandboxed process (`sandbox_main`, `sandbox`,
`single_run`). `sandbox_messages` defines the messages between the processes.
"""
