"""Recognizes errors of the engine in the exceptions that an application's code raises.

An error that loses a read, a write or a send is recorded where it arises, because the application
may catch it (`store_failures`, `engine_faults`, `mark_attempt_uncommittable`). This module
classifies the exceptions that do leave the application's code.
"""

from __future__ import annotations

from http import HTTPStatus
from typing import Final, cast

from onceflow.errors import (
    ClosedWindowError,
    ConfigError,
    DataAtRisk,
    Fenced,
    InvariantViolation,
    LaterVersion,
    OnceflowError,
    OutcomeUnknown,
    StaleAttempt,
    StorageFailed,
    TaskCorrupted,
    TransactionAborted,
    Unanswered,
    Unreachable,
)

_STATE_ERRORS: Final = (DataAtRisk, InvariantViolation, LaterVersion, StorageFailed, TaskCorrupted)

FATAL_ERRORS: Final = (ConfigError, *_STATE_ERRORS)
"""The errors that stop the worker, because no record causes them and no retry helps."""

ATTEMPT_ERRORS: Final = (StaleAttempt, TransactionAborted, OutcomeUnknown, Fenced)
"""The errors that abort the current transaction, so that its records are reprocessed."""


def is_outage(error: BaseException | None) -> bool:
    """Return whether ``error`` means that a server or another worker is unavailable for now."""
    return isinstance(error, Unreachable) or (
        isinstance(error, Unanswered) and error.status == HTTPStatus.SERVICE_UNAVAILABLE
    )


def find_closed_read(error: BaseException) -> ClosedWindowError | None:
    """Return a late record's read of a closed window, if ``error`` consists only of such reads.

    A task group wraps the errors of its tasks in a group.
    """
    pending = [error]
    found = None
    while pending:
        each = pending.pop()
        if isinstance(each, BaseExceptionGroup):
            pending += cast("BaseExceptionGroup[BaseException]", each).exceptions
        elif isinstance(each, ClosedWindowError) and each.set_aside:
            found = each
        else:
            return None
    return found


def find_engine_error(error: BaseException) -> BaseException | None:
    """Return the engine's error that is, or has led to, ``error``; None if a record is to blame.

    A `ConfigError` counts only if it is not wrapped. An application that catches one may have
    computed the invalid argument from its record.
    """
    if isinstance(error, ConfigError):
        return error
    pending: list[BaseException | None] = [error]
    seen: set[int] = set()
    while pending:
        each = pending.pop()
        if each is None or id(each) in seen:
            continue
        if isinstance(each, (*_STATE_ERRORS, *ATTEMPT_ERRORS)) or is_outage(each):
            return each
        seen.add(id(each))
        # onceflow's own errors are already classified, whatever has led to them.
        if not isinstance(each, OnceflowError):
            pending += [each.__context__, each.__cause__]
        if isinstance(each, BaseExceptionGroup):
            pending += cast("BaseExceptionGroup[BaseException]", each).exceptions
    return None
