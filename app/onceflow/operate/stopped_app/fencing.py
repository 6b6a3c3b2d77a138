"""Fences the producers of former workers and of killed commands."""

from __future__ import annotations

from typing import Any

from onceflow.engine.clients.kafka_clients import transactional_id
from onceflow.engine.runtime.runtime import get_runtime
from onceflow.kafka.producer import fence_transactional_id
from onceflow.limits import FENCE_S_MAX

RESET_WRITER_NAME = "reset"
"""The name from which the transactional id of a reset or rescale is built.

All resets and rescales of an application share this id, so a later command fences an earlier one.
"""


def fence_earlier_reset(app: Any) -> None:
    """Abort the open transaction of a killed reset, so that it does not block readers.

    This call does blocking I/O.
    """
    fence_transactional_id(
        get_runtime(app).clients.config,
        transactional_id(app.conf.id, RESET_WRITER_NAME),
        FENCE_S_MAX,
    )
