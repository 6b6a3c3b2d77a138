"""The file sink, which writes rows to JSON Lines or Parquet files exactly once.

The guarantee also holds across crashes and failovers. A committed row is durable immediately. The
row becomes visible later, when its output file is written. A visible file is complete and never
changes.

This module has the sink's settings, and implements the two-phase commit protocol (`Participant`).
The module ``transaction_files`` stores the prepared transactions. The module ``rolling`` writes the
output files. The sink keeps its internal files under ``.onceflow`` in the output directory, because
a move is atomic only within one file system.
"""

from __future__ import annotations

from collections.abc import Generator, Mapping, Sequence
from contextlib import contextmanager, suppress
from errno import EBUSY
from pathlib import Path
from shutil import rmtree
from typing import Final

from onceflow.columns.parquet_encoding import to_arrow_schema
from onceflow.columns.time_reading import TimeOptions
from onceflow.environment import Thread, env, token_hex
from onceflow.errors import ConfigError, DataAtRisk, ParticipantUnavailable, Unreachable
from onceflow.ids import BranchId, Incarnation
from onceflow.limits import FILES_ROLL_CHECK_S
from onceflow.output_name_suffix import add_name_suffix
from onceflow.sinks.files.formats import (
    JsonFormat,
    OutputDirectoryRows,
    ParquetFormat,
    RowFormat,
    encode_buffer_file,
)
from onceflow.sinks.files.rolling import FileRoller, FileRolloverLimits
from onceflow.sinks.files.transaction_files import (
    Location,
    PreparedTransactionFiles,
    SinkDirectoryInfo,
    read_host_identity,
    verify_sink_directory,
)
from onceflow.sinks.gid import Scope, derive_sink_name, validate_sink_name
from onceflow.sinks.participant import EncodedRows, FinishOutcome, MarkerRow, Participant
from onceflow.sinks.row_conversion import (
    build_sink_not_open_error,
)

_FORMATS: Final = ("json", "parquet")


class Files(Participant):
    """A sink that appends rows to JSON Lines or Parquet files exactly once.

    Committed rows are buffered durably until one of the three `roll_` limits is reached. The sink
    then publishes a complete file and never modifies it again.

    Args:
        directory: The output directory, which is created if necessary. All workers must see the
            same directory.
        format: `"json"` for one JSON object per line, or `"parquet"`.
        schema: The columns of Parquet files: a `pyarrow.Schema`, a record class, or a dict of names
            and Python types. JSON output takes no schema.
        partition_by: A column whose value selects a subdirectory named `column=value` (Hive
            partitioning). The column is omitted from the files.
        roll_rows: A file is written when this many rows are buffered for one directory.
        roll_bytes: A file is written when this many uncompressed bytes are buffered for one
            directory.
        roll_interval_s: A file is written when rows have been buffered for this many seconds. With
            0, every commit writes files.
        location: `"shared"` for a shared file system, or `"local"` if all workers run on one host.
            A local directory is then bound to that host.
        name: The sink's name in the application: 1 to 16 characters from `[a-z0-9_]`, not starting
            with `_`. None derives it from the directory name and the format. File names start with
            it, so several sinks can share a directory.
        time_unit: The unit of numbers in date and time columns: `"s"`, `"ms"`, `"us"`, `"ns"` or
            `"d"`. Like the next two arguments, it may be a dict by column name.
        time_zone: The IANA time zone of values and columns that have none.
        time_format: The `strptime` format of times that are not in ISO 8601 form.

    Raises:
        ConfigError: An argument is invalid.

    Example:
        ```python
        from onceflow.sinks import Files

        columns = {"day": str, "cents": int}
        sales = Files("sales", format="parquet", schema=columns, partition_by="day")
        ```
    """

    def __init__(  # noqa: PLR0913 - the settings of a sink, all but the first by name
        self,
        directory: str | Path,
        *,
        format: str = "json",  # noqa: A002 - what users call it
        schema: object = None,
        partition_by: str | None = None,
        roll_rows: int = 1_000_000,
        roll_bytes: int = 128 * 1024 * 1024,
        roll_interval_s: float = 60.0,
        location: str = Location.SHARED,
        name: str | None = None,
        time_unit: str | Mapping[str, str] | None = None,
        time_zone: str | Mapping[str, str] | None = None,
        time_format: str | Mapping[str, str] | None = None,
    ) -> None:
        times = TimeOptions(time_unit, time_zone, time_format)
        self._directory = Path(add_name_suffix(str(Path(directory).absolute())))
        self._format = _create_row_format(format, schema, partition_by, times)
        if roll_rows < 1 or roll_bytes < 1 or roll_interval_s < 0:
            raise ConfigError(
                "roll_rows and roll_bytes must be at least 1, and roll_interval_s must not be "
                f"negative; got roll_rows={roll_rows}, roll_bytes={roll_bytes}, "
                f"roll_interval_s={roll_interval_s}"
            )
        if location not in set(Location):
            raise ConfigError(f'location must be "shared" or "local"; got {location!r}')
        self._limits = FileRolloverLimits(roll_rows, roll_bytes, roll_interval_s)
        self._location = Location(location)
        default = derive_sink_name("files", self._directory.name, format)
        self.name = default if name is None else validate_sink_name(name)
        self.label = self._directory.name
        options = {"format": format, "schema": schema, "partition_by": partition_by}
        self._row_options = options | times.arguments
        if self.name.startswith("_"):
            raise ConfigError(
                f"the sink name {self.name!r} begins with an underscore. Its file names would "
                "too, and readers skip such files. Choose another name."
            )
        self._opened: _OpenFileSink | None = None

    @property
    def place(self) -> SinkDirectoryInfo:
        """Information about the output directory: its id, its host, and whether it is shared.

        ``open`` reads this information from a file in the directory. So two sinks that use the same
        directory have equal values.
        """
        return self._require_open().description

    def encode(self, value: object) -> EncodedRows:
        """Convert a yielded value to rows in the file format.

        Args:
            value: A dict, a record, a list of these, or an Arrow table.
        """
        parts = self._format.encode_by_directory(value)
        return EncodedRows(
            sum(part.rows for part in parts.values()),
            sum(part.size_bytes for part in parts.values()),
            parts,
        )

    def open(self, scope: Scope) -> None:
        """Check the output directory, and start the thread that writes the output files.

        Args:
            scope: Identifies the application and its Kafka cluster.
        """
        root = self._directory / ".onceflow" / scope.scope / self.name
        if self._opened is not None and self._opened.branches.waiting.parent == root:
            self._opened.start()
            return
        self.close()
        description = verify_sink_directory(self._directory, self._location, read_host_identity())
        branches = PreparedTransactionFiles(root)
        roller = FileRoller(self._directory, root, self._limits, token_hex(8), branches, self.name)
        try:
            branches.create_directories()
            roller.create_directory()
        except OSError as error:
            raise Unreachable(
                f"cannot create the directory {root}: {error}. No records were processed or "
                "written. Fix the cause, then start again."
            ) from error
        self._opened = _OpenFileSink(description, branches, roller)
        self._opened.start()

    def prepare(self, branch: BranchId, rows: Sequence[EncodedRows]) -> None:
        """Store rows durably, without making them visible to readers.

        Args:
            branch: Identifies the prepared transaction.
            rows: The results of `encode`.
        """
        opened = self._require_open()
        opened.raise_if_last_file_write_failed()
        opened.roller.adopt_rows_of_worker_instance(branch.incarnation)
        merged: dict[str, OutputDirectoryRows] = {}
        for encoded in rows:
            for directory, part in encoded.payload.items():
                whole = merged.setdefault(directory, OutputDirectoryRows())
                whole.add(part.rows, part.size_bytes, part.pieces)
        packed = {directory: self._format.pack(part) for directory, part in merged.items()}
        with self._translate_os_errors("prepared"):
            opened.branches.prepare(branch, encode_buffer_file(self._format.kind, packed))

    def commit(self, branch: BranchId) -> FinishOutcome:
        """Commit a prepared transaction, so that its rows will be written to output files.

        With `roll_interval_s=0`, the files are written before this method returns.

        Args:
            branch: Identifies the prepared transaction.
        """
        opened = self._require_open()
        with self._translate_os_errors("committed"):
            outcome = opened.branches.commit_branch(branch)
            if self._limits.interval_s == 0:
                opened.roller.adopt_rows_of_worker_instance(branch.incarnation)
                opened.roller.write_own_rows_to_files()
        return outcome

    def roll_back(self, branch: BranchId) -> None:
        with self._translate_os_errors("rolled back"):
            self._require_open().branches.roll_back(branch)

    def branches(self) -> list[BranchId]:
        with self._translate_os_errors("listed"):
            return self._require_open().branches.list_prepared_transactions()

    def marker_row(self, incarnation: Incarnation) -> MarkerRow | None:
        """Return a worker instance's last committed epoch, and whether the instance is fenced.

        Return None if the instance has never committed and is not fenced.

        Args:
            incarnation: The id of the worker instance.
        """
        with self._translate_os_errors("looked up"):
            return self._require_open().branches.read_marker_row(incarnation)

    def raise_marker(self, incarnation: Incarnation) -> None:
        """Fence a worker instance, so that it can no longer prepare transactions.

        The fenced instance may have left committed rows in its buffer files. The calling
        worker will write those rows to output files later.

        Args:
            incarnation: The id of the worker instance to fence.
        """
        with self._translate_os_errors("fenced"):
            self._require_open().branches.fence(incarnation)

    def delete_bookkeeping(self) -> bool:
        """Write all buffered rows to output files, then delete the sink's internal files.

        The internal files of other applications and other sinks are kept. The sink is closed
        afterwards.
        """
        opened = self._require_open()
        opened.stop()
        with self._translate_os_errors("cleaned up"):
            if (
                opened.branches.list_prepared_transactions()
                or not opened.roller.write_all_rows_to_files()
            ):
                raise OSError(EBUSY, "another process is using it")
            rmtree(root := opened.branches.waiting.parent)
        self._opened = None
        with suppress(OSError):  # Another sink may have the same directory.
            root.parent.rmdir()
        return True

    def close(self) -> None:
        """Write the buffered rows to output files, and stop the sink's background thread."""
        if self._opened is not None:
            self._opened.stop()

    def _require_open(self) -> _OpenFileSink:
        if self._opened is None:
            raise build_sink_not_open_error(f"file sink {self.name}")
        return self._opened

    @contextmanager
    def _translate_os_errors(self, action: str) -> Generator[None]:
        """Convert an OSError in the ``with`` block to `ParticipantUnavailable`.

        ``action``, such as ``"fenced"``, completes the error message "... could not be <action>".
        """
        try:
            yield
        except OSError as error:
            raise ParticipantUnavailable(
                f"a transaction of the file sink in {self._directory} could not be {action}: "
                f"{error}. No data is lost, and the operation will be retried. Fix the file "
                "system, or free up disk space."
            ) from error


class _OpenFileSink:
    """The state of an open file sink, including the thread that writes its output files."""

    def __init__(
        self, description: SinkDirectoryInfo, branches: PreparedTransactionFiles, roller: FileRoller
    ) -> None:
        self.description = description
        self.branches = branches
        self.roller = roller
        self._thread: Thread | None = None
        self._stopping = env.event()
        self._roll_error: Exception | None = None

    def start(self) -> None:
        """Start the thread that periodically writes buffered rows to output files.

        Do nothing if the thread is already running.
        """
        if self._thread is None:
            self._stopping.clear()
            self._thread = env.start_thread(self._write_output_files_periodically, "onceflow-files")

    def _write_output_files_periodically(self) -> None:
        while not self._stopping.wait(FILES_ROLL_CHECK_S):
            try:
                self.roller.write_due_rows_to_files(env.time())
            except Exception as error:  # noqa: BLE001 - the next prepare raises it
                self._roll_error = error
            else:
                self._roll_error = None

    def raise_if_last_file_write_failed(self) -> None:
        """Raise if the last write of output files failed, so that the sink accepts no more rows.

        Raises:
            ParticipantUnavailable: The file system reported an error.
            DataAtRisk: A buffer file is damaged. Like any unexpected error, this stops the worker.
        """
        roll_error = self._roll_error
        if isinstance(roll_error, OSError):
            raise ParticipantUnavailable(
                f"cannot write committed rows to output files: {roll_error}. The rows are safely "
                "buffered, but the sink accepts no new rows until it can write files again."
            ) from roll_error
        if roll_error is not None:
            raise roll_error

    def stop(self) -> None:
        """Stop the background thread, and write the buffered rows to output files.

        If the file system fails, the rows stay buffered for the next worker.
        """
        if self._thread is None:
            return
        self._stopping.set()
        self._thread.join()
        self._thread = None
        try:
            self.roller.write_rows_on_shutdown(env.time())
        except OSError, DataAtRisk:
            return  # the rows are committed and wait; the next worker finds them


def _create_row_format(
    kind: str, schema: object, partition_by: str | None, times: TimeOptions
) -> RowFormat:
    if partition_by is not None and (not partition_by or partition_by[0] in "._"):
        raise ConfigError(
            "partition_by must not be empty or begin with '.' or '_', because readers skip such "
            f"directories; got {partition_by!r}"
        )
    if kind == "json" and times.is_set:
        raise ConfigError(
            'format="json" has no time columns, and does not accept time_unit=, time_zone= or '
            "time_format="
        )
    if kind == "json" and schema is None:
        return JsonFormat(partition_by)
    if kind == "parquet" and schema is not None:
        return ParquetFormat(to_arrow_schema(schema), partition_by, times)
    if kind not in _FORMATS:
        raise ConfigError(f"format must be one of {', '.join(_FORMATS)}; got {kind!r}")
    if kind == "json":
        raise ConfigError('format="json" does not accept schema=')
    raise ConfigError('format="parquet" requires schema=, so that all files have the same columns')
