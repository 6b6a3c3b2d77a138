"""Local state stores: one RocksDB database per task.

A store is written only after Kafka has committed. The changelog in Kafka is the source of truth. A
store is a cache of the changelog, and is never ahead of it. A store that cannot be trusted is wiped
and rebuilt, and the reason is reported.

Only this package imports rocksdict. It imports no Kafka client and no Faust.
"""
