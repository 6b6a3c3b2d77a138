"""The coordinator's replicated transaction log (transactions, offsets, workers) and its clients.

The coordinator cluster decides nothing. Kafka decides the outcome of an epoch, and recovery does
not need the log; see ``app/ARCHITECTURE.md``. Operators and tools read there which transactions are
in doubt, since when, and which have heuristic outcomes. The cluster is part of the package because
etcd would be another server to install, and its client may apply a retried write twice. A plain
key-value store would also leave rules such as "a decision never changes" to the clients.

``messages`` has the commands and queries, ``app_state`` the state of one application,
``state_machine`` the replicated state, ``cluster_state_machine`` that state combined with the
key-value store, ``client`` the clients, and ``reporter`` a worker's non-blocking reports.
"""
