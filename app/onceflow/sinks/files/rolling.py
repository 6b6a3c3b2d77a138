"""Writes committed rows from hidden buffer files to the output files that readers see.

The file sink first keeps the rows of each transaction in a buffer file, also called a
*segment*. The file is named after the worker instance (incarnation) and the number of the
commit (commit epoch). A *roll* turns a group of buffer files into output files.

::

    waiting/<incarnation>.<commit epoch>    a buffer file with committed rows
    rolling/<roll>/<segment>                a buffer file that a roll is processing
    rolling/<roll>/<n>.<roll>.out           an output file that is being written
    rolling/<roll>/manifest                 lists the buffer files and the finished output files

A roll needs no locks. It has these steps:

1. Move the buffer files into the roll's directory. The ``rename`` is atomic, so only one roll
   gets each file.
2. Write the output files, and then the manifest. Until the manifest exists, readers see
   nothing, and the roll can be redone.
3. Move each output file to its final place. This ``rename`` cannot happen twice.
4. Delete the buffer files that the manifest lists, and then the manifest.

A worker may die or hang during a roll. To show that it is alive, it keeps updating the
modification time of the roll's directory. If the updates stop, another worker takes over the
roll by renaming the directory. If the first worker resumes later, it finds nothing under the
old name.

One of the first worker's moves from step 1 may still complete after the takeover, for example
on an unresponsive file server. The manifest does not list that buffer file, so the file is
moved back to ``waiting``.

An output file's name starts with the sink's name, which is unique within the directory. Next
come the incarnation and commit epoch of the file's first rows. The incarnation cannot come
first: it may begin with an underscore, and readers skip files whose names begin with one.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Final

import msgspec

from onceflow.environment import env
from onceflow.errors import DataAtRisk
from onceflow.ids import BranchId, Incarnation
from onceflow.limits import FILES_ADOPT_S, FILES_ROLL_CHECK_S
from onceflow.sinks.files.formats import (
    BufferFileFooter,
    BufferFileSectionLocation,
    get_file_suffix,
    get_file_writer,
    locate_buffer_file_sections,
    read_footer,
    read_section,
)
from onceflow.sinks.files.transaction_files import (
    PreparedTransactionFiles,
    create_directory_durably,
    open_directory,
    parse_buffer_file_name,
    remove_file,
    replace_durably,
    sync_directory,
)

_MANIFEST: Final = "manifest"


class _RereadableSections:
    """Reads the rows of an output file from disk for each iteration."""

    def __init__(self, read: Callable[[], Iterator[bytes]]) -> None:
        self._read = read

    def __iter__(self) -> Iterator[bytes]:
        return self._read()


class _NewOutputFile(msgspec.Struct, frozen=True, array_like=True):
    """Describes one newly written output file.

    It has the file's temporary name, its target directory and its final name.
    """

    output: str
    directory: str
    name: str


class _OutputFileManifest(msgspec.Struct, frozen=True):
    """Lists the finished output files of a roll, and the buffer files that they replace.

    A *roll* turns a group of buffer files into output files. If a roll is interrupted, another
    worker can complete it from this list. That worker publishes ``files``, and then deletes
    the buffer files in ``segments``.
    """

    segments: list[str]
    files: list[_NewOutputFile]


@dataclass(frozen=True, slots=True)
class FileRolloverLimits:
    """The limits that trigger writing buffered rows to output files.

    The rows are written as soon as any one limit is reached.
    """

    rows: int
    """The maximum number of buffered rows per output directory."""
    size_bytes: int
    """The maximum buffered bytes per output directory, before compression."""
    interval_s: float
    """The maximum time for which a row stays buffered."""


class FileRoller:
    """Writes the file sink's committed rows from hidden buffer files to output files.

    Each buffer file holds the rows of one transaction. The code calls a buffer file a *segment*,
    and one write operation a *roll*.
    """

    def __init__(
        self,
        directory: Path,
        root: Path,
        limits: FileRolloverLimits,
        token: str,
        branches: PreparedTransactionFiles,
        name: str,
    ) -> None:
        self._directory = directory
        self._name = name
        self._branches = branches
        self._waiting = branches.waiting
        self._rolling = root / "rolling"
        self._limits = limits
        self._token = token
        self._roll_count = 0
        self._own_incarnations: frozenset[Incarnation] = frozenset()
        self._unfinished_rolls: set[str] = set()
        self._since_s: dict[str, float] = {}
        self._touched_ns: dict[str, int] = {}
        self._last_touch_s = 0.0
        self._footers: dict[str, BufferFileFooter] = {}
        self._lock = env.lock()

    def create_directory(self) -> None:
        create_directory_durably(self._rolling)

    def adopt_rows_of_worker_instance(self, incarnation: Incarnation) -> None:
        """Make this worker responsible for writing an instance's buffered rows to files.

        Buffered rows belong to the worker instance (incarnation) that began their transaction. The
        sink calls this method with that instance, which is normally this worker's own instance.

        The rows of a fenced worker instance are taken over automatically, without this call.
        """
        # Without the lock: a roll may take seconds, and a prepare must not wait for it.
        self._own_incarnations |= {incarnation}

    def write_due_rows_to_files(self, now_s: float) -> None:
        """Write buffered rows to output files if they have reached a count, size or age limit.

        This call also takes over the buffered rows and unfinished output files that other workers
        have abandoned.
        """
        with self._lock:
            self._resume_interrupted_output_files()
            rolls = {entry.name for entry in self._rolling.iterdir()}
            segments = _list_buffer_files(self._waiting)
            self._update_buffer_and_work_dir_ages(rolls, segments, now_s)
            late_s = now_s - FILES_ADOPT_S
            for name in sorted(rolls):
                if self._since_s[name] <= late_s:
                    self._take_over_roll(name)
            own = self._select_own_buffer_files(segments)
            aged = {
                name
                for name in segments - own
                if self._since_s[name] <= late_s - self._limits.interval_s
            }
            if self._is_due(own, now_s):
                self._write_buffer_files_to_output(own)
            self._write_buffer_files_to_output(aged)

    def write_own_rows_to_files(self) -> None:
        """Write all of this worker's buffered rows to output files now.

        This does not wait until the rows reach a limit on their count, size or age.
        """
        with self._lock:
            self._resume_interrupted_output_files()
            self._write_buffer_files_to_output(
                self._select_own_buffer_files(_list_buffer_files(self._waiting))
            )

    def write_rows_on_shutdown(self, now_s: float) -> None:
        """Write this worker's buffered rows to output files before it shuts down.

        Rows that other workers have buffered are written too, if they have reached the age
        limit. Those workers may have died, and this worker may be the last one running.
        """
        with self._lock:
            self._resume_interrupted_output_files()
            segments = _list_buffer_files(self._waiting)
            self._update_buffer_and_work_dir_ages(set(), segments, now_s)
            # This may be the last running worker. A worker that died after releasing its partitions
            # is never fenced, so its rows would be left behind.
            due_s = now_s - self._limits.interval_s
            self._write_buffer_files_to_output(
                self._select_own_buffer_files(segments)
                | {n for n in segments if self._since_s[n] <= due_s}
            )

    def write_all_rows_to_files(self) -> bool:
        """Write the buffered rows of all workers to output files.

        All other workers must have exited. Return True if no buffered rows are left.
        """
        with self._lock:
            self._resume_interrupted_output_files()
            for name in sorted(entry.name for entry in self._rolling.iterdir()):
                self._take_over_roll(name)
            self._write_buffer_files_to_output(_list_buffer_files(self._waiting))
            return not (_list_buffer_files(self._waiting) or any(self._rolling.iterdir()))

    def _resume_interrupted_output_files(self) -> None:
        """Finish writing the output files that this worker began before an error occurred."""
        for name in sorted(self._unfinished_rolls):
            self._finish_output_files(self._rolling / name)

    def _select_own_buffer_files(self, segments: set[str]) -> set[str]:
        """Return the buffer files in ``segments`` that this worker is responsible for.

        Each file name includes the worker instance that created the file. This worker is
        responsible for its own files. If a file's creator has been fenced, this call also makes
        this worker responsible for all files of that creator.
        """
        ended = {
            _parse_buffer_file_name_or_raise(name).incarnation for name in segments
        } - self._own_incarnations
        self._own_incarnations |= {each for each in ended if self._branches.is_fenced(each)}
        return {
            name
            for name in segments
            if _parse_buffer_file_name_or_raise(name).incarnation in self._own_incarnations
        }

    def _update_buffer_and_work_dir_ages(
        self, rolls: set[str], segments: set[str], now_s: float
    ) -> None:
        """Record how old each buffer file is, and how long each work directory has been idle.

        Names that no longer exist on disk are removed from ``rolls`` and ``segments``.

        Args:
            rolls: The names of the work directories, which hold unfinished output files.
            segments: The names of the buffer files, which hold committed rows.
            now_s: The current time.
        """
        touched_ns = self._read_work_directory_mtimes(rolls)
        rolls.intersection_update(touched_ns)
        since_s = {
            name: self._since_s[name] if self._touched_ns.get(name) == at_ns else now_s
            for name, at_ns in touched_ns.items()
        }
        self._touched_ns = touched_ns
        for name in segments:
            try:
                # The file's mtime survives worker restarts; another host's clock may be ahead of
                # ours.
                written_s = env.modified_at(self._waiting / name)
            except FileNotFoundError:
                continue
            since_s[name] = min(written_s, self._since_s.get(name, now_s))
        segments.intersection_update(since_s)
        self._since_s = since_s
        self._footers = {name: foot for name, foot in self._footers.items() if name in segments}

    def _read_work_directory_mtimes(self, rolls: set[str]) -> dict[str, int]:
        """Return the modification time of each work directory in ``rolls`` that still exists."""
        touched_ns: dict[str, int] = {}
        for name in rolls:
            try:
                # Opened, because a network file system may otherwise respond from its cache.
                with open_directory(self._rolling / name) as descriptor:
                    touched_ns[name] = os.fstat(descriptor).st_mtime_ns
            except FileNotFoundError:
                continue  # finished, or taken by another one
        return touched_ns

    def _is_due(self, names: set[str], now_s: float) -> bool:
        rows: dict[str, int] = {}
        size_bytes: dict[str, int] = {}
        for name in names:
            if now_s - self._since_s[name] >= self._limits.interval_s:
                return True
            if name not in self._footers:
                try:
                    self._footers[name] = read_footer(self._waiting / name)
                except FileNotFoundError:
                    continue  # another roller has it
            for section in self._footers[name].sections:
                at = section.directory
                rows[at] = rows.get(at, 0) + section.rows
                size_bytes[at] = size_bytes.get(at, 0) + section.size_bytes
        return any(count >= self._limits.rows for count in rows.values()) or any(
            size >= self._limits.size_bytes for size in size_bytes.values()
        )

    def _allocate_work_directory_path(self) -> Path:
        self._roll_count += 1
        roll_dir = self._rolling / f"{self._token}.{self._roll_count}"
        self._unfinished_rolls.add(roll_dir.name)
        return roll_dir

    def _write_buffer_files_to_output(self, names: Iterable[str]) -> None:
        """Write the rows of the buffer files ``names`` to output files.

        Skip any buffer file that another worker has taken.
        """
        ordered = sorted(names, key=_parse_buffer_file_name_or_raise)
        if not ordered:
            return
        roll_dir = self._allocate_work_directory_path()
        roll_dir.mkdir()
        sync_directory(self._rolling)
        for name in ordered:
            try:
                (self._waiting / name).rename(roll_dir / name)
            except FileNotFoundError:
                continue  # another roller has it
        self._finish_output_files(roll_dir)

    def _take_over_roll(self, name: str) -> None:
        roll_dir = self._allocate_work_directory_path()
        try:
            (self._rolling / name).rename(roll_dir)
        except FileNotFoundError:
            self._unfinished_rolls.discard(roll_dir.name)
            return  # finished, or taken by another one
        sync_directory(self._rolling)
        self._finish_output_files(roll_dir)

    def _finish_output_files(self, roll_dir: Path) -> None:
        """Finish and publish the output files in the work directory ``roll_dir``, and clean up.

        Stop without an error if another worker has taken over that directory.
        """
        try:
            self._write_publish_and_clean_up(roll_dir)
        except FileNotFoundError:
            if roll_dir.exists():
                raise
        self._unfinished_rolls.discard(roll_dir.name)

    def _write_publish_and_clean_up(self, roll_dir: Path) -> None:
        manifest = roll_dir / _MANIFEST
        names = sorted(_list_buffer_files(roll_dir), key=_parse_buffer_file_name_or_raise)
        # No segment that is published from here may be found in ``waiting`` after a power failure.
        sync_directory(roll_dir)
        sync_directory(self._waiting)
        if not manifest.exists():
            self._write_files_and_manifest(roll_dir, names)
        roll = msgspec.json.decode(manifest.read_bytes(), type=_OutputFileManifest)
        for rolled in roll.files:
            self._publish_file(roll_dir, rolled)
        for name in roll.segments:
            remove_file(roll_dir / name)
        sync_directory(roll_dir)
        for name in _list_buffer_files(roll_dir):
            (roll_dir / name).rename(self._waiting / name)
            sync_directory(self._waiting)
            sync_directory(roll_dir)
        # Remove the manifest after the segments: without it they would be rolled again. A
        # segment that arrives from here on keeps the directory, and is rolled by the next
        # `write_due_rows_to_files`.
        for leftover in list(roll_dir.iterdir()):
            if leftover != manifest and parse_buffer_file_name(leftover.name) is None:
                remove_file(leftover)
        manifest.unlink()
        roll_dir.rmdir()
        sync_directory(self._rolling)

    def _write_files_and_manifest(self, roll_dir: Path, names: list[str]) -> None:
        """Copy the rows of the buffer files ``names`` to output files, then write a manifest.

        The manifest lists the output files, and marks them as complete. If the manifest already
        exists, nothing is written.
        """
        # The roll's last worker may have been about to rename its temporary manifest. With that
        # file removed it cannot, and without a manifest its output files are not needed.
        for leftover in roll_dir.glob(f".{_MANIFEST}.*"):
            remove_file(leftover)
        if (roll_dir / _MANIFEST).exists():
            return
        # Workers that die during a roll leave such files, which would fill the disk with time.
        for leftover in roll_dir.glob("*.out"):
            remove_file(leftover)
        manifest = _OutputFileManifest(names, self._write_output_files(roll_dir, names))
        replace_durably(roll_dir / _MANIFEST, msgspec.json.encode(manifest))

    def _write_output_files(self, roll_dir: Path, names: list[str]) -> list[_NewOutputFile]:
        """Write the buffer files ``names`` durably to new output files in ``roll_dir``."""
        # Each footer is read once: with many directories, footers are most of the data.
        files: dict[tuple[str, str], list[tuple[str, BufferFileSectionLocation]]] = {}
        for name in names:
            self._renew_work_directory_lease(roll_dir)
            footer = read_footer(roll_dir / name)
            for location in locate_buffer_file_sections(footer):
                files.setdefault((location.section.directory, footer.kind), []).append(
                    (name, location)
                )
        rolled: list[_NewOutputFile] = []
        for number, ((directory, kind), members) in enumerate(files.items()):
            output = f"{number}.{roll_dir.name}.out"
            first = _parse_buffer_file_name_or_raise(members[0][0])
            with (roll_dir / output).open("wb") as file:
                read = partial(self._read_buffer_file_sections, roll_dir, members)
                get_file_writer(kind)(_RereadableSections(read), file)
                file.flush()
                os.fsync(file.fileno())
            rows_from = f"{first.incarnation}-{first.commit_epoch:012d}"
            public = f"{self._name}-{rows_from}-{number}{get_file_suffix(kind)}"
            rolled.append(_NewOutputFile(output, directory, public))
        return rolled

    def _read_buffer_file_sections(
        self, roll_dir: Path, members: Iterable[tuple[str, BufferFileSectionLocation]]
    ) -> Iterator[bytes]:
        for name, location in members:
            self._renew_work_directory_lease(roll_dir)
            yield read_section(roll_dir / name, location)

    def _renew_work_directory_lease(self, roll_dir: Path) -> None:
        """Update the modification time of ``roll_dir``, to show that this worker still uses it.

        Other workers take over a work directory that looks idle. The update is skipped if the last
        one was recent. It raises if another worker has already taken over the directory.
        """
        at_s = env.monotonic()
        if at_s - self._last_touch_s >= FILES_ROLL_CHECK_S:
            os.utime(roll_dir)
            self._last_touch_s = at_s

    def _publish_file(self, roll_dir: Path, rolled: _NewOutputFile) -> None:
        target = self._directory / rolled.directory
        output = roll_dir / rolled.output
        if not output.exists():
            return  # already published; a reader may have removed it since
        create_directory_durably(target)
        output.rename(target / rolled.name)
        sync_directory(target)


def _list_buffer_files(directory: Path) -> set[str]:
    names = {entry.name for entry in directory.iterdir()}
    return {name for name in names if parse_buffer_file_name(name) is not None}


def _parse_buffer_file_name_or_raise(name: str) -> BranchId:
    branch = parse_buffer_file_name(name)
    if branch is None:
        raise DataAtRisk(f"{name!r} is not a valid name for a buffer file of the file sink")
    return branch
