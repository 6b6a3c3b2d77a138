"""The engine that runs inside a worker, and connects Faust's classes to Kafka.

Its subpackages are layered: each may import only the subpackages below it.
``app/ARCHITECTURE.md`` lists them in order.
"""
