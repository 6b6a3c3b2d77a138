"""Requests of commands to a group: through the group's client, or to one chosen member."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, Callable, Coroutine
from typing import TypeVar

from onceflow.cli.meta_options import Connection, told
from onceflow.errors import ConfigError, OnceflowError, Unreachable
from onceflow_consensus.client import ClientOptions, GroupClient
from onceflow_consensus.errors import FrameRefused, GroupUnreachable, RequestRefused
from onceflow_consensus.transport import codec
from onceflow_consensus.transport.addresses import Address, client_context
from onceflow_consensus.transport.connection import FrameLink
from onceflow_consensus.transport.peers import open_link

Result = TypeVar("Result")

_SILENCE_S = 3.0
"""Longest wait for the next answer of one member. It is longer than an election takes."""

_ADVICE = {
    codec.Refusal.NOT_AUTHENTICATED.name: "Pass the cluster's token with --token-file.",
    codec.Refusal.WRONG_CLUSTER.name: "Check --endpoints and --cluster.",
    codec.Refusal.WRONG_VERSION.name: "Use the same onceflow version as the nodes.",
}


def run(
    connection: Connection, question: Callable[[GroupClient], Coroutine[None, None, Result]]
) -> Result:
    """Run ``question`` with a client of the group that ``connection`` names, in a new loop."""

    async def asked() -> Result:
        async with GroupClient(connection.options()) as client:
            try:
                return await question(client)
            except GroupUnreachable as error:
                why = "; ".join(f"{address}: {each}" for address, each in client.reasons.items())
                raise Unreachable(
                    f"The coordinator cluster did not respond within {connection.timeout_s:g} s "
                    f"({why or error}). The request may still take effect, at most once. Check "
                    "--endpoints, and that a majority of the nodes are running and can reach each "
                    "other."
                ) from error

    with told():
        try:
            return asyncio.run(asked())
        except RequestRefused as refused:
            if refused.reason == codec.Refusal.NOT_TAKEN_OVER.name:
                raise OnceflowError(
                    f"The leadership transfer failed: {refused}. The cluster is still working, "
                    "and no data was lost. Use `onceflow meta members` to check that the target "
                    "node is connected and up to date, then try again."
                ) from refused
            advice = _ADVICE.get(refused.reason, "Check the command's arguments.")
            raise ConfigError(
                f"The coordinator cluster rejected the request: {refused}. Nothing was changed. "
                f"{advice}"
            ) from refused


async def answers_of(
    options: ClientOptions, address: Address, request: codec.Request
) -> AsyncGenerator[codec.Answer]:
    """Yield the answers of one member until it closes the connection."""
    answers: asyncio.Queue[codec.Answer | None] = asyncio.Queue()

    def take(_link: FrameLink, bodies: list[bytes]) -> None:
        for body in bodies:
            answers.put_nowait(codec.decode_answer(body))

    def end(_link: FrameLink, _error: Exception | None) -> None:
        answers.put_nowait(None)

    hello = codec.Hello(
        codec.PROTOCOL_VERSION, codec.Purpose.CLIENT, options.cluster_id, token=options.token
    )
    tls = None if options.tls is None else client_context(options.tls)
    try:
        link = await open_link(address, codec.encode(hello), tls, end)
        link.on_bodies = take
        link.send(codec.encode(request))
        link.flush()
        try:
            answer = await asyncio.wait_for(answers.get(), _SILENCE_S)
            if answer is None:
                raise GroupUnreachable("the node closed the connection without responding")
            while answer is not None:
                if isinstance(answer, codec.Refused):
                    raise RequestRefused(answer.detail, answer.refusal.name)
                yield answer
                answer = await asyncio.wait_for(answers.get(), _SILENCE_S)
        finally:
            link.abort()
    except (OSError, FrameRefused) as error:
        raise GroupUnreachable(str(error) or "no response") from error
