"""Sends the requests of CLI commands to the coordinator cluster.

A request goes either through the cluster client, or directly to one specific node.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, Callable, Coroutine

from onceflow.cli.coordinator_options import CoordinatorConnectionOptions, translate_cluster_errors
from onceflow.coordinator.connection_options import TOKEN_REMEDY
from onceflow.errors import ConfigError, OnceflowError, Unreachable
from onceflow_consensus.client import ClientOptions, GroupClient
from onceflow_consensus.errors import FrameRefused, GroupUnreachable, RequestRefused
from onceflow_consensus.transport import codec
from onceflow_consensus.transport.addresses import Address, create_client_tls_context
from onceflow_consensus.transport.connection import FramedConnection
from onceflow_consensus.transport.peer_connections import open_framed_connection

_RESPONSE_TIMEOUT_S = 3.0
"""The seconds to wait for each response from a coordinator node.

The timeout is longer than a leader election takes.
"""

_ADVICE = {
    codec.RefusalReason.NOT_AUTHENTICATED.name: TOKEN_REMEDY,
    codec.RefusalReason.WRONG_CLUSTER.name: "Check --endpoints and --cluster.",
    codec.RefusalReason.WRONG_VERSION.name: "Use the same onceflow version as the nodes.",
}


def run_with_coordinator_client[Result](
    connection: CoordinatorConnectionOptions,
    operation: Callable[[GroupClient], Coroutine[None, None, Result]],
) -> Result:
    """Call ``operation`` with a coordinator client, in a new event loop.

    The client's errors are converted to onceflow errors with a message for the user.
    """

    async def connect_and_run() -> Result:
        async with GroupClient(connection.to_client_options()) as client:
            try:
                return await operation(client)
            except GroupUnreachable as error:
                why = "; ".join(f"{address}: {each}" for address, each in client.reasons.items())
                raise Unreachable(
                    f"The coordinator cluster did not respond within {connection.timeout_s:g} s "
                    f"({why or error}). The request may still take effect, at most once. Check "
                    "--endpoints, and that a majority of the nodes are running and can reach each "
                    "other."
                ) from error

    with translate_cluster_errors():
        try:
            return asyncio.run(connect_and_run())
        except RequestRefused as refused:
            if refused.reason == codec.RefusalReason.NOT_TAKEN_OVER.name:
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


async def stream_node_responses(
    options: ClientOptions, address: Address, request: codec.Request
) -> AsyncGenerator[codec.NodeResponse]:
    """Send a request to one node, and yield its responses until it closes the connection."""
    responses: asyncio.Queue[codec.NodeResponse | None] = asyncio.Queue()

    def on_frames(_link: FramedConnection, bodies: list[bytes]) -> None:
        for body in bodies:
            responses.put_nowait(codec.decode_node_response(body))

    def on_close(_link: FramedConnection, _error: Exception | None) -> None:
        responses.put_nowait(None)

    hello = codec.HandshakeRequest(
        codec.PROTOCOL_VERSION,
        codec.ConnectionPurpose.CLIENT,
        options.cluster_id,
        token=options.token,
    )
    tls = None if options.tls is None else create_client_tls_context(options.tls)
    try:
        link = await open_framed_connection(address, codec.encode_message(hello), tls, on_close)
        link.on_bodies = on_frames
        link.send(codec.encode_message(request))
        link.flush()
        try:
            response = await asyncio.wait_for(responses.get(), _RESPONSE_TIMEOUT_S)
            if response is None:
                raise GroupUnreachable("the node closed the connection without responding")
            while response is not None:
                if isinstance(response, codec.RefusalResponse):
                    raise RequestRefused(response.detail, response.refusal.name)
                yield response
                response = await asyncio.wait_for(responses.get(), _RESPONSE_TIMEOUT_S)
        finally:
            link.abort()
    except (OSError, FrameRefused) as error:
        raise GroupUnreachable(str(error) or "no response") from error
