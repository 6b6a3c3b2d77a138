"""Passes the result of a send on to Faust's `FutureMessage` and to the user's callback."""

from __future__ import annotations

import asyncio
from typing import Any

from faust.types import FutureMessage

from onceflow.engine.output.pending_sends import AcceptedSendResult
from onceflow.engine.output.unacknowledged_sends import has_unseen_error


def link_message_future(
    sent: Any, message: FutureMessage, *, is_callback_only: bool = False
) -> None:
    """Pass the result of a send on to the future that Faust uses to track the message.

    ``sent`` is the awaitable that the send returned. When it is done, ``message`` gets
    its result or error. After a successful send, the user's callback is also called.
    If the program gets ``message`` only in that callback, an error stays with ``sent``, where
    it would otherwise count as handled.
    """

    def complete(done: Any) -> None:
        if is_callback_only and isinstance(done, asyncio.Future) and has_unseen_error(done):
            return
        if isinstance(done, asyncio.Future) and (done.cancelled() or done.exception()):
            _fail_message_future(message, done)
            return
        if not message.done():
            message.set_result(done.result())
        if message.message.callback:
            message.message.callback(message)

    if isinstance(sent, (AcceptedSendResult, asyncio.Future)):
        sent.add_done_callback(complete)
    else:
        asyncio.ensure_future(sent).add_done_callback(complete)


def _fail_message_future(message: FutureMessage, sent: asyncio.Future[Any]) -> None:
    """Copy the error or cancellation of ``sent`` to Faust's message future."""
    if message.done():
        return
    error = None if sent.cancelled() else sent.exception()
    if error is None:
        message.cancel()
    else:
        message.set_exception(error)
