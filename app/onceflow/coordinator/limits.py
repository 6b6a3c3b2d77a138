"""Limits of the coordinator's transaction log, each with its reason."""

from __future__ import annotations

COORDINATOR_CHANGES_MAX = 256
"""Changes per command to the transaction log. The response has one small number per change, and is
retained until the client has seen it.
"""

COORDINATOR_NAME_BYTES_MAX = 249
"""Length of names in the transaction log. Kafka topics have at most 249 bytes; other names less."""

COORDINATOR_TEXT_BYTES_MAX = 2_048
"""Length of free text in the transaction log, such as a participant's error message."""

COORDINATOR_PARTICIPANTS_MAX = 32
"""Maximum participants per epoch. Each costs a prepare; an application has only a few."""

COORDINATOR_PARTITIONS_MAX = 20_000
"""Maximum partitions per application in the transaction log. With more partitions, a commit would
take over a second.
"""

COORDINATOR_APPS_MAX = 1_000
"""Applications that one coordinator cluster tracks."""

COORDINATOR_OPEN_MAX = 10_000
"""Maximum open transactions per application. Each incarnation has one or two, so the limit is
reached only if thousands of workers died and their branches could not be finished.
"""

COORDINATOR_HEURISTICS_MAX = 10_000
"""Transactions with heuristic outcomes per application. They are kept forever; more than this means
that nobody reviews them.
"""

COORDINATOR_NOTES_MAX = 64
"""Maximum heuristic outcomes per transaction: two for each participant."""

COORDINATOR_ENDED_KEPT = 1_000
"""Ended transactions per application that are retained for inspection: a few minutes' worth."""

COORDINATOR_FORGOTTEN_KEPT = 10_000
"""Maximum incarnations per application whose last pruned epoch is remembered. No late message is
expected after that many restarts.
"""

COORDINATOR_WORKERS_MAX = 1_000
"""Workers per application that may hold a lease at the same time."""

COORDINATOR_LEASE_MS_MIN = 1_000
"""Shortest lease: a coordinator leader change takes half a second."""

COORDINATOR_LEASE_MS_MAX = 3_600_000
"""Longest lease, so that a dead worker is listed for at most an hour."""

COORDINATOR_SWEEP_MS = 1_000
"""The interval between checks for expired worker leases, measured by the replicated log's clock."""

COORDINATOR_ALARMS_KEPT = 1_000
"""Maximum stored alarms. An alarm is raised when a report contradicts a recorded commit decision.
Dropped alarms are still counted.
"""

COORDINATOR_PAGE_ROWS_MAX = 1_000
"""Rows per response. A query runs between commands and must not hold them up."""

COORDINATOR_PAGE_BYTES_MAX = 256 * 1024
"""Soft size limit of a query response, so that a query does not delay commands."""
