"""A replicated log in which workers record their transactions, offsets and liveness.

The log runs on the coordinator cluster, and is only informational. Kafka decides whether a
transaction commits, and recovery does not need the log (see ``app/ARCHITECTURE.md``). Operators and
tools use the log to see which transactions are in doubt, and since when. The log also shows where a
sink may disagree with Kafka (heuristic outcomes).

onceflow includes this cluster instead of using etcd. etcd would be another server to install, and
its client may apply a retried write twice. A plain key-value store also could not enforce rules
such as "a decision never changes".

- ``messages`` defines the commands and queries.
- ``transaction_log_state`` holds the log of one application.
- ``transaction_log_state_machine`` holds the replicated log of all applications.
- ``cluster_state_machine`` combines the log with the key-value store.
- ``transaction_log_client`` contains the clients.
- ``commit_reporter`` sends a worker's reports without blocking.
"""
