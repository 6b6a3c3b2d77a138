"""Queues polled records per partition, and decides when their agents get them."""
