"""Observability of workers and coordinator nodes: metrics, health, logs and status page data."""
