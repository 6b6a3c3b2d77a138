"""Checks that all replicas return the same values after writes have stopped.

Usage: ``python -m onceflow_consensus.testing.convergence FILE``, where the file is a
recorded history of client operations.

Only *final reads* are checked: reads that have a ``replica`` field, and that began after
every write had ended. A write whose outcome is unknown counts as ending when it began.

For each key, the checker takes each replica's last final read. These reads must all return
the same value, which must be either a written value or the initial value.

The history must have final reads from at least two replicas. Each of these replicas must
have a final read of every key.
"""

from __future__ import annotations

import sys
from collections.abc import Sequence

from onceflow_consensus.testing.datadriven_cases import EXIT_DIFFERENCE, EXIT_PASS
from onceflow_consensus.testing.operation_history import (
    INITIAL_VALUE,
    ClientOperation,
    OperationKind,
    UncheckableHistoryError,
    group_operations_by_key,
    run_history_checker,
)


def find_reads_after_last_write(
    operations: Sequence[ClientOperation],
) -> dict[str, dict[str, ClientOperation]]:
    """Return the final reads of a history, as ``{key: {replica: last read}}``.

    A read is included only if it began after the last write in the history.
    """
    written = max(
        (
            item.invoked if item.returned is None else item.returned
            for item in operations
            if item.is_update
        ),
        default=-1,
    )
    found: dict[str, dict[str, ClientOperation]] = {}
    for item in operations:
        is_settled = (
            item.op is OperationKind.READ and item.returned is not None and item.invoked > written
        )
        if is_settled and item.replica is not None:
            found.setdefault(item.key, {})[item.replica] = item
    replicas = {replica for reads in found.values() for replica in reads}
    if len(replicas) < 2:  # noqa: PLR2004 - one replica agrees with itself
        raise UncheckableHistoryError(
            "no two replicas were read after the last write: read each key from each replica, "
            "and name it in the field 'replica'"
        )
    keys = {item.key for item in operations if item.is_update} | set(found)
    for key in sorted(keys):
        missing = sorted(replicas - set(found.get(key, {})))
        if missing:
            raise UncheckableHistoryError(
                f"key {key} was not read from replica {missing[0]} after the last write"
            )
    return found


def find_diverging_reads(operations: Sequence[ClientOperation]) -> list[ClientOperation]:
    """Return reads that prove that the replicas did not converge, or ``[]`` if they did.

    After the final write, all replicas must end up with the same value for each key. So only
    each replica's last read after that write is checked. There are two kinds of proof:

    - several reads of one key that returned different values;
    - a single read that returned a value that was never written.
    """
    of_key = group_operations_by_key(operations)
    for key, reads in sorted(find_reads_after_last_write(operations).items()):
        differing = {item.value: item for item in reads.values()}
        if len(differing) > 1:
            return [differing[value] for value in sorted(differing)]
        known = {INITIAL_VALUE, *(item.value for item in of_key[key] if item.is_update)}
        unwritten = [item for item in reads.values() if item.value not in known]
        if unwritten:
            return unwritten[:1]
    return []


def report_convergence(operations: list[ClientOperation]) -> tuple[int, str]:
    """Check convergence, and return the exit code and the message to print."""
    differing = find_diverging_reads(operations)
    if not differing:
        reads = find_reads_after_last_write(operations)
        replicas = {replica for by_replica in reads.values() for replica in by_replica}
        return EXIT_PASS, f"valid: {len(replicas)} replicas agree on {len(reads)} keys"
    lines = [f"replica {item.replica}: {item.describe()}" for item in differing]
    head = "invalid: replicas differ" if len(lines) > 1 else "invalid: nobody wrote this"
    return EXIT_DIFFERENCE, "\n".join([head, *lines])


if __name__ == "__main__":
    sys.exit(run_history_checker("convergence", report_convergence, sys.argv[1:]))
