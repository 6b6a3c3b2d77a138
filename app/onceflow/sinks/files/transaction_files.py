"""Implements two-phase commit for the file sink with files and atomic renames.

The rows of each transaction are stored in one buffer file. In the layout below, ``<instance>`` is
the id of a worker instance (one start of a worker process). ``<epoch>`` numbers the transactions of
that instance. ``<token>`` is a random string::

    prepared/<instance>/<epoch>          the buffer file of a prepared transaction
    prepared/<instance>                  if this is a file: the instance is fenced
    raised/<instance>.<token>/<epoch>    a prepared transaction of a fenced instance
    markers/<instance>/<epoch>           an empty marker file: this epoch is committed
    waiting/<instance>.<epoch>           committed rows that are not in an output file yet

No locks are needed, because prepare and commit each take effect with one ``rename``.

- Prepare writes a temporary file in ``prepared/<instance>/``, and then renames the file.
- Fencing moves that directory to ``raised``, and puts a file in its place. If the fenced
  worker is still alive, it can neither finish its rename nor recreate the directory.
- Commit creates the marker file, and then moves the buffer file to ``waiting``. After a crash
  between these steps, the transaction is still listed as prepared, so the next worker
  completes the commit. After the move, the marker file proves the commit.
- The marker file with the highest epoch gives the instance's last commit. An older marker
  file is removed only after a newer one is on disk. A delayed worker may recreate an older
  marker file, which is harmless because only the highest epoch counts.
- Buffer files move from ``prepared`` to ``raised``, and never back. So a search that reads
  ``prepared`` first and ``raised`` second misses no file.

A file's contents are synced before the file gets its final name. A directory is synced after an
entry is created, moved or removed. Otherwise a complete file could lose its name in a power
failure.

When a worker dies, another worker finishes its transactions, and must see the same directory. The
user declares the directory as ``shared`` or ``local``, and a file in the directory records this
choice. A local directory is bound to the first host that uses it.

A worker cannot detect on its own whether other hosts see the same directory. A wrong ``shared``
declaration shows only when a worker takes over from a worker with a different directory. The new
worker then finds neither the old worker's transaction nor its marker file, and stops before it
processes anything.
"""

from __future__ import annotations

import os
import re
from collections.abc import Generator, Iterable, Iterator, Sequence
from contextlib import contextmanager, suppress
from enum import StrEnum
from pathlib import Path
from typing import Final

import msgspec

from onceflow.environment import env, token_hex
from onceflow.errors import ConfigError, ParticipantUnavailable, Superseded, Unreachable
from onceflow.ids import BranchId, CommitEpoch, Incarnation
from onceflow.limits import FILES_MOVES_MAX
from onceflow.sinks.participant import FinishOutcome, MarkerRow, Standing


@contextmanager
def open_directory(path: Path) -> Generator[int]:
    """Yield a file descriptor for a directory, which stays valid if the directory is renamed."""
    descriptor = os.open(path, os.O_RDONLY | os.O_DIRECTORY)
    try:
        yield descriptor
    finally:
        os.close(descriptor)


def sync_directory(path: Path) -> None:
    """Flush a directory's entries to disk."""
    with open_directory(path) as descriptor:
        os.fsync(descriptor)


def create_directory_durably(path: Path) -> None:
    """Create a directory and its missing parents, and sync each of them to disk."""
    if path.is_dir():
        return
    create_directory_durably(path.parent)
    path.mkdir(exist_ok=True)
    sync_directory(path.parent)


def write_durably(path: Path, chunks: Iterable[bytes]) -> None:
    """Write a file and flush its contents to disk; the caller must sync its directory.

    A partially written file is removed.
    """
    try:
        with path.open("wb") as file:
            file.writelines(chunks)
            file.flush()
            os.fsync(file.fileno())
    except OSError:
        remove_file(path)
        raise


def replace_durably(path: Path, content: bytes) -> None:
    """Replace a small file atomically and durably."""
    # Two processes may write the same file, so each has a temporary file of its own.
    temporary = path.with_name(f".{path.name}.{token_hex(4)}")
    write_durably(temporary, [content])
    temporary.rename(path)
    sync_directory(path.parent)


def remove_file(path: Path) -> None:
    """Remove a file; do nothing if it or its directory no longer exists."""
    try:
        path.unlink(missing_ok=True)
    except NotADirectoryError:
        return


_MACHINE_ID: Final = Path("/etc/machine-id")


class Location(StrEnum):
    """Declares whether a sink's directory is visible to all hosts or to only one."""

    SHARED = "shared"
    """All workers can see the directory.

    Either the directory is on a network file system, or all workers run on one host.
    """
    LOCAL = "local"
    """Only one host can see the directory. Workers on other hosts are rejected."""


class SinkDirectoryInfo(msgspec.Struct, frozen=True):
    """Describes a file sink's directory: its id, whether it is shared, and its host.

    This information is stored in a file inside the directory.
    """

    identity: str
    location: Location
    host: str


def read_host_identity() -> str:
    """Return this host's machine id, or its host name if it has none."""
    try:
        return _MACHINE_ID.read_text(encoding="ascii").strip() or env.hostname()
    except FileNotFoundError:
        return env.hostname()


def verify_sink_directory(directory: Path, location: Location, host: str) -> SinkDirectoryInfo:
    """Check that this host may use a file sink's directory, and return its stored info.

    ``location`` declares whether the directory is local to one host or shared by all hosts.
    The first call stores ``location`` and ``host`` in the directory. From then on, only that
    host may use the directory as a local one. A local directory may later be declared shared,
    but not the reverse.
    """
    hidden = directory / ".onceflow"
    try:
        create_directory_durably(hidden)
        _probe_file_system(hidden)
        stored = _load_or_create_directory_info(
            hidden / "place.json", SinkDirectoryInfo(token_hex(8), location, host)
        )
    except (PermissionError, NotADirectoryError, FileExistsError) as error:
        raise ConfigError(
            f"the file sink cannot use the directory {directory}: {error}. No records were "
            "processed or written. Give this user write permission, or choose another directory."
        ) from error
    except OSError as error:
        raise Unreachable(
            f"the file system of {directory} reported an error: {error}. No records were "
            "processed or written. Fix the file system, then start again."
        ) from error
    if stored.location is Location.LOCAL and location is Location.SHARED:
        shared = msgspec.structs.replace(stored, location=Location.SHARED)
        replace_durably(hidden / "place.json", msgspec.json.encode(shared))
        return shared
    if stored.location is not location:
        raise ConfigError(
            f"the directory {directory} is declared local, but it was previously used with "
            'location="shared". No records were processed or written. Set location="shared", or, '
            f"if all workers will always run on this host, remove {hidden / 'place.json'}"
        )
    if location is Location.LOCAL and stored.host != host:
        raise ConfigError(
            f"the directory {directory} is declared local and belongs to the host {stored.host}, "
            f"but this worker runs on {host}. No records were processed or written, and the rows "
            'prepared there are safe. Run all workers on that host, or set location="shared" if '
            "all workers mount the same directory. See 'onceflow docs sinks-files'."
        )
    return stored


def _probe_file_system(hidden: Path) -> None:
    """Check that the file system can sync a file and rename a directory.

    The test uses temporary files in ``hidden``, the sink's internal directory.
    """
    token = token_hex(8)
    before, after = hidden / f"probe.{token}", hidden / f"probe.{token}.moved"
    before.mkdir()
    try:
        replace_durably(before / "file", b"probe")
        before.rename(after)
        sync_directory(hidden)
        if (after / "file").read_bytes() != b"probe" or before.exists():
            raise ConfigError(
                f"the file system of {hidden} does not rename directories atomically, which the "
                "file sink needs for exactly-once output. Use another file system. See "
                "'onceflow docs sinks-files'."
            )
    finally:
        for directory in (before, after):
            remove_file(directory / "file")
            if directory.exists():
                directory.rmdir()


def _load_or_create_directory_info(path: Path, ours: SinkDirectoryInfo) -> SinkDirectoryInfo:
    """Read the file ``path``, which describes a sink's directory. Create it if it is missing.

    ``ours`` is the description to write into a new file. If several workers try to create
    the file, only the first worker succeeds. All of them return the description that the
    first worker wrote.
    """
    temporary = path.with_name(f".{path.name}.{ours.identity}")
    replace_durably(temporary, msgspec.json.encode(ours))
    try:
        # Unlike a rename, a link does not overwrite a file that another worker just stored.
        os.link(temporary, path)
        sync_directory(path.parent)
    except FileExistsError:
        pass
    finally:
        remove_file(temporary)
    return msgspec.json.decode(path.read_bytes(), type=SinkDirectoryInfo)


_STAGED: Final = ".staging"
_WAITING: Final = re.compile(r"([A-Za-z0-9_-]+)\.([0-9]+)")


def parse_buffer_file_name(name: str) -> BranchId | None:
    """Extract the id of a sink transaction from the name of the file that holds its rows.

    Return None if the name does not have the form ``<worker instance>.<epoch>``.
    """
    found = _WAITING.fullmatch(name)
    if found is None:
        return None
    return BranchId(Incarnation(found[1]), CommitEpoch(int(found[2])))


class PreparedTransactionFiles:
    """Stores one file sink's prepared transactions, and each worker instance's last commit.

    Applications that share an output directory use separate subdirectories.
    """

    def __init__(self, root: Path) -> None:
        self._prepared = root / "prepared"
        self._fenced = root / "raised"
        self._markers = root / "markers"
        self.waiting = root / "waiting"
        self._begun: set[Incarnation] = set()
        self._marked: set[Incarnation] = set()

    def create_directories(self) -> None:
        """Create the subdirectories for the transaction files, if they do not exist."""
        for path in (self._prepared, self._fenced, self._markers, self.waiting):
            create_directory_durably(path)

    def prepare(self, branch: BranchId, segment: Sequence[bytes]) -> None:
        """Store the encoded rows ``segment`` durably, but keep them invisible to readers.

        Raises:
            Superseded: The worker instance is fenced, or has already committed this or a later
                epoch.
        """
        directory = self._prepared / branch.incarnation
        marker = self._read_marker_epoch(branch.incarnation)
        if marker is not None and marker >= branch.commit_epoch:
            raise Superseded(
                f"cannot prepare epoch {branch.commit_epoch} in {self._prepared}: epoch {marker} "
                "of this worker instance is already committed there. No data is lost; the worker "
                "starts again as a new instance."
            )
        if branch.incarnation not in self._begun:
            # Once per process. This cannot undo a fence, because fencing puts a file in the
            # directory's place.
            with suppress(FileExistsError):
                directory.mkdir()
            sync_directory(self._prepared)
            self._begun.add(branch.incarnation)
        staged = directory / f"{branch.commit_epoch}{_STAGED}"
        try:
            with open_directory(directory) as descriptor:
                write_durably(staged, segment)
                staged.rename(directory / str(branch.commit_epoch))
                # Sync by descriptor, because a fence may be moving the directory, with the branch
                # in it.
                os.fsync(descriptor)
        except (FileNotFoundError, NotADirectoryError) as error:
            raise Superseded(
                "this worker was fenced: another worker has taken over its partitions and blocked "
                f"its writes to {directory}. The rows of epoch {branch.commit_epoch} were not "
                "stored; the worker starts again as a new instance."
            ) from error

    def commit_branch(self, branch: BranchId) -> FinishOutcome:
        """Durably commit a prepared transaction.

        The transaction's buffer file moves to the directory ``waiting``. Its rows are written to
        the output files later.
        """
        committed = self.waiting / f"{branch.incarnation}.{branch.commit_epoch}"
        for path in self._iter_prepared_file_paths(branch):
            if (self._read_marker_epoch(branch.incarnation) or 0) < branch.commit_epoch:
                self._record_committed_epoch(branch)
            try:
                with open_directory(path.parent) as descriptor:
                    if path.stat().st_size == 0:
                        path.unlink()  # the branch has no rows
                    else:
                        path.rename(committed)
                        sync_directory(self.waiting)
                    os.fsync(descriptor)
            except FileNotFoundError, NotADirectoryError:
                continue  # another process finished it, or a fence moved it
            return FinishOutcome.DONE
        sync_directory(self.waiting)
        is_recorded = self._read_marker_epoch(branch.incarnation) == branch.commit_epoch
        return FinishOutcome.DONE if is_recorded else FinishOutcome.MISSING

    def roll_back(self, branch: BranchId) -> None:
        """Delete a prepared sink transaction, if it exists."""
        for path in self._iter_prepared_file_paths(branch):
            try:
                with open_directory(path.parent) as descriptor:
                    path.unlink()
                    os.fsync(descriptor)
            except FileNotFoundError, NotADirectoryError:
                continue

    def list_prepared_transactions(self) -> list[BranchId]:
        """Return the ids of all prepared sink transactions, sorted."""
        found: set[BranchId] = set()
        # Read ``prepared`` completely before ``raised``, because branches move that way.
        for parent in (self._prepared, self._fenced):
            for directory in _list_entries(parent):
                incarnation = Incarnation(directory.name.partition(".")[0])
                found.update(
                    BranchId(incarnation, CommitEpoch(int(entry.name)))
                    for entry in _list_entries(directory)
                    if entry.name.isdecimal()
                )
        return sorted(found)

    def read_marker_row(self, incarnation: Incarnation) -> MarkerRow | None:
        """Return a worker instance's last committed epoch, and whether it is fenced.

        Return None if the instance has never committed and is not fenced.
        """
        commit_epoch = self._read_marker_epoch(incarnation)
        if self.is_fenced(incarnation):
            return MarkerRow(CommitEpoch(commit_epoch or 0), Standing.RAISED)
        if commit_epoch is None:
            return None
        return MarkerRow(CommitEpoch(commit_epoch), Standing.ACTIVE)

    def is_fenced(self, incarnation: Incarnation) -> bool:
        """Return whether a worker instance is fenced, so that it cannot prepare transactions."""
        return (self._prepared / incarnation).is_file()

    def fence(self, incarnation: Incarnation) -> None:
        """Permanently prevent a worker instance from preparing sink transactions."""
        directory = self._prepared / incarnation
        for _ in range(FILES_MOVES_MAX):
            try:
                os.close(os.open(directory, os.O_CREAT | os.O_EXCL | os.O_WRONLY, 0o644))
            except FileExistsError:
                target = self._fenced / f"{incarnation}.{token_hex(4)}"
                try:
                    # With the slash, the rename fails on a file, which means already fenced.
                    os.rename(f"{directory}/", target)  # noqa: PTH104 - Path drops the slash
                except FileNotFoundError:
                    continue
                except NotADirectoryError:
                    break
            else:
                break
        else:
            raise ParticipantUnavailable(
                f"cannot fence the directory {directory}: other processes are moving it "
                "concurrently"
            )
        sync_directory(self._fenced)
        sync_directory(self._prepared)
        self._remove_unprepared_buffer_files(incarnation)

    def _remove_unprepared_buffer_files(self, incarnation: Incarnation) -> None:
        """Delete the temporary files of any transaction that a fenced worker left half-prepared."""
        for directory in self._fenced.glob(f"{incarnation}.*"):
            for entry in _list_entries(directory):
                if entry.name.endswith(_STAGED):
                    remove_file(entry)
            try:
                directory.rmdir()
            except OSError:
                continue  # branches are left in it

    def _iter_prepared_file_paths(self, branch: BranchId) -> Iterator[Path]:
        """Yield the current path of a prepared transaction's file, once per attempt to use it.

        Another process may move the file at any time. If the file is no longer at the yielded
        path, the caller continues the loop to get the new path. The iteration ends if the file no
        longer exists anywhere.
        """
        name = str(branch.commit_epoch)
        for _ in range(FILES_MOVES_MAX):
            path = self._prepared / branch.incarnation / name
            if not path.is_file():
                found = list(self._fenced.glob(f"{branch.incarnation}.*/{name}"))
                if not found:
                    return
                path = found[0]
            yield path
        raise ParticipantUnavailable(
            f"cannot access the prepared transaction {name} in {self._prepared}: other processes "
            "keep moving it"
        )

    def _record_committed_epoch(self, branch: BranchId) -> None:
        """Record that a transaction is committed, by creating an empty marker file.

        Then delete the earlier marker files of the same worker instance.
        """
        directory = self._markers / branch.incarnation
        if branch.incarnation not in self._marked:
            directory.mkdir(exist_ok=True)
            # Even if it existed: its creator may have died before the name was on the disk.
            sync_directory(self._markers)
            self._marked.add(branch.incarnation)
        (directory / str(branch.commit_epoch)).touch()
        sync_directory(directory)
        for entry in _list_entries(directory):
            if int(entry.name) < branch.commit_epoch:
                remove_file(entry)

    def _read_marker_epoch(self, incarnation: Incarnation) -> int | None:
        # The directory has few entries, so one system call lists them atomically.
        found = _list_entries(self._markers / incarnation)
        return max((int(entry.name) for entry in found), default=None)


def _list_entries(directory: Path) -> list[Path]:
    """Return a directory's entries, or an empty list if the path is missing or is a file."""
    try:
        return list(directory.iterdir())
    except FileNotFoundError, NotADirectoryError:
        return []
