"""A worker's access to Kafka: clients, topic creation and the offset backup.

The package also holds `WorkerContext`, the state that all components of a worker share.
"""
