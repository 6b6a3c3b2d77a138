"""Runs calls outside the transactions: async I/O, and agents that run concurrently in key order."""
