"""Local state: one RocksDB per task, written only after Kafka has committed.

The only importer of rocksdict. Kafka's changelog is the truth, and this package is a cache of it
that is never ahead. Whenever something here cannot be trusted, it is wiped and rebuilt, and the
reason is reported. Imports no Kafka client and no Faust.
"""
