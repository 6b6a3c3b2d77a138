"""Builds the errors of records that exceed the processing timeout."""

from __future__ import annotations

from collections.abc import Iterable

_MISSING_ACK = "a record from a noack() stream was not acknowledged"


def is_missing_ack_error(error: BaseException) -> bool:
    return any(isinstance(each, str) and each.startswith(_MISSING_ACK) for each in error.args)


def build_missing_ack_error(timeout_s: float) -> Exception:
    return TimeoutError(
        f"{_MISSING_ACK} within record_timeout_s={timeout_s} after a commit became due. "
        "The transaction is aborted and its records will be reprocessed. Call event.ack() for "
        "each record without waiting for later records, which arrive only after the commit."
    )


def build_timeout_error(timeout_s: float) -> Exception:
    return TimeoutError(
        f"the record took longer than record_timeout_s={timeout_s} "
        "(the processing timeout). The transaction is aborted, its output is discarded, and "
        "the error policy applies. For slow calls, give the agent ahead=, or "
        'a concurrency= above 1 with in_order="key" and nothing that causes concurrency_ignored; '
        "see 'onceflow docs tutorial-models'. Otherwise increase the setting. An agent must "
        "not wait for later records of another stream or for the results of its own sends, "
        "because they arrive only after the current record has finished. If it waits for a "
        "separate task or thread that sends, use @app.task or asyncio.to_thread() for that."
    )


def build_merged_timeout_error(timeout_s: float, agents: Iterable[str]) -> Exception:
    return TimeoutError(
        f"the record took longer than record_timeout_s={timeout_s} (the processing timeout) in "
        f"{' and '.join(agents)} together. On a topic with merged agents, the agents take turns, "
        "so their times add up. The transaction is aborted, its output is discarded, and its "
        "records will be reprocessed. Increase the setting, or move slow calls to ahead=; see "
        "'onceflow docs tutorial-models'."
    )
