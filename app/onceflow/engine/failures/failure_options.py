"""Combines an agent's error-handling arguments with the application's settings."""

from __future__ import annotations

from msgspec.structs import replace

from onceflow.decisions.error_policy import (
    UNLIMITED_RETRIES,
    FailureOptions,
    OnRetriesExhausted,
    without_retries,
)
from onceflow.engine.failures.service_errors import TransientErrors
from onceflow.limits import RETRY_BACKOFF_S_MAX
from onceflow.settings import OnError, Settings


def resolve_failure_options(
    settings: Settings,
    policy: OnError | None = None,
    retries_max: int | None = None,
    backoff_ms: int | None = None,
    transient: TransientErrors | None = None,
    outage_failures_max: int | None = None,
) -> FailureOptions:
    """Return an agent's error-handling options. Arguments that are None use ``settings``.

    ``outage_failures_max`` is that of the `RunMode`. It limits only the default wait for outages.
    """
    on_error = policy or settings.on_error
    # `transient=()` turns the default off, and `is_transient_error` asks for it explicitly.
    is_default = transient is None or (bool(transient.named) and not transient.needs_evidence)
    if is_default and on_error is OnError.RETRY and outage_failures_max != 0:
        transient = TransientErrors(transient.named if transient else (), needs_evidence=True)
    else:
        outage_failures_max = None
    retries_max = settings.retries_max if retries_max is None else retries_max
    backoff_ms = settings.retry_backoff_ms if backoff_ms is None else backoff_ms
    retrying = FailureOptions(
        action=settings.on_retries_exhausted,
        retries_max=UNLIMITED_RETRIES if on_error is OnError.WAIT else retries_max,
        backoff_s=backoff_ms / 1000,
        backoff_s_max=max(RETRY_BACKOFF_S_MAX, backoff_ms / 1000),
        classify_error=transient,
        needs_evidence=transient is not None and transient.needs_evidence,
        outage_failures_max=outage_failures_max,
    )
    if on_error in {OnError.RETRY, OnError.WAIT}:
        return retrying
    return without_retries(replace(retrying, action=OnRetriesExhausted(on_error.value)))
