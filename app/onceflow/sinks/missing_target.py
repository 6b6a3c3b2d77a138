"""Lets an outbox sink offer to create its target. Only a starting worker accepts the offer."""

from __future__ import annotations

from collections.abc import Callable

from onceflow.errors import ConfigError


class MissingTargetError(ConfigError):
    """Raised by `OutboxSink.open` for a target that does not exist, and that ``create`` creates.

    ``check`` changes nothing, and raises the errors of ``create`` that are known in advance.
    """

    def __init__(
        self, where: str, create: Callable[[], None], check: Callable[[], None] = lambda: None
    ) -> None:
        super().__init__(
            f"Cannot open {where}, which does not exist. Nothing was changed. Start a worker, "
            "which creates it if the sink is new."
        )
        self.create, self.check = create, check
