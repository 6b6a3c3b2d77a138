"""Limits of the coordinator's transaction log, each with its reason."""

from __future__ import annotations

COORDINATOR_CHANGES_MAX = 256
"""The maximum number of changes in one command to the transaction log.

The response has one small number per change. The coordinator keeps the response until the client
has seen it.
"""

COORDINATOR_NAME_BYTES_MAX = 249
"""The maximum length of a name in the transaction log.

The longest names are those of Kafka topics, which have at most 249 bytes.
"""

COORDINATOR_TEXT_BYTES_MAX = 2_048
"""Length of free text in the transaction log, such as a participant's error message."""

COORDINATOR_PARTICIPANTS_MAX = 32
"""The maximum number of two-phase-commit sinks in one transaction.

Each sink costs one PREPARE call, so an application has only a few.
"""

COORDINATOR_PARTITIONS_MAX = 20_000
"""Maximum partitions per application in the transaction log. With more partitions, a commit would
take over a second.
"""

COORDINATOR_APPS_MAX = 1_000
"""Applications that one coordinator cluster tracks."""

COORDINATOR_OPEN_MAX = 10_000
"""The maximum number of open transactions per application.

A worker has only one or two open transactions. The limit is reached only if thousands of workers
died, and their sink transactions could not be finished.
"""

COORDINATOR_HEURISTICS_MAX = 10_000
"""The maximum number of transactions with heuristic outcomes per application.

Such transactions are kept forever. Reaching the limit means that nobody reviews them.
"""

COORDINATOR_NOTES_MAX = 64
"""Maximum heuristic outcomes per transaction: two for each participant."""

COORDINATOR_ENDED_KEPT = 1_000
"""The number of ended transactions per application that are kept for inspection.

This number covers a few minutes.
"""

COORDINATOR_FORGOTTEN_KEPT = 10_000
"""How many worker instances per application are protected against late reports.

For each instance, the log remembers the last epoch that it has dropped. No late report is expected
after this many worker restarts.
"""

COORDINATOR_WORKERS_MAX = 1_000
"""Workers per application that may hold a lease at the same time."""

COORDINATOR_LEASE_MS_MIN = 1_000
"""The shortest lease that a worker may request.

A lease must outlast a change of the coordinator's leader, which takes half a second.
"""

COORDINATOR_LEASE_MS_MAX = 3_600_000
"""Longest lease, so that a dead worker is listed for at most an hour."""

COORDINATOR_SWEEP_MS = 1_000
"""The interval between checks for expired worker leases, measured by the replicated log's clock."""

COORDINATOR_ALARMS_KEPT = 1_000
"""Maximum stored alarms. An alarm is raised when a report contradicts a recorded commit decision.
Dropped alarms are still counted.
"""

COORDINATOR_PAGE_ROWS_MAX = 1_000
"""The maximum number of rows in the response to a query.

Queries run between commands, so a long query would delay the commands.
"""

COORDINATOR_PAGE_BYTES_MAX = 256 * 1024
"""Soft size limit of a query response, so that a query does not delay commands."""
