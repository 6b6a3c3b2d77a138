"""A replicated log in which workers record their transactions, offsets and liveness.

The log runs on the coordinator cluster, and is only informational. Kafka decides whether a
transaction commits, and recovery does not need the log (see ``app/ARCHITECTURE.md``). Operators and
tools use the log to see which transactions are in doubt, and since when. The log also shows where a
sink may disagree with Kafka (heuristic outcomes).

onceflow has its own coordinator cluster instead of using etcd. etcd would be another server to
install, and its client may apply a retried write twice. A plain key-value store also could not
enforce rules such as "a commit or abort decision never changes".

The main modules are:

- ``messages``: the commands and queries.
- ``transaction_log_state``: the log of one application.
- ``transaction_log_state_machine``: the replicated log of all applications.
- ``cluster_state_machine``: the log combined with the coordinator's key-value store.
- ``transaction_log_client``: the clients.
- ``commit_reporter``: the sender of a worker's reports, which never blocks the worker.
"""
