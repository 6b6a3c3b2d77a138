"""Formats the plan and the review of ``onceflow dlq replay``."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Sequence
from typing import Any

from onceflow.cli.dead_letter_formatting import summarize_dead_letter
from onceflow.operate.dlq.dead_letters import DeadLetterQueue
from onceflow.operate.dlq.late_records import LateRecordOutcome
from onceflow.operate.dlq.redrive import PlannedRedrive, RedriveStatus
from onceflow.operate.dlq.replay_harms import ReplayReview


def build_redrive_document(
    dlq: DeadLetterQueue,
    plan: Sequence[PlannedRedrive],
    review: ReplayReview,
    refusals: Sequence[str],
    is_executed: object,
    sent: int,
    is_truncated: object,
) -> dict[str, Any]:
    """Return the JSON output of ``onceflow dlq replay``, with or without ``--execute``.

    Args:
        dlq: the dead-letter queue.
        plan: the selected dead-letter records, each with its replay status.
        review: the harms of those that can be replayed.
        refusals: a message for each harm that is not accepted.
        is_executed: true with ``--execute``, and false for a dry run.
        sent: the number of records that were replayed.
        is_truncated: true if more records matched than ``--limit`` allows.
    """
    counts = Counter(each.standing for each in plan)
    ready, replayed = counts[RedriveStatus.READY], counts[RedriveStatus.REPLAYED]
    return {
        "topic": dlq.topic,
        "is_executed": bool(is_executed),
        "is_cut": bool(is_truncated),
        "ready": ready,
        "sent": sent,
        "already_replayed": replayed,
        "refused": len(plan) - ready - replayed,
        "letters": [
            summarize_dead_letter(each.letter, None)
            | {
                "standing": each.standing.value,
                "late_for": list(review.late.letters.get(each.letter.place, ())),
                "harms": list(review.harm_names.get(each.letter.place, ())),
            }
            for each in plan
        ],
        "late": [each._asdict() for each in review.late.tables],
        "refusals": list(refusals),
    }


def format_replay_notes(review: ReplayReview) -> Iterator[str]:
    """Yield the effects of a replay that are no reason to leave a record out."""
    for table, count, outcome, _ in review.late.tables:
        if outcome is LateRecordOutcome.FIRES_AT_ONCE:
            records = "1 record is" if count == 1 else f"{count:,} records are"
            yield (
                f"{records} older than the watermark of the timers {table}: a timer that is set "
                "for an earlier time fires immediately"
            )
    for topic in review.compacted:
        yield (
            f"{topic} is compacted, so a replayed record replaces its original. Other onceflow "
            "applications skip it, also if they read the topic from its start."
        )
