"""Agents that run concurrently in key order, outside the transactions."""
