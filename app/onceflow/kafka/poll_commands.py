"""How the event loop has the poll thread act on the consumer: a queue of commands."""

from __future__ import annotations

import asyncio
import concurrent.futures
from collections import deque
from collections.abc import Callable
from typing import NamedTuple

from confluent_kafka import Consumer, KafkaException

from onceflow.environment import env
from onceflow.errors import OnceflowError, Unreachable
from onceflow.kafka.errors import classify


class Command(NamedTuple):
    """An action on the consumer, and the future with its result."""

    act: Callable[[Consumer], None]
    doing: str
    answer: concurrent.futures.Future[None]

    async def answered(self) -> None:
        """Wait until the command was carried out; raise its error if it failed."""
        # Shielded: a command is carried out even if nobody waits for it any more, because its
        # generation counts already.
        await asyncio.shield(asyncio.wrap_future(self.answer))


class Commands:
    """The commands that wait for the thread."""

    def __init__(self) -> None:
        self.wake = env.event()
        self._waiting: deque[Command] = deque()
        self._has_ended = False

    def add(self, act: Callable[[Consumer], None], doing: str) -> Command:
        """Let the thread call ``act`` with its consumer; refused once the thread has ended."""
        command = Command(act, doing, concurrent.futures.Future())
        self._waiting.append(command)
        self.wake.set()
        if self._has_ended:
            self._refuse()
        return command

    def carry_out(self, consumer: Consumer) -> None:
        """Carry out all waiting commands; on the thread."""
        while self._waiting:
            command = self._waiting.popleft()
            try:
                command.act(consumer)
            except KafkaException as error:
                command.answer.set_exception(classify(error.args[0], command.doing))
            except OnceflowError as error:
                command.answer.set_exception(error)
            else:
                command.answer.set_result(None)

    def end(self) -> None:
        """Refuse the waiting commands, and all later ones."""
        # In this order: a command that is added meanwhile is refused by one side or the other.
        self._has_ended = True
        self._refuse()

    def _refuse(self) -> None:
        """Refuse commands that will not be carried out, so that no caller waits for ever."""
        while True:
            try:
                command = self._waiting.popleft()
            except IndexError:
                # Loop and thread may both empty the queue, so that it can be empty only now.
                return
            command.answer.set_exception(
                Unreachable(
                    f"{command.doing}: the consumer's poll thread has exited. Stop the worker"
                )
            )
