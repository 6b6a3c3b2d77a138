"""Waits until Kafka has noticed that an application's workers have exited.

A worker that failed or was killed stays in the consumer group until its session expires. Until
then, a command cannot tell it from a running worker.
"""

from __future__ import annotations

import asyncio
from contextlib import closing
from typing import Any, Final

from onceflow.engine.runtime.runtime import get_runtime
from onceflow.environment import env
from onceflow.ids import GroupProtocol
from onceflow.kafka.admin import KafkaAdmin, describe_group
from onceflow.operate.progress_reporting import PrintLine

_BROKER_SESSION_S: Final = 45.0
"""Kafka's default session timeout with ``group_protocol=consumer``, where brokers set it."""

_MARGIN_S: Final = 2.0
"""How long a broker may take to remove a member whose session has expired."""

_POLL_S: Final = 0.5


async def wait_for_sessions_to_expire(app: Any, report: PrintLine) -> None:
    """Return once the consumer group is empty, or its members have outlasted a session timeout.

    Call this before reading anything that a command relies on: a worker may run meanwhile.
    """
    runtime = get_runtime(app)
    settings = runtime.context.settings
    is_classic = settings.group_protocol is GroupProtocol.CLASSIC
    wait_s = _MARGIN_S + (settings.session_timeout_ms / 1000 if is_classic else _BROKER_SESSION_S)
    with closing(KafkaAdmin(runtime.clients.config)) as admin:
        if not (await describe_group(admin, app.conf.id)).members:
            return
        report(f"Waiting up to {wait_s:g} s for stopped workers to leave the consumer group.")
        until_s = env.monotonic() + wait_s
        while env.monotonic() < until_s:
            await asyncio.sleep(_POLL_S)
            if not (await describe_group(admin, app.conf.id)).members:
                return
