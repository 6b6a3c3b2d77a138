"""Loads an Iceberg table and sends its commits, through pyiceberg.

`Table.append` and `Transaction.commit_transaction` must not be used. They retry on a newer snapshot
without comparing offsets, and after a conflict they delete files that the table may refer to.
"""

from __future__ import annotations

import copy
import os
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from typing import Any, Final, cast

from pyiceberg import exceptions
from pyiceberg.catalog import Catalog, load_catalog
from pyiceberg.catalog.rest import RestCatalog
from pyiceberg.io import PY_IO_IMPL
from pyiceberg.manifest import DataFile
from pyiceberg.partitioning import PartitionSpec
from pyiceberg.schema import Schema
from pyiceberg.serializers import FromInputFile
from pyiceberg.table import Table, TableProperties
from pyiceberg.table.metadata import TableMetadata
from pyiceberg.table.update import (
    AssertRefSnapshotId,
    AssertTableUUID,
    SetPropertiesUpdate,
    SetSnapshotRefUpdate,
    TableUpdate,
)
from pyiceberg.types import DoubleType, FixedType, StructType
from pyiceberg.utils.concurrent import ExecutorFactory

from onceflow.environment import env, random_uuid
from onceflow.errors import ConfigError
from onceflow.gil_switch_interval import short_switch_interval
from onceflow.public_names import get_public_name
from onceflow.sinks.iceberg.commits import get_last_update_ms, install_commit_hooks, send_commit
from onceflow.sinks.iceberg.data_files import plan_uploads
from onceflow.sinks.iceberg.local_files import SyncedFileIO
from onceflow.sinks.iceberg.lost_snapshots import SnapshotLineage
from onceflow.sinks.iceberg.protocol import TableWarning
from onceflow.sinks.lost_rows import TargetLoss
from onceflow.sinks.outbox import ProgressMoved
from onceflow.sinks.write_steps import WriteSteps

_FORMAT_VERSION: Final = 2
_MAIN: Final = "main"
_LOADING_MODE: Final = "snapshot-loading-mode"

_UPLOAD_THREADS: Final = min(32, (os.cpu_count() or 1) + 4)
"""The default of pyiceberg's ``max-workers``. Its pool is avoided: hung uploads would fill it."""

_CLOCK_SKEW_S_MAX: Final = 60
"""How far Iceberg Java lets the history of a table go back."""

_DENIALS: Final = (
    exceptions.ForbiddenError,
    exceptions.UnauthorizedError,
    exceptions.OAuthError,
    PermissionError,
)
_MISTAKES: Final = (
    exceptions.NoSuchTableError,
    exceptions.NoSuchNamespaceError,
    exceptions.NoSuchIdentifierError,
    exceptions.NoSuchPropertyException,
    exceptions.NotInstalledError,
    ImportError,
    ValueError,
)
_S3_DENIALS: Final = ("ACCESS_DENIED", "INVALID_ACCESS_KEY_ID", "SIGNATURE_DOES_NOT_MATCH")


def is_misconfiguration(error: BaseException) -> bool:
    """Return whether waiting would not end an error of pyiceberg."""
    # SQLAlchemy, which only SQL catalogs need, raises this for a malformed URI.
    is_malformed = get_public_name(type(error)) == "ArgumentError"
    is_denied = any(each in str(error) for each in _S3_DENIALS)
    return is_malformed or is_denied or isinstance(error, _DENIALS + _MISTAKES)


def connect(properties: Mapping[str, Any], timeout_s: float) -> Catalog:
    """Return the catalog with these properties, of which ``name`` selects a configured one."""
    catalog: Any = load_catalog(**properties)
    install_commit_hooks(catalog)
    if isinstance(catalog, RestCatalog):
        catalog.properties.setdefault(_LOADING_MODE, "refs")
        session: Any = vars(catalog)["_session"]
        session.request = partial(session.request, timeout=timeout_s)
    return catalog


def load_table(catalog: Catalog, name: str) -> Table:
    """Load a table, or raise `ConfigError` if it has an unsupported format."""
    table = catalog.load_table(name)
    if table.format_version != _FORMAT_VERSION:
        raise ConfigError(
            f"The Iceberg table {name} has format version {table.format_version}, but the sink "
            f"supports only version {_FORMAT_VERSION}. No rows will be written. Use a table with "
            f"the property format-version={_FORMAT_VERSION}."
        )
    _check_partitioning(table, name)
    is_local = SyncedFileIO.parse_location(table.location())[0] == "file"
    if is_local and PY_IO_IMPL not in catalog.properties:
        catalog.properties[PY_IO_IMPL] = f"{SyncedFileIO.__module__}.{SyncedFileIO.__name__}"
        return catalog.load_table(name)
    return table


def load_with_lineage(catalog: Catalog, name: str, lineage: SnapshotLineage) -> Table:
    """Load a table, with all its snapshots if the newest do not show the sink's last commit."""
    table = load_table(catalog, name)
    if catalog.properties.get(_LOADING_MODE) != "refs" or lineage.is_confirmed(table.metadata):
        return table
    catalog.properties[_LOADING_MODE] = "all"
    try:
        return load_table(catalog, name)
    finally:
        catalog.properties[_LOADING_MODE] = "refs"


def _check_partitioning(table: Table, name: str) -> None:
    """Reject fixed partition values, which pyiceberg and Java encode differently in manifests."""
    for field in cast("Sequence[Any]", table.spec().fields):
        is_identity = str(field.transform) == "identity"
        if is_identity and isinstance(table.schema().find_type(field.source_id), FixedType):
            raise ConfigError(
                f"The partition field {field.name!r} of the Iceberg table {name} has the type "
                "fixed, so Iceberg's Java library could not read the table after a commit. No rows "
                "will be written. Partition by a bucket of the column instead."
            )


def check_write_access(table: Table) -> None:
    """Write a file and send a commit, neither of which changes the table."""
    locations, name = table.location_provider(), f"onceflow-write-check-{random_uuid()}"
    for location in (locations.new_data_location(name), locations.new_metadata_location(name)):
        with table.io.new_output(location).create(overwrite=True) as stream:
            stream.write(b"\n")
        with suppress(OSError):  # The sink needs no permission to delete.
            table.io.delete(location)
    with suppress(exceptions.CommitFailedException, exceptions.BadRequestError):
        table.catalog.commit_table(table, (AssertTableUUID(uuid=table.metadata.table_uuid),), ())


class _NullablePartitionSpec(PartitionSpec):
    """Allows null partition values for a required source, which may be in an optional struct."""

    def partition_type(self, schema: Schema) -> StructType:
        fields = super().partition_type(schema).fields
        return StructType(*[each.model_copy(update={"required": False}) for each in fields])


def _adjust_for_manifests(table: Table) -> dict[str, Any]:
    """Return the metadata fields with which pyiceberg writes correct partition values."""
    specs = [_NullablePartitionSpec.model_construct(**vars(e)) for e in table.specs().values()]
    fields = [field for each in specs for field in each.partition_type(table.schema()).fields]
    properties = dict(table.properties)
    if any(isinstance(each.field_type, DoubleType) for each in fields):
        # pyiceberg rounds doubles to 32 bits when it reads a manifest.
        properties[TableProperties.MANIFEST_MERGE_ENABLED] = "false"
    return {"partition_specs": specs, "properties": properties}


@dataclass(frozen=True)
class LoadedTable:
    """A `TableVersion` of a real table.

    Attributes:
        call: Runs a function that does I/O, with a timeout.
        on_committed: Receives the table's metadata after a commit.
    """

    table: Table
    call: Callable[[Callable[[], Any]], Any]
    on_committed: Callable[[TableMetadata], None]
    lineage: SnapshotLineage

    @property
    def properties(self) -> Mapping[str, str]:
        return self.table.properties

    @property
    def is_empty(self) -> bool:
        snapshot = self.table.current_snapshot()
        if snapshot is None:
            return True
        return snapshot.summary is not None and snapshot.summary["total-records"] == "0"

    def find_warnings(self) -> list[TableWarning]:
        found: list[TableWarning] = []
        branch, age = self.table.metadata.refs.get(_MAIN), TableProperties.MAX_SNAPSHOT_AGE_MS
        if age not in self.properties and not (branch and branch.max_snapshot_age_ms):
            problem = "it has no snapshot retention, and every snapshot slows down later commits"
            advice = f"Set the table property {age}, and expire snapshots regularly."
            found.append(TableWarning(problem, advice))
        cleanup = TableProperties.METADATA_DELETE_AFTER_COMMIT_ENABLED
        if cleanup not in self.properties:
            problem = "it keeps the metadata file of every commit"
            found.append(TableWarning(problem, f"Set the table property {cleanup} to true."))
        if (ahead_s := get_last_update_ms(self.table) / 1000 - env.time()) > _CLOCK_SKEW_S_MAX:
            problem = f"its last update is {ahead_s:.0f} s ahead of this host's clock"
            found.append(TableWarning(problem, "Synchronize the clocks of the table's writers."))
        return found

    def upload(self, messages: Sequence[bytes], steps: WriteSteps) -> list[DataFile]:
        uploads = steps.run(partial(self.call, partial(plan_uploads, self.table, messages)))
        threads = ExecutorFactory.max_workers() or _UPLOAD_THREADS
        return steps.run_concurrently([partial(self.call, each) for each in uploads], threads)

    def try_commit(self, files: Sequence[DataFile], properties: Mapping[str, str | None]) -> bool:
        if any(each.spec_id != self.table.metadata.default_spec_id for each in files):
            raise ProgressMoved("The table's partitioning has changed; the rows are written again.")
        with short_switch_interval:  # A commit can take seconds of pure Python.
            committed = self.call(lambda: self._send(self._stage(files, properties)))
        if committed is not None:
            self.on_committed(committed)
        return committed is not None

    def find_loss(self) -> TargetLoss | None:
        return self.lineage.find_loss(self.table.metadata, self._read_earlier_versions())

    def _read_earlier_versions(self) -> Iterator[TableMetadata]:
        """Yield the table's former metadata, newest first, until a file is deleted or denied."""

        def read(location: str) -> TableMetadata | None:
            with suppress(FileNotFoundError, PermissionError):
                return FromInputFile.table_metadata(self.table.io.new_input(location))
            return None

        for entry in reversed(self.table.metadata.metadata_log):
            if (version := self.call(partial(read, entry.metadata_file))) is None:
                return
            yield version

    def store_loss(self) -> None:
        """Mark the sink's last snapshot as lost, because expiry may remove the evidence."""
        if marker := self.lineage.build_loss_marker(self.table.metadata):
            update = SetPropertiesUpdate(updates=marker)
            if self.call(lambda: self._send([update])) is None:
                raise ProgressMoved("The table has changed; it is checked again.")

    def _stage(
        self, files: Sequence[DataFile], properties: Mapping[str, str | None]
    ) -> list[TableUpdate]:
        """Write the manifests of a new snapshot, and return the updates that would add it."""
        # pyiceberg copies the metadata at every step, so it gets a view without the history.
        view: Any = copy.copy(self.table)
        snapshots = [*filter(None, [self.table.current_snapshot()])]
        view.metadata = view.metadata.model_copy(
            update={"snapshots": snapshots, "snapshot_log": [], "metadata_log": []}
            | _adjust_for_manifests(self.table)
        )
        transaction = view.transaction()
        summary = self.lineage.build_summary(self.table.metadata, properties)
        with transaction._append_snapshot_producer(summary) as append:  # noqa: SLF001
            for file in files:
                append.append_data_file(file)
        marker = self.lineage.build_marker(self.table.metadata, properties, append.snapshot_id)
        properties = {**properties, **marker}
        changed = {key: value for key, value in properties.items() if value is not None}
        if changed:
            transaction.set_properties(changed)
        if removed := (properties.keys() - changed.keys()) & self.properties.keys():
            transaction.remove_properties(*removed)
        return [*map(self._keep_retention, transaction._updates)]  # noqa: SLF001

    def _keep_retention(self, update: TableUpdate) -> TableUpdate:
        """Add the retention settings of the main branch, which pyiceberg would reset."""
        branch = self.table.metadata.refs.get(_MAIN)
        if branch is None or not isinstance(update, SetSnapshotRefUpdate):
            return update
        names = ("min_snapshots_to_keep", "max_snapshot_age_ms", "max_ref_age_ms")
        return update.model_copy(update={name: getattr(branch, name) for name in names})

    def _send(self, updates: Sequence[TableUpdate]) -> TableMetadata | None:
        is_unchanged = AssertRefSnapshotId.model_validate(
            {"ref": _MAIN, "snapshot-id": self.table.metadata.current_snapshot_id}
        )
        return send_commit(self.table, [is_unchanged], updates)
