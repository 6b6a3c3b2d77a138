"""Changes the roles of the two versions of an upgrade, in one transaction.

The writer holds the transactional id of the active version, which fences every earlier writer. In a
chain of versions, all pairs that could change roles include the active one, so they share that id.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from contextlib import ExitStack
from typing import Final

from onceflow.decisions.upgrade.cutover import UpgradeRole, UpgradeStage
from onceflow.decisions.upgrade.table_manifest import Manifest
from onceflow.engine.clients.offset_backup import encode_backup_record
from onceflow.engine.clients.upgrade_metadata import MetadataRecord
from onceflow.engine.clients.upgrade_role import build_role_record
from onceflow.engine.clients.worker_context import offset_backup_topic_name
from onceflow.kafka.cli_transaction_writer import CliTransactionWriter, OutgoingRecord
from onceflow.kafka.configuration import ClientConfig

_TIMEOUT_MS: Final = 10_000
"""The timeout of the transaction that changes the roles.

If the command is killed, its open transaction blocks readers for this long.
"""


def role_writer_txn_id(version: str) -> str:
    """Return the transactional id for changing the upgrade roles.

    The id is derived from the application id of the active version.
    """
    return f"{version}.succession"


def acquire_role_writer(
    config: ClientConfig, active: str, standby: str, manifest: Manifest | None
) -> CliTransactionWriter:
    """Return a transactional writer for the upgrade roles, fencing all earlier writers.

    The call blocks. Read the current roles only after it has returned.

    Release c43723ae derives the transactional id from the version whose name sorts first. That id
    is always fenced too. If the active version has no ``manifest``, as on that release, the new
    writer uses that id.
    """
    former = min(active, standby)
    holder = former if manifest is None else active
    if holder != former:
        with CliTransactionWriter(config, role_writer_txn_id(former)) as fence:
            fence.take_over()
    with ExitStack() as undo:
        writer = undo.enter_context(
            CliTransactionWriter(config, role_writer_txn_id(holder), timeout_ms=_TIMEOUT_MS)
        )
        writer.take_over()
        undo.pop_all()
    return writer


def write_roles(
    writer: CliTransactionWriter,
    roles: Mapping[str, UpgradeRole],
    stages: Mapping[str, UpgradeStage],
    metadata: Mapping[str, Iterable[MetadataRecord]] | None = None,
) -> None:
    """Change the upgrade stages of both versions in one transaction.

    The call blocks, and raises the same errors as `CliTransactionWriter.write`.

    Args:
        writer: the writer from `acquire_role_writer`.
        roles: the current roles, by application id. The new ones get a higher number.
        stages: the new stages.
        metadata: further metadata records for each version. They precede its role, so that a reader
            that sees the role also sees them.
    """
    number = max(role.number for role in roles.values()) + 1
    names = sorted(stages)
    writer.write(
        OutgoingRecord(offset_backup_topic_name(name), 0, *encode_backup_record(*record))
        for name, other in zip(names, reversed(names), strict=True)
        for record in (
            *(metadata or {}).get(name, ()),
            build_role_record(UpgradeRole(stages[name], other, number)),
        )
    )
