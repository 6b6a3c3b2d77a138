"""The Raft engine: messages and ticks in, messages and writes out.

``raft/node.py`` is the interface: it takes messages and returns the work to do. Each other module
has one concern. Nothing here reads a clock, draws a number, sleeps or does I/O: the same state and
the same event give the same effects, which is what makes a simulation reproducible.
"""
