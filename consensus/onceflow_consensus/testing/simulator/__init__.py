"""A deterministic simulator for both engines: whole clusters in one thread, on virtual time.

One seed determines a run. ``plan`` draws its setup and actions, and ``world`` runs the event queue.
``environment`` has the network; ``disks``, ``process`` and ``replica`` model a node; ``faults`` and
``requests`` implement the actions. ``safety_checker`` checks the properties, and ``engines`` adapts
the engines under test. ``runner`` runs one plan or many seeds, checks liveness at the end, shrinks
failing plans and formats reports. ``mutations`` and ``known_bugs`` prove that bugs are found.
"""
