"""The engine that runs inside a worker, and connects Faust's classes to Kafka.

Its subpackages are arranged in layers.
"""
