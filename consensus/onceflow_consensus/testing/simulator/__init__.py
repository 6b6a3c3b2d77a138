"""A deterministic simulator that runs Raft and Paxos clusters on virtual time.

A whole cluster runs in one thread, and one seed determines everything that happens.

- ``fault_plan`` generates the setup and the actions for a seed.
- ``faults`` and ``requests`` implement the actions.
- ``simulated_cluster`` runs the event queue, and ``environment`` simulates the network.
- ``disks``, ``process`` and ``replica`` simulate a node.
- ``safety_checker`` and ``engine_invariants`` check the safety properties.
- ``runner`` runs plans, checks liveness, shrinks failing plans and formats reports.
- ``mutation_testing`` and ``injected_bugs`` inject bugs, to prove that the simulator finds them.
"""
