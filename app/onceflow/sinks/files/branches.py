"""The directory of a files sink, and its branches and marker rows, as names in it.

::

    prepared/<incarnation>/<commit epoch>     a prepared branch: its segment
    prepared/<incarnation>                    a *file* of that name: the incarnation is raised
    raised/<incarnation>.<token>/<epoch>      a branch that was prepared before the raise
    markers/<incarnation>/<commit epoch>      an empty file: this epoch is committed
    waiting/<incarnation>.<commit epoch>      committed rows that wait for a roll

No locks: one ``rename`` is the prepare, and one is the commit.

- The last step of a prepare moves the staged segment within ``prepared/<incarnation>/``. A raise
  moves that directory away and puts a file in its place. If a stopped process goes on later, its
  move fails: the directory is gone, and none can be made where a file lies.
- A commit makes the marker, then moves the segment to ``waiting``. Between the two the branch is
  still listed, so that the next worker completes it; after them the marker proves it. The highest
  marker is the row, and a marker is removed only after a higher one is on the disk. So a late
  worker may make a lower one again, and the row stays where it is.
- Branches move from ``prepared`` to ``raised`` and never back. A search in this order finds them.

Contents are synced before a name points to them, and a directory after a name in it was made, moved
or removed. Without the second sync a file may be whole on the disk and yet have no name after a
power failure.

Branches of a worker that died are finished by another one, which must see them. So a directory is
declared ``shared``, or ``local`` and then bound to the host that used it first; a file in it says
which. Whether the workers of two hosts see the same directory cannot be found out from inside it,
so it has an ``identity`` that is compared where all workers are known. If two hosts had different
directories, the next owner would find neither branch nor marker of the last one, and stop before it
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
def opened_directory(path: Path) -> Generator[int]:
    """Give a descriptor of a directory, which stays with it when it is renamed."""
    descriptor = os.open(path, os.O_RDONLY | os.O_DIRECTORY)
    try:
        yield descriptor
    finally:
        os.close(descriptor)


def sync_directory(path: Path) -> None:
    """Put the names in a directory on the disk."""
    with opened_directory(path) as descriptor:
        os.fsync(descriptor)


def make_directory(path: Path) -> None:
    """Make a directory and those above it; what exists is fine. Each new name is durable."""
    if path.is_dir():
        return
    make_directory(path.parent)
    path.mkdir(exist_ok=True)
    sync_directory(path.parent)


def write_durably(path: Path, chunks: Iterable[bytes]) -> None:
    """Write a file and put its contents on the disk; its name is the caller's to sync.

    What a failed write leaves is removed.
    """
    try:
        with path.open("wb") as file:
            file.writelines(chunks)
            file.flush()
            os.fsync(file.fileno())
    except OSError:
        remove(path)
        raise


def replace_durably(path: Path, content: bytes) -> None:
    """Write a small file so that a reader sees the old content or the new one, never a part."""
    # Two processes may write the same file, so each has a temporary file of its own.
    temporary = path.with_name(f".{path.name}.{token_hex(4)}")
    write_durably(temporary, [content])
    temporary.rename(path)
    sync_directory(path.parent)


def remove(path: Path) -> None:
    """Remove a file; one that is gone, with its directory or without, is fine."""
    try:
        path.unlink(missing_ok=True)
    except NotADirectoryError:
        return


_MACHINE_ID: Final = Path("/etc/machine-id")


class Location(StrEnum):
    """Which workers see a directory."""

    SHARED = "shared"
    """All workers, on whatever hosts: a network file system, or one host only."""
    LOCAL = "local"
    """The workers of one host; a worker of another one is refused."""


class SinkDirectory(msgspec.Struct, frozen=True):
    """What the file in a directory says about the directory."""

    identity: str
    location: Location
    host: str


def host_identity() -> str:
    """Return what identifies this host: its machine id, or its name if it has none."""
    try:
        return _MACHINE_ID.read_text(encoding="ascii").strip() or env.hostname()
    except FileNotFoundError:
        return env.hostname()


def settle(directory: Path, location: Location, host: str) -> SinkDirectory:
    """Check that a directory can be used as declared, and bind a new one to this host."""
    hidden = directory / ".onceflow"
    try:
        make_directory(hidden)
        _probe(hidden)
        place = _noted(hidden / "place.json", SinkDirectory(token_hex(8), location, host))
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
    if place.location is Location.LOCAL and location is Location.SHARED:
        shared = msgspec.structs.replace(place, location=Location.SHARED)
        replace_durably(hidden / "place.json", msgspec.json.encode(shared))
        return shared
    if place.location is not location:
        raise ConfigError(
            f"the directory {directory} is declared local, but it was previously used with "
            'location="shared". No records were processed or written. Set location="shared", or, '
            f"if all workers will always run on this host, remove {hidden / 'place.json'}"
        )
    if location is Location.LOCAL and place.host != host:
        raise ConfigError(
            f"the directory {directory} is declared local and belongs to the host {place.host}, "
            f"but this worker runs on {host}. No records were processed or written, and the rows "
            'prepared there are safe. Run all workers on that host, or set location="shared" if '
            "all workers mount the same directory. See app/docs/sinks-files.md."
        )
    return place


def _probe(hidden: Path) -> None:
    """Try what the sink needs: a synced file, a move of a directory, and one that must fail."""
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
                "app/docs/sinks-files.md."
            )
    finally:
        for directory in (before, after):
            remove(directory / "file")
            if directory.exists():
                directory.rmdir()


def _noted(path: Path, ours: SinkDirectory) -> SinkDirectory:
    """Return the directory's stored description; store ours first if there is none."""
    temporary = path.with_name(f".{path.name}.{ours.identity}")
    replace_durably(temporary, msgspec.json.encode(ours))
    try:
        # A link, unlike a move, does not replace what another worker stored meanwhile.
        os.link(temporary, path)
        sync_directory(path.parent)
    except FileExistsError:
        pass
    finally:
        remove(temporary)
    return msgspec.json.decode(path.read_bytes(), type=SinkDirectory)


_STAGED: Final = ".staging"
_WAITING: Final = re.compile(r"([A-Za-z0-9_-]+)\.([0-9]+)")


def branch_of_segment(name: str) -> BranchId | None:
    """Return the branch of a file in ``waiting``; None if the file is not a segment."""
    found = _WAITING.fullmatch(name)
    if found is None:
        return None
    return BranchId(Incarnation(found[1]), CommitEpoch(int(found[2])))


class BranchStore:
    """The branches of one participant of one application."""

    def __init__(self, root: Path) -> None:
        self._prepared = root / "prepared"
        self._raised = root / "raised"
        self._markers = root / "markers"
        self.waiting = root / "waiting"
        self._begun: set[Incarnation] = set()
        self._marked: set[Incarnation] = set()

    def make(self) -> None:
        """Make the directories that are not there yet."""
        for path in (self._prepared, self._raised, self._markers, self.waiting):
            make_directory(path)

    def prepare(self, branch: BranchId, segment: Sequence[bytes]) -> None:
        """Store a branch durably, invisible to readers."""
        home = self._prepared / branch.incarnation
        marker = self._marker(branch.incarnation)
        if marker is not None and marker >= branch.commit_epoch:
            raise Superseded(
                f"cannot prepare epoch {branch.commit_epoch} in {self._prepared}: epoch {marker} "
                "of this worker instance is already committed there. No data is lost; the worker "
                "starts again as a new instance."
            )
        if branch.incarnation not in self._begun:
            # Once in a process's life. Repeated after a raise it would undo the raise, if the raise
            # had not put a file in the directory's place.
            with suppress(FileExistsError):
                home.mkdir()
            sync_directory(self._prepared)
            self._begun.add(branch.incarnation)
        staged = home / f"{branch.commit_epoch}{_STAGED}"
        try:
            with opened_directory(home) as descriptor:
                write_durably(staged, segment)
                staged.rename(home / str(branch.commit_epoch))
                # By the descriptor: a raise may be moving the directory, with the branch in it.
                os.fsync(descriptor)
        except (FileNotFoundError, NotADirectoryError) as error:
            raise Superseded(
                "this worker was fenced: another worker has taken over its partitions and blocked "
                f"its writes to {home}. The rows of epoch {branch.commit_epoch} were not stored; "
                "the worker starts again as a new instance."
            ) from error

    def commit_branch(self, branch: BranchId) -> FinishOutcome:
        """Commit a branch: its rows wait for a roll from now on, whatever happens."""
        committed = self.waiting / f"{branch.incarnation}.{branch.commit_epoch}"
        for place in self._places(branch):
            if (self._marker(branch.incarnation) or 0) < branch.commit_epoch:
                self._mark(branch)
            try:
                with opened_directory(place.parent) as descriptor:
                    if place.stat().st_size == 0:
                        place.unlink()  # the marker row was all there was
                    else:
                        place.rename(committed)
                        sync_directory(self.waiting)
                    os.fsync(descriptor)
            except (FileNotFoundError, NotADirectoryError):
                continue  # another process finished it, or a raise moved it
            return FinishOutcome.DONE
        sync_directory(self.waiting)
        shown = self._marker(branch.incarnation) == branch.commit_epoch
        return FinishOutcome.DONE if shown else FinishOutcome.MISSING

    def roll_back(self, branch: BranchId) -> None:
        """Remove a branch; one that is not there is fine."""
        for place in self._places(branch):
            try:
                with opened_directory(place.parent) as descriptor:
                    place.unlink()
                    os.fsync(descriptor)
            except (FileNotFoundError, NotADirectoryError):
                continue

    def branches(self) -> list[BranchId]:
        """All prepared branches, in order."""
        found: set[BranchId] = set()
        # The second directory is read after all of the first one: branches move that way.
        for parent in (self._prepared, self._raised):
            for home in _entries(parent):
                incarnation = Incarnation(home.name.partition(".")[0])
                found.update(
                    BranchId(incarnation, CommitEpoch(int(entry.name)))
                    for entry in _entries(home)
                    if entry.name.isdecimal()
                )
        return sorted(found)

    def marker_row(self, incarnation: Incarnation) -> MarkerRow | None:
        """Return the marker row of an incarnation; None if it has none."""
        commit_epoch = self._marker(incarnation)
        if self.is_raised(incarnation):
            return MarkerRow(CommitEpoch(commit_epoch or 0), Standing.RAISED)
        if commit_epoch is None:
            return None
        return MarkerRow(CommitEpoch(commit_epoch), Standing.ACTIVE)

    def is_raised(self, incarnation: Incarnation) -> bool:
        """Whether ``prepared`` is closed to an incarnation."""
        return (self._prepared / incarnation).is_file()

    def raise_marker(self, incarnation: Incarnation) -> None:
        """Close ``prepared`` to an incarnation for ever."""
        home = self._prepared / incarnation
        for _ in range(FILES_MOVES_MAX):
            try:
                os.close(os.open(home, os.O_CREAT | os.O_EXCL | os.O_WRONLY, 0o644))
            except FileExistsError:
                target = self._raised / f"{incarnation}.{token_hex(4)}"
                try:
                    # The slash lets the move fail on a file, which has closed it already.
                    os.rename(f"{home}/", target)  # noqa: PTH104 - Path drops the slash
                except FileNotFoundError:
                    continue
                except NotADirectoryError:
                    break
            else:
                break
        else:
            raise ParticipantUnavailable(
                f"cannot fence the directory {home}: other processes are moving it concurrently"
            )
        sync_directory(self._raised)
        sync_directory(self._prepared)
        self._sweep(incarnation)

    def _sweep(self, incarnation: Incarnation) -> None:
        """Remove what a raised incarnation staged and never prepared."""
        for home in self._raised.glob(f"{incarnation}.*"):
            for entry in _entries(home):
                if entry.name.endswith(_STAGED):
                    remove(entry)
            try:
                home.rmdir()
            except OSError:
                continue  # branches are left in it

    def _places(self, branch: BranchId) -> Iterator[Path]:
        """Yield the branch's path, and look again after each one until the branch is gone."""
        name = str(branch.commit_epoch)
        for _ in range(FILES_MOVES_MAX):
            place = self._prepared / branch.incarnation / name
            if not place.is_file():
                found = list(self._raised.glob(f"{branch.incarnation}.*/{name}"))
                if not found:
                    return
                place = found[0]
            yield place
        raise ParticipantUnavailable(
            f"cannot access the prepared transaction {name} in {self._prepared}: other processes "
            "keep moving it"
        )

    def _mark(self, branch: BranchId) -> None:
        """Record a commit epoch in the marker row, unless the row has a later one."""
        home = self._markers / branch.incarnation
        if branch.incarnation not in self._marked:
            home.mkdir(exist_ok=True)
            # Even if it existed: its maker may have died before the name was on the disk.
            sync_directory(self._markers)
            self._marked.add(branch.incarnation)
        (home / str(branch.commit_epoch)).touch()
        sync_directory(home)
        for entry in _entries(home):
            if int(entry.name) < branch.commit_epoch:
                remove(entry)

    def _marker(self, incarnation: Incarnation) -> int | None:
        # There are a few names at most, which the system reads in one piece.
        found = _entries(self._markers / incarnation)
        return max((int(entry.name) for entry in found), default=None)


def _entries(directory: Path) -> list[Path]:
    """Return the paths in a directory; none if it is a file or was moved away."""
    try:
        return list(directory.iterdir())
    except (FileNotFoundError, NotADirectoryError):
        return []
