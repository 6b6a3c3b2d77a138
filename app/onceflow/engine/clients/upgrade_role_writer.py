"""Changes the roles of both versions of a blue/green upgrade in one Kafka transaction.

Two upgrade commands must not change the roles at the same time. To prevent this, all
commands use the same transactional id. A new command's producer thus fences the producers
of all earlier commands.

The transactional id is derived from the active version's application id. This works even
with more than two versions, because every role change involves the active version.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from contextlib import ExitStack
from typing import Final

from onceflow.decisions.upgrade.cutover import UpgradeRole, UpgradeStage
from onceflow.engine.context.worker_context import offset_backup_topic_name
from onceflow.engine.metadata import kinds
from onceflow.engine.metadata.records import MetadataRecord
from onceflow.kafka.cli_transaction_writer import CliTransactionWriter, OutgoingRecord
from onceflow.kafka.configuration import ClientConfig

_TIMEOUT_MS: Final = 10_000
"""The timeout of the Kafka transaction that changes the roles in a blue/green upgrade.

If the upgrade command is killed, its open transaction blocks readers for this long.
"""


def role_writer_txn_id(version: str) -> str:
    """Return the transactional id for writing role changes in a blue/green upgrade.

    ``version`` is the application id of the active version.
    """
    return f"{version}.succession"


def acquire_role_writer(config: ClientConfig, active: str, standby: str) -> CliTransactionWriter:
    """Return a transactional writer that can change the roles in a blue/green upgrade.

    All earlier writers are fenced. Read the current roles only after this call has
    returned, because an earlier writer can change them until then. This call blocks.

    ``active`` and ``standby`` are the application ids of the two versions.
    """
    # Release 0.1.3 may have left a transaction open under the application id that sorts first.
    former = min(active, standby)
    if former != active:
        with CliTransactionWriter(config, role_writer_txn_id(former)) as fence:
            fence.take_over()
    with ExitStack() as undo:
        writer = undo.enter_context(
            CliTransactionWriter(config, role_writer_txn_id(active), timeout_ms=_TIMEOUT_MS)
        )
        writer.take_over()
        undo.pop_all()
    return writer


def write_roles(
    writer: CliTransactionWriter,
    roles: Mapping[str, UpgradeRole],
    stages: Mapping[str, UpgradeStage],
    metadata: Mapping[str, Iterable[MetadataRecord]] | None = None,
    unsettled: tuple[str, ...] | None = None,
) -> None:
    """Change the roles of both versions of a blue/green upgrade in one transaction.

    This call blocks, and raises the same errors as `CliTransactionWriter.write`.

    Args:
        writer: The writer from `acquire_role_writer`.
        roles: The current roles, by application id. The new roles get a higher sequence number.
        stages: The stage of each new role, such as active or inactive, by application id.
        metadata: Additional metadata records for each version. They are written before the
            version's role, so a reader that sees the role also sees these records.
        unsettled: The `UpgradeRole.unsettled` of the new roles.
    """
    number = max(role.number for role in roles.values()) + 1
    names = sorted(stages)
    writer.write(
        OutgoingRecord(offset_backup_topic_name(name), 0, *record)
        for name, other in zip(names, reversed(names), strict=True)
        for record in (
            *(metadata or {}).get(name, ()),
            kinds.ROLE.encode(None, UpgradeRole(stages[name], other, number, unsettled)),
        )
    )
