"""What ``onceflow check`` concludes from its test transaction."""

from __future__ import annotations

from collections.abc import Iterator

from onceflow.kafka.cluster_inspection import TransactionProbeResult
from onceflow.operate.check.rules import CheckFindingFactory, Finding

_SKEW_WARNING_S = 2.0
"""``onceflow check`` warns if the local clock and a broker's differ by more than this.

A larger difference makes record ages and log timestamps misleading.
"""
_SKEW_FAILURE_S = 1_800.0
"""The maximum clock skew that ``onceflow check`` accepts between this host and a broker.

By default, Kafka accepts timestamps up to one hour in the future. This limit is half of
that.
"""


def report_test_transaction(outcome: TransactionProbeResult, id_prefix: str) -> Iterator[Finding]:
    """Yield a finding that says whether the test transaction of ``onceflow check`` worked.

    ``id_prefix`` is the prefix of the transactional ids, for the advice on ACLs.
    """
    report = CheckFindingFactory("transactions")
    if outcome.error is not None and outcome.failed_at is not None:
        message = (
            f"the test transaction failed at the {outcome.failed_at.value} step: {outcome.error}"
        )
        yield report.failure(
            message,
            f"Grant WRITE and DESCRIBE on the transactional ids with the prefix {id_prefix!r}, and "
            "check that the brokers that host __transaction_state are running.",
        )
        return
    took = ", ".join(f"{step.value} {s * 1000:.0f} ms" for step, s in outcome.took_s.items())
    yield report.ok(f"test succeeded: {took}")


def check_clock_skew(outcome: TransactionProbeResult) -> Finding:
    """Check the clock skew between this machine and a broker."""
    report = CheckFindingFactory("clock")
    if outcome.skew_s is None:
        return report.skipped("no test record with a broker timestamp was written")
    skew_s, uncertainty_s = abs(outcome.skew_s), outcome.skew_error_s
    ahead = "ahead of" if outcome.skew_s > 0 else "behind"
    message = (
        f"the broker's clock is {skew_s:.2f} s {ahead} this machine's (+/- {uncertainty_s:.2f} s)"
    )
    if skew_s - uncertainty_s <= _SKEW_WARNING_S:
        return report.ok(message)
    action = "Synchronize all machines with the same NTP servers."
    if skew_s - uncertainty_s <= _SKEW_FAILURE_S:
        return report.warning(f"{message}: record ages and log timestamps are misleading", action)
    return report.failure(
        f"{message}: brokers reject records with future timestamps, and windows close at the wrong "
        "time",
        action,
    )
