"""A queue through which the event loop asks the consumer's thread to run operations.

Only that thread (the *poll thread*) may call the Kafka consumer, for example to seek or pause.
"""

from __future__ import annotations

import asyncio
import concurrent.futures
from collections import deque
from collections.abc import Callable
from typing import NamedTuple

from confluent_kafka import Consumer, KafkaException

from onceflow.environment import env
from onceflow.errors import OnceflowError, Unreachable
from onceflow.kafka.errors import classify_error


class PollCommand(NamedTuple):
    """A function for the poll thread to call with the consumer, and a future for its outcome."""

    act: Callable[[Consumer], None]
    operation: str
    result: concurrent.futures.Future[None]

    async def wait(self) -> None:
        """Wait until the command has been executed; raise its error if it failed."""
        # Shielded: a command runs even if its caller is cancelled, because its fetch generation is
        # already in effect.
        await asyncio.shield(asyncio.wrap_future(self.result))


class PollCommandQueue:
    """A queue of operations on the Kafka consumer, which the consumer's thread runs in order."""

    def __init__(self) -> None:
        self.wake = env.event()
        self._waiting: deque[PollCommand] = deque()
        self._has_ended = False

    @property
    def has_pending(self) -> bool:
        return bool(self._waiting)

    def submit(self, act: Callable[[Consumer], None], operation: str) -> PollCommand:
        """Queue the call ``act(consumer)`` for the poll thread, and return a command to wait on.

        The command fails if the poll thread has ended. ``operation`` describes the call in error
        messages.
        """
        command = PollCommand(act, operation, concurrent.futures.Future())
        self._waiting.append(command)
        self.wake.set()
        if self._has_ended:
            self._fail_pending()
        return command

    def execute_pending(self, consumer: Consumer) -> None:
        """Execute all queued commands. Poll thread only."""
        while self._waiting:
            command = self._waiting.popleft()
            try:
                command.act(consumer)
            except KafkaException as error:
                command.result.set_exception(classify_error(error.args[0], command.operation))
            except OnceflowError as error:
                command.result.set_exception(error)
            else:
                command.result.set_result(None)

    def close(self) -> None:
        """Fail the queued commands and all later ones."""
        # In this order, so that a concurrently submitted command is failed by one of the two sides.
        self._has_ended = True
        self._fail_pending()

    def _fail_pending(self) -> None:
        """Fail the queued commands, so that no caller waits forever."""
        while True:
            try:
                command = self._waiting.popleft()
            except IndexError:
                # The loop and the thread may both drain the queue, so checking first would race.
                return
            command.result.set_exception(
                Unreachable(
                    f"{command.operation}: the consumer's poll thread has exited. Stop the worker"
                )
            )
