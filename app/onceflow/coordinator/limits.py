"""Limits of the coordinator's transaction log, each with its reason."""

from __future__ import annotations

COORDINATOR_CHANGES_MAX = 256
"""The maximum number of worker reports in one command to the coordinator's transaction log.

The limit keeps responses small. That matters because the coordinator stores each response until the
client has received it.
"""

COORDINATOR_NAME_BYTES_MAX = 249
"""The maximum length of a name in the transaction log.

The longest names are those of Kafka topics, which have at most 249 bytes.
"""

COORDINATOR_TEXT_BYTES_MAX = 2_048
"""The maximum size of free text in the transaction log, such as a sink's error message."""

COORDINATOR_PARTICIPANTS_MAX = 32
"""The maximum number of two-phase-commit sinks in one transaction.

Each sink costs one PREPARE call, so an application has only a few.
"""

COORDINATOR_PARTITIONS_MAX = 20_000
"""The maximum number of partitions per application in the transaction log.

With more partitions, a commit would take over a second.
"""

COORDINATOR_APPS_MAX = 1_000
"""The maximum number of applications that one coordinator cluster tracks."""

COORDINATOR_OPEN_MAX = 10_000
"""The maximum number of open transactions per application.

A worker has only one or two open transactions. The limit is reached only if thousands of workers
died, and their sink transactions could not be finished.
"""

COORDINATOR_HEURISTICS_MAX = 10_000
"""The maximum number of transactions with a heuristic outcome, per application.

A heuristic outcome means that a sink may disagree with Kafka about a commit. Such transactions are
kept forever. The limit is reached only if nobody reviews them.
"""

COORDINATOR_NOTES_MAX = 64
"""The maximum number of heuristic outcomes that are stored for one transaction.

A heuristic outcome is a report that a sink may disagree with Kafka. The limit allows two reports
per sink.
"""

COORDINATOR_ENDED_KEPT = 1_000
"""The number of ended transactions per application that are kept for inspection.

At ten commits per second, that is 100 seconds of history.
"""

COORDINATOR_FORGOTTEN_KEPT = 10_000
"""For how many worker instances per application the log remembers dropped transactions.

Workers report their transactions to the coordinator's transaction log, which eventually drops
the ended ones. A delayed report must not recreate a dropped transaction. So the log remembers
the last dropped transaction of each instance.

Beyond this limit, the oldest instance is forgotten. No report from that instance is expected
after so many restarts.
"""

COORDINATOR_WORKERS_MAX = 1_000
"""The maximum number of workers per application that can hold a lease at the same time."""

COORDINATOR_LEASE_MS_MIN = 1_000
"""The shortest lease that a worker may request.

A lease must outlast a change of the coordinator's leader, which takes half a second.
"""

COORDINATOR_LEASE_MS_MAX = 3_600_000
"""The longest lease that a worker may request.

A dead worker is therefore listed as alive for at most an hour.
"""

COORDINATOR_SWEEP_MS = 1_000
"""How often the coordinator checks for expired worker leases, in ms.

The interval is measured with the timestamps of the replicated log.
"""

COORDINATOR_ALARMS_KEPT = 1_000
"""The number of recent alarms that the coordinator stores.

An alarm means that a transaction was reported as both committed and aborted. Older alarms are
dropped, but still count in the total.
"""

COORDINATOR_PAGE_ROWS_MAX = 1_000
"""The maximum number of rows in the response to a query.

Queries run between commands, so a long query would delay the commands.
"""

COORDINATOR_PAGE_BYTES_MAX = 256 * 1024
"""The approximate maximum size, in bytes, of the coordinator's response to a query.

Queries run between commands, so a large response would delay the commands.
"""
