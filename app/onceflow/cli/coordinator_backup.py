"""Backs up a running coordinator cluster, and restores a backup into a new cluster.

A backup has the same format as a node's state file. The file consists of checksummed frames,
followed by an end mark that shows that the file is complete. A restore discards the client sessions
that the backup contains.
"""

from __future__ import annotations

import asyncio
import os
import time
from collections.abc import AsyncGenerator
from contextlib import aclosing
from itertools import cycle
from pathlib import Path

from onceflow.cli.coordinator_options import CoordinatorConnectionOptions, translate_cluster_errors
from onceflow.cli.coordinator_requests import run_with_coordinator_client, stream_node_responses
from onceflow.coordinator.cluster_state_machine import ClusterStateMachine
from onceflow.errors import ConfigError, DataAtRisk, Unreachable
from onceflow.state.data_files import describe_access_remedy, open_private_file
from onceflow_consensus.client import GroupClient
from onceflow_consensus.errors import ConsensusError, GroupUnreachable
from onceflow_consensus.kv import Get, encode_query
from onceflow_consensus.server.data_directory import (
    NodeStorage,
    StateFileStore,
    bootstrap_cluster,
    open_state_file,
)
from onceflow_consensus.server.options import ServerOptions
from onceflow_consensus.sessions import StateMachineWithSessions
from onceflow_consensus.storage import DurableLog, OsDisk
from onceflow_consensus.transport.codec import AdminResponse, BackupRequest, NodeResponse

_RETRY_DELAY_S = 0.05
"""The seconds to wait before asking another coordinator node for a backup.

The backup command asks the nodes in turn. It moves on if a node is lagging or unreachable.
"""

_PROBE_QUERY = encode_query(Get(b"?"))
"""A dummy query that makes the coordinator cluster report its current Raft log index.

The read is linearizable, so the index is up to date. The backup command then accepts a node's state
only if that state has reached this index. The query's own result is ignored.
"""


def back_up_coordinator_state(
    connection: CoordinatorConnectionOptions, file: Path, *, is_stale_enough: bool
) -> dict[str, object]:
    """Back up the coordinator cluster's state to ``file``, which must not exist yet.

    The file appears only when it is complete and on disk. If ``is_stale_enough`` is True, the state
    of any node is accepted, even if that state is out of date.

    Return a dict with the file's name, its size in bytes, and the log index of the state.
    """
    if file.exists():
        raise ConfigError(
            f"{file} already exists. No backup was taken. Choose another file name, or move the "
            "existing file."
        )
    partial = file.with_name(file.name + ".part")

    async def download_backup(client: GroupClient) -> int:
        if not is_stale_enough:
            await client.query(_PROBE_QUERY)
        options = connection.to_client_options()
        rotation, deadline_s = cycle(options.addresses), time.monotonic() + connection.timeout_s
        while time.monotonic() < deadline_s:
            address = next(rotation)
            try:
                index = await _download_node_state(
                    stream_node_responses(options, address, BackupRequest(1)), partial
                )
            except GroupUnreachable as error:
                client.reasons[str(address)] = str(error)
            else:
                if index >= client.seen_index:
                    return index
                client.reasons[str(address)] = f"the node is lagging, at log index {index}"
            await asyncio.sleep(_RETRY_DELAY_S)
        raise GroupUnreachable("no node sent its state in time")

    try:
        index = run_with_coordinator_client(connection, download_backup)
        size_bytes = partial.stat().st_size
        partial.rename(file)
    except OSError as error:
        raise ConfigError(
            f"Cannot write {partial} ({error}). No backup was taken. Check the path, its "
            "permissions and the free disk space."
        ) from error
    finally:
        partial.unlink(missing_ok=True)
    return {"file": str(file), "bytes": size_bytes, "index": index}


async def _download_node_state(responses: AsyncGenerator[NodeResponse], partial: Path) -> int:
    """Download a coordinator node's state into the temporary file ``partial``.

    Verify the file's checksums, and return the Raft log index of the state.
    """
    with open_private_file(partial) as out:
        async with aclosing(responses):
            async for response in responses:
                if not isinstance(response, AdminResponse) or not response.body:
                    break
                out.write(response.body)
        out.flush()
        os.fsync(out.fileno())
    try:
        header, pieces = open_state_file(partial)
        for _ in pieces:
            pass  # reading a piece verifies its checksum
    except ConsensusError as error:
        raise Unreachable(
            f"The node closed the connection before it had sent its complete state ({error}). No "
            "backup was taken. Try again."
        ) from error
    return header.index


def restore_backup(options: ServerOptions, file: Path) -> int:
    """Restore a backup into the empty data directory of a node of a new cluster.

    Returns:
        The log index at which the new cluster starts.
    """
    if options.directory.exists() and any(options.directory.iterdir()):
        raise ConfigError(
            f"{options.directory} is not empty. Nothing was restored. Move the directory away: a "
            "restored node must start from scratch, without the votes and log of an earlier node."
        )
    state = StateMachineWithSessions(ClusterStateMachine())
    try:
        header, pieces = open_state_file(file)
        state.restore(pieces)
    except ConsensusError as error:
        if remedy := describe_access_remedy(error.__cause__):
            raise ConfigError(f"The backup {file} cannot be read.{remedy}") from error
        raise DataAtRisk(
            f"The backup {file} cannot be used: {error} Nothing was restored. Use another backup."
        ) from error
    state.forget_sessions()
    with translate_cluster_errors():
        disk = OsDisk(options.directory / "log")
        try:
            files = StateFileStore(options.directory / "state")
            data = NodeStorage(disk, DurableLog(disk), files, state)
            bootstrap_cluster(data, options, header.index)
        finally:
            disk.close()
    return header.index
