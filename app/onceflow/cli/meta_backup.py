"""Backups of a group: taking one from a running group, and creating a new group from one.

A backup is a state file of the server: frames with checksums, and an end mark that shows whether
the file is complete. A restore ends the client sessions that are in the backup.
"""

from __future__ import annotations

import asyncio
import os
import time
from collections.abc import AsyncGenerator
from contextlib import aclosing
from itertools import cycle
from pathlib import Path

from onceflow.cli.meta_options import Connection, told
from onceflow.cli.meta_requests import answers_of, run
from onceflow.coordinator.cluster_state_machine import GroupMachine
from onceflow.errors import ConfigError, DataAtRisk, Unreachable
from onceflow_consensus.client import GroupClient
from onceflow_consensus.errors import ConsensusError, GroupUnreachable
from onceflow_consensus.kv import Get, encode_query
from onceflow_consensus.server.options import ServerOptions
from onceflow_consensus.server.state_files import MemberData, StateFiles, found_group, open_state
from onceflow_consensus.sessions import ReplicatedState
from onceflow_consensus.storage import DurableLog, OsDisk
from onceflow_consensus.transport.codec import Answer, Done, TakeBackup

_LAG_S = 0.05
"""Pause before the next member is asked, if one lags behind."""

_PROBE = encode_query(Get(b"?"))
"""Any query will do. Only the log index of its linearizable answer matters."""


def take_backup(connection: Connection, file: Path, *, is_stale_enough: bool) -> dict[str, object]:
    """Write the state of the group to ``file``, and return the JSON document.

    The file must not exist, and appears once it is complete and on disk. With ``is_stale_enough``
    it has the state of any member, and the group is not asked whether that is the latest.
    """
    if file.exists():
        raise ConfigError(
            f"{file} already exists. No backup was taken. Choose another file name, or move the "
            "existing file."
        )
    partial = file.with_name(file.name + ".part")

    async def take(client: GroupClient) -> int:
        if not is_stale_enough:
            await client.query(_PROBE)
        options = connection.options()
        rotation, deadline_s = cycle(options.addresses), time.monotonic() + connection.timeout_s
        while time.monotonic() < deadline_s:
            address = next(rotation)
            try:
                index = await _receive(answers_of(options, address, TakeBackup(1)), partial)
            except GroupUnreachable as error:
                client.reasons[str(address)] = str(error)
            else:
                if index >= client.seen_index:
                    return index
                client.reasons[str(address)] = f"the node is lagging, at log index {index}"
            await asyncio.sleep(_LAG_S)
        raise GroupUnreachable("no node sent its state in time")

    try:
        index = run(connection, take)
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


async def _receive(answers: AsyncGenerator[Answer], partial: Path) -> int:
    """Write the state that a member sends to ``partial``, and return its log index."""
    with partial.open("wb") as out:
        async with aclosing(answers):
            async for answer in answers:
                if not isinstance(answer, Done) or not answer.body:
                    break
                out.write(answer.body)
        out.flush()
        os.fsync(out.fileno())
    try:
        header, pieces = open_state(partial)
        for _ in pieces:
            pass  # reading a piece verifies its checksum
    except ConsensusError as error:
        raise Unreachable(
            f"The node closed the connection before it had sent its complete state ({error}). No "
            "backup was taken. Try again."
        ) from error
    return header.index


def restore_backup(options: ServerOptions, file: Path) -> int:
    """Prepare the empty directory of a member of a new group, with the state of a backup.

    Returns:
        The log index at which the group begins.
    """
    if options.directory.exists() and any(options.directory.iterdir()):
        raise ConfigError(
            f"{options.directory} is not empty. Nothing was restored. Move the directory away: a "
            "restored node must start from scratch, without the votes and log of an earlier node."
        )
    state = ReplicatedState(GroupMachine())
    try:
        header, pieces = open_state(file)
        state.restore(pieces)
    except ConsensusError as error:
        raise DataAtRisk(
            f"The backup {file} cannot be used: {error} Nothing was restored. Use another backup."
        ) from error
    state.forget_sessions()
    with told():
        disk = OsDisk(options.directory / "log")
        try:
            files = StateFiles(options.directory / "state")
            data = MemberData(disk, DurableLog(disk), files, state)
            found_group(data, options, header.index)
        finally:
            disk.close()
    return header.index
