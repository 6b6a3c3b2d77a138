"""The Raft engine: takes messages and clock ticks, and returns messages and disk writes.

``raft/node.py`` is the public interface. The engine does not read a clock, draw random numbers,
sleep or do I/O. The same state and the same event therefore always give the same result, which
makes simulations reproducible.
"""
