"""Fences the producers of former workers and of killed commands."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

from onceflow.engine.clients.kafka_clients import transactional_id, transactional_ids
from onceflow.engine.runtime.runtime import get_runtime
from onceflow.ids import Incarnation
from onceflow.kafka.configuration import ClientConfig
from onceflow.kafka.producer import fence_transactional_id
from onceflow.limits import FENCE_S_MAX
from onceflow.operate.progress_reporting import PrintLine

RESET_WRITER_NAME = "reset"
"""The name from which the transactional id of a reset or rescale is built.

All resets and rescales of an application share this id, so a later command fences an earlier one.
"""


def fence_former_workers(
    config: ClientConfig,
    app_id: str,
    instances: Iterable[Incarnation],
    report: PrintLine = lambda _: None,
) -> None:
    """Abort the transactions of these worker instances, and keep them from beginning others.

    A suspended worker then cannot write when it resumes. This call does blocking I/O.
    """
    for incarnation in instances:
        report(f"fencing worker instance {incarnation}, which did not release its partitions")
        for each in transactional_ids(app_id, incarnation):
            fence_transactional_id(config, each, FENCE_S_MAX)


def fence_earlier_reset(app: Any) -> None:
    """Abort the open transaction of a killed reset, so that it does not block readers.

    This call does blocking I/O.
    """
    fence_transactional_id(
        get_runtime(app).clients.config,
        transactional_id(app.conf.id, RESET_WRITER_NAME),
        FENCE_S_MAX,
    )
