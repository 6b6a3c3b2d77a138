"""The public class of the Iceberg sink. It imports pyiceberg only when it is opened."""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator, Mapping, Sequence
from collections.abc import Set as AbstractSet
from contextlib import AbstractContextManager, closing, nullcontext
from datetime import timedelta
from functools import partial
from importlib.util import find_spec
from typing import TYPE_CHECKING, Any, Final, Literal, NamedTuple, cast
from urllib.parse import quote, unquote

import msgspec

from onceflow.columns.exact_tables import SchemaFitter
from onceflow.columns.lazy_pyarrow import is_columnar, pa, preload_arrow
from onceflow.columns.time_reading import TimeOptions
from onceflow.decisions.outbox_progress import Progress
from onceflow.environment import env
from onceflow.errors import (
    ConfigError,
    DataAtRisk,
    OnceflowError,
    ParticipantUnavailable,
    SerializationError,
    Unreachable,
)
from onceflow.limits import FINISH_S_MAX, SINK_OPEN_S_MAX
from onceflow.observe.log_events import LogEvent
from onceflow.observe.logs import EventLogger
from onceflow.observe.redaction import HIDDEN, is_secret_name, redact_text
from onceflow.output_name_suffix import add_name_suffix
from onceflow.sinks.gid import Scope, derive_sink_name, validate_sink_name
from onceflow.sinks.iceberg.connection import CallFailedError, CatalogConnection
from onceflow.sinks.iceberg.lost_snapshots import SnapshotLineage
from onceflow.sinks.iceberg.messages import (
    decode_message,
    encode_messages,
    may_be_merged,
    merge_messages,
)
from onceflow.sinks.iceberg.protocol import SnapshotSink
from onceflow.sinks.iceberg.table_options import TableOptions
from onceflow.sinks.lost_rows import LossDetectingSink, TargetLoss, build_loss_error
from onceflow.sinks.merging import MergingSink
from onceflow.sinks.missing_target import MissingTargetError
from onceflow.sinks.outbox import BatchPolicy, ProgressChanges
from onceflow.sinks.participant import EncodedRows
from onceflow.sinks.row_conversion import build_sink_not_open_error
from onceflow.sinks.sql_table import RefreshNeededError, SqlTableSink

if TYPE_CHECKING:
    from pyiceberg.catalog import Catalog
    from pyiceberg.table.metadata import TableMetadata

    from onceflow.sinks.iceberg.catalog import LoadedTable
    from onceflow.sinks.iceberg.new_columns import ColumnAdder
    from onceflow.sinks.iceberg.unknown_fields import FieldFilter

log = EventLogger(__name__)


SNAPSHOTS_MANY = 2_000
"""Above this number of snapshots, a commit takes about a second of CPU time."""

_SECRET_PROPERTY: Final = re.compile(r"key|connection-string|^header\.", re.IGNORECASE)
_URL_PASSWORD: Final = re.compile(r"://[^:/]*:(.*)@")
_SECRET_CHARS_MIN: Final = 5


class _Connections(NamedTuple):
    """The sink's thread uses ``delivery``, while `Iceberg.refresh_columns` runs beside it."""

    delivery: CatalogConnection
    refresh: CatalogConnection


class _Columns(NamedTuple):
    """What `Iceberg.encode` needs of one version of the table's schema."""

    version: object
    schema_id: int
    fitter: SchemaFitter
    field_filter: FieldFilter | None
    adder: ColumnAdder | None


class Iceberg(SnapshotSink, MergingSink, SqlTableSink, LossDetectingSink):
    """Appends the rows that an agent yields to an Apache Iceberg table, exactly once.

    The sink needs the extra `onceflow[iceberg]`. Rows are committed to an outbox topic with their
    input, and each worker adds its rows to the table as one snapshot per interval.

    Args:
        table: The table, as `namespace.name`. It must have format version 2, and defines the
            schema and the partitioning.
        catalog: The name of a catalog in pyiceberg's configuration, or the catalog's properties.
            The property `name` is the name under which a SQL catalog stores its tables.
        commit_interval: How long rows wait for further ones, in seconds or as a `timedelta`.
        batch_bytes: The size in memory at which waiting rows are committed earlier.
        timeout: How long the upload of one file, or a request, may take before it is retried, in
            seconds or as a `timedelta`.
        name: 1 to 16 characters from `[a-z0-9_]`. The default is derived from `table`.
        create_table: A model class, or a schema of Arrow or pyiceberg. If the table is missing at
            the sink's first start, a worker creates it with these columns.
        partition_by: The partitioning of that table, as in `["country", "day(at)"]`.
        table_properties: Properties of that table, which override the default retention.
        unknown_fields: What happens to a field without a column: `"reject"` its row, `"ignore"` the
            field, or `"add"` an optional column.
        max_columns: The number of columns, including nested ones, beyond which none is added.
        time_unit: The unit of numbers in date and time columns: `"s"`, `"ms"`, `"us"`, `"ns"` or
            `"d"`. Like the next two arguments, it may be a dict by column name.
        time_zone: The IANA time zone of values and columns that have none.
        time_format: The `strptime` format of times that are not in ISO 8601 form.

    Raises:
        ConfigError: The extra is not installed, or an argument is invalid.
    """

    system = "Iceberg"
    can_refresh_concurrently = True
    _can_check_at_write = False

    def __init__(  # noqa: PLR0913 - public options
        self,
        table: str,
        *,
        catalog: str | Mapping[str, Any] | None = None,
        commit_interval: float | timedelta = 60,
        batch_bytes: int = 64 * 1024 * 1024,
        timeout: float | timedelta = 60,
        name: str | None = None,
        create_table: object = None,
        partition_by: Sequence[str] = (),
        table_properties: Mapping[str, object] | None = None,
        unknown_fields: Literal["reject", "ignore", "add"] = "reject",
        max_columns: int = 200,
        time_unit: str | Mapping[str, str] | None = None,
        time_zone: str | Mapping[str, str] | None = None,
        time_format: str | Mapping[str, str] | None = None,
    ) -> None:
        self._times = TimeOptions(time_unit, time_zone, time_format)
        if find_spec("pyiceberg") is None:
            raise ConfigError(
                "The Iceberg sink needs pyiceberg, which is not installed. No records were "
                "processed. Install the extra: pip install 'onceflow[iceberg]'."
            )
        _check_names(table, catalog)
        self._options = TableOptions(
            create_table, partition_by, table_properties or {}, unknown_fields, max_columns
        )
        self.name = derive_sink_name("iceberg", table) if name is None else validate_sink_name(name)
        self.label = add_name_suffix(table)
        self._row_options = {"unknown_fields": unknown_fields, **self._times.arguments}
        self.where = f"the Iceberg table {self.label}"
        self._timeout_s = _to_seconds(timeout)
        self.batch_policy = BatchPolicy(_to_seconds(commit_interval), batch_bytes, self._timeout_s)
        self._properties = dict(catalog) if isinstance(catalog, Mapping) else {"name": catalog}
        self._secrets = {*_find_secrets(self._properties)}
        self._connections: _Connections | None = None
        self._schema: _Columns | None = None
        self._schema_read_s = float("-inf")
        self._schema_lock: AbstractContextManager[object] = nullcontext()
        self._identity = ""
        self._has_warned = False
        self._is_clearing_loss = False

    def open(self, scope: Scope) -> str:
        from onceflow.sinks.iceberg import catalog, table_creation  # noqa: PLC0415 - takes a second

        preload_arrow()
        self.close()
        self._scope, self._identity, self._schema = scope.scope, "", None
        create = self._create_connection
        self._connections, self._schema_lock = _Connections(create(), create()), env.lock()
        step = "connect to the catalog of"
        try:
            self._connections.delivery.call_catalog(lambda _: None, SINK_OPEN_S_MAX)
            step = "load"
            table = self._load_table(SINK_OPEN_S_MAX).table
            step = "write to"
            self._call(partial(catalog.check_write_access, table), SINK_OPEN_S_MAX)
        except CallFailedError as failure:
            self.close()
            is_missing = table_creation.is_missing_table(failure.original)
            if is_missing and self._options.create_table is not None:
                raise self._offer_table() from None
            kind = ConfigError if catalog.is_misconfiguration(failure.original) else Unreachable
            raise kind(
                f"Cannot {step} {self.where}: {failure}. No records were processed. Check the "
                "catalog's properties and credentials, and that the table exists. See "
                "'onceflow docs sinks-iceberg'."
            ) from None
        self._check_time_columns()
        self._identity = str(table.metadata.table_uuid)
        return self._identity

    def _check_time_columns(self) -> None:
        if (columns := self._schema) is None or columns.adder is not None:
            return  # A column that the arguments name may be added later.
        try:
            self._times.check_columns(columns.fitter.list_time_fields(), self.where)
        except ConfigError:
            self.close()
            raise

    def encode(self, value: object) -> EncodedRows:
        if (columns := self._schema) is None:
            raise build_sink_not_open_error("Iceberg sink")
        try:
            if columns.adder is not None:
                value = columns.adder.prepare(value)
            elif columns.field_filter is not None:
                value, _ = columns.field_filter.split(value)
            return encode_messages(value, columns.schema_id, columns.fitter)
        except SerializationError as error:
            problem = f"a row does not fit {self.where}: {error}"
            if self._is_unchecked:  # The outbox cannot take the row, and it may be valid.
                raise ParticipantUnavailable(
                    f"{problem}. Its record waits until the catalog confirms the schema."
                ) from None
            kind = (
                RefreshNeededError if isinstance(error, RefreshNeededError) else SerializationError
            )
            raise kind(problem) from error

    def refresh_columns(self) -> None:
        try:
            timeout_s, connection = max(self._timeout_s, FINISH_S_MAX), self._require_open().refresh
            loaded = self._load_table(timeout_s, connection)
            if (columns := self._schema) and columns.adder and columns.adder.plan:
                loaded.call(partial(columns.adder.commit_plan, loaded.table))
                self._load_table(timeout_s, connection)
        except (ConfigError, DataAtRisk) as error:
            # The record is not at fault. The outbox writer meets the same error, and stops.
            raise ParticipantUnavailable(str(error)) from error

    def format_outbox_message(self, message: bytes) -> str:
        try:
            _, rows = decode_message(message)
            return msgspec.json.encode(rows.to_pylist() if is_columnar(rows) else rows).decode()
        except OnceflowError, pa.ArrowException, TypeError, ValueError, ArithmeticError, KeyError:
            return repr(message)

    def merge_messages(self, messages: Sequence[bytes]) -> Iterator[bytes]:
        return merge_messages(messages)

    def may_be_merged(self, message: bytes) -> bool:
        return may_be_merged(message)

    def remove_rejected_rows(self, message: bytes) -> tuple[bytes, list[str]]:
        from onceflow.sinks.iceberg.data_files import split_off_rejected_rows  # noqa: PLC0415

        kept, rejected = split_off_rejected_rows(self._load_table().table, message)
        return kept, [*map(self.format_outbox_message, rejected)]

    def read_partition_progress(self, numbers: AbstractSet[int]) -> Mapping[int, Progress]:
        del numbers
        return self._get_progress(self._load_and_compare({}))

    def find_loss(self) -> TargetLoss | None:
        return self._load_table().find_loss()

    def clear_loss(self, changes: ProgressChanges) -> None:
        self._is_clearing_loss = True
        try:
            self._commit_snapshot([], changes)
        finally:
            self._is_clearing_loss = False

    def _load_and_compare(self, changes: ProgressChanges) -> LoadedTable:
        # A commit is valid only on the version that is checked here, so none follows a gap.
        table = cast("LoadedTable", super()._load_and_compare(changes))
        if not self._is_clearing_loss and (loss := table.find_loss()):
            table.store_loss()
            raise build_loss_error(self, loss)
        return table

    def close(self) -> None:
        super().close()
        connections, self._connections = self._connections, None
        for each in connections or ():
            each.close()

    def _get_columns_version(self) -> object:
        return self._schema and self._schema.version

    def _require_open(self) -> _Connections:
        if (connections := self._connections) is None:
            raise build_sink_not_open_error("Iceberg sink")
        return connections

    def _create_connection(self) -> CatalogConnection:
        return CatalogConnection(self._connect, self._redact, self.name, self._timeout_s)

    def _offer_table(self) -> MissingTargetError:
        from onceflow.sinks.iceberg import data_files, table_creation  # noqa: PLC0415

        wanted = table_creation.TableDefinition(self.label, self._options)
        if self._options.unknown_fields != "add":
            fitter = data_files.create_fitter(wanted.schema)
            self._times.check_columns(fitter.list_time_fields(), self.where)
        create = partial(self._run_creation_step, wanted.create)
        return MissingTargetError(
            self.where, create, partial(self._run_creation_step, wanted.check_location)
        )

    def _run_creation_step(self, step: Callable[[Catalog], None]) -> None:
        from onceflow.sinks.iceberg.catalog import is_misconfiguration  # noqa: PLC0415

        try:
            with closing(self._create_connection()) as connection:
                connection.call_catalog(step, SINK_OPEN_S_MAX)
        except CallFailedError as failure:
            kind = ConfigError if is_misconfiguration(failure.original) else Unreachable
            raise kind(
                f"Cannot create {self.where}: {failure}. No records were processed. Check that "
                "the catalog has a warehouse, and that the worker may create tables."
            ) from None

    def _connect(self) -> Catalog:
        from onceflow.sinks.iceberg.catalog import connect  # noqa: PLC0415

        catalog = connect(self._properties, self._timeout_s)
        self._secrets = self._secrets | {*_find_secrets(catalog.properties)}
        return catalog

    def _load_table(
        self, timeout_s: float | None = None, connection: CatalogConnection | None = None
    ) -> LoadedTable:
        from onceflow.sinks.iceberg.catalog import LoadedTable, load_with_lineage  # noqa: PLC0415

        lineage = SnapshotLineage(self._scope, self.name)
        connection, started_s = connection or self._require_open().delivery, env.monotonic()
        table = connection.call_catalog(
            lambda catalog: load_with_lineage(catalog, self.label, lineage),
            timeout_s or self._timeout_s / 4,
        )
        if self._identity and self._identity != str(table.metadata.table_uuid):
            raise DataAtRisk(
                f"Another table has replaced {self.where}, and lacks the delivered rows. No more "
                "rows will be written. See 'onceflow docs disaster-recovery'."
            )
        loaded = LoadedTable(table, connection.call, self._check_snapshots, lineage)
        schema = self._read_columns(loaded)
        with self._schema_lock:
            if started_s >= self._schema_read_s:  # Another thread may have read a newer one.
                self._schema, self._schema_read_s = schema, started_s
        return loaded

    def _read_columns(self, loaded: LoadedTable) -> _Columns:
        from onceflow.sinks.iceberg import data_files, new_columns, unknown_fields  # noqa: PLC0415

        version, known = new_columns.read_schema_version(loaded.table), self._schema
        if known is not None and known.version == version:
            return known
        schema, field_filter, adder = loaded.table.schema(), None, None
        create_fitter = partial(data_files.create_fitter, times=self._times)
        if self._options.unknown_fields == "ignore":
            field_filter = unknown_fields.FieldFilter(schema.as_struct())
        elif self._options.unknown_fields == "add":
            adder = new_columns.ColumnAdder(loaded.table, self._options.max_columns, create_fitter)
        return _Columns(version, schema.schema_id, create_fitter(schema), field_filter, adder)

    def _check_snapshots(self, table: TableMetadata) -> None:
        count = len(table.snapshots)
        if count > SNAPSHOTS_MANY and not self._has_warned:
            log.warning(
                LogEvent.ICEBERG_SNAPSHOTS_MANY,
                table=self.label,
                snapshots=count,
                meaning="commits take more CPU time with every snapshot",
                action="expire old snapshots regularly; see 'onceflow docs sinks-iceberg'",
            )
        self._has_warned = count > SNAPSHOTS_MANY

    def _call[T](self, function: Callable[[], T], timeout_s: float | None = None) -> T:
        return self._require_open().delivery.call(function, timeout_s)

    def _redact(self, text: str) -> str:
        for secret in sorted(self._secrets, key=len, reverse=True):
            text = text.replace(secret, HIDDEN)
        return redact_text(text)


def _check_names(table: object, catalog: object) -> None:
    if not (isinstance(table, str) and "." in table and all(table.split("."))):
        raise ConfigError(
            f"The Iceberg sink has the table name {table!r}. No records were processed. Give the "
            "namespace and the name, as in 'shop.orders'."
        )
    names = [*cast("Mapping[object, Any]", catalog)] if isinstance(catalog, Mapping) else [catalog]
    if catalog is not None and not all(isinstance(e, str) and "://" not in e for e in names):
        raise ConfigError(
            "The Iceberg sink has an invalid catalog. No records were processed. Give the name of "
            "a configured catalog, or its properties, as in catalog={'uri': ...}."
        )


def _to_seconds(duration: float | timedelta) -> float:
    return duration.total_seconds() if isinstance(duration, timedelta) else duration


def _find_secrets(properties: Mapping[str, Any]) -> Iterator[str]:
    """Yield the credentials in a catalog's properties, in the forms in which errors quote them."""
    for name, value in properties.items():
        if isinstance(value, Mapping):
            yield from _find_secrets(cast("Mapping[str, Any]", value))
        elif isinstance(value, str):
            secrets: list[str] = []
            if is_secret_name(name) or _SECRET_PROPERTY.search(name):
                secrets += [value, re.split("[: ]", value.strip(), maxsplit=1)[-1]]
            if login := _URL_PASSWORD.search(value):
                # A parser takes the parts of an unescaped password for a host or a port.
                secrets += [login[1], unquote(login[1]), *re.split("[@:/?#]", login[1])]
            forms = {*secrets, *(quote(each, safe="") for each in secrets)}
            yield from (each for each in forms if len(each) >= _SECRET_CHARS_MIN)
