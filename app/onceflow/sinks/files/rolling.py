"""Rolls: waiting segments become files that readers see.

::

    waiting/<incarnation>.<commit epoch>    committed rows
    rolling/<roll>/<segment>                rows that one roller has claimed
    rolling/<roll>/<n>.<roll>.out           a file in the making
    rolling/<roll>/manifest                 these segments are in these files, which are whole

No locks: claiming a segment is a ``rename``, so that each is in one roll only. Until the manifest
exists, nothing is visible, and a roll can be made again from its segments. Then its files are moved
to their places, each by one ``rename`` that cannot happen twice; the segments that the manifest
names are removed, and last the manifest.

A worker touches the directory of its roll as long as it works on it. If a directory is not touched
any more, because its worker died, another worker takes the roll by renaming the directory. If the
first worker goes on later, it finds nothing under the old name. Only a claim that was under way at
that moment, perhaps at a file server that did not answer, may still arrive: such a segment is in no
file, and goes back to the waiting ones.

A file's name consists of the sink's name, which other sinks in the same directory do not share, and
the incarnation and commit epoch of its first rows. The sink's name comes first, because
incarnations may begin with an underscore, and readers skip such files.
"""

from __future__ import annotations

import os
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Final

import msgspec

from onceflow.environment import env
from onceflow.errors import DataAtRisk
from onceflow.ids import BranchId, Incarnation
from onceflow.limits import FILES_ADOPT_S, FILES_LOOK_S
from onceflow.sinks.files.branches import (
    BranchStore,
    branch_of_segment,
    make_directory,
    opened_directory,
    remove,
    replace_durably,
    sync_directory,
)
from onceflow.sinks.files.formats import (
    Footer,
    Piece,
    pieces_of,
    read_footer,
    read_piece,
    suffix_of,
    writer_of,
)

_MANIFEST: Final = "manifest"


class _Made(msgspec.Struct, frozen=True, array_like=True):
    """A file of a roll: its name in the roll, its directory and its name for readers."""

    output: str
    directory: str
    name: str


class _Manifest(msgspec.Struct, frozen=True):
    """The result of a roll: exactly these segments are in exactly these files."""

    segments: list[str]
    files: list[_Made]


@dataclass(frozen=True, slots=True)
class RollLimits:
    """When rows become files: whichever is reached first."""

    rows: int
    """Of one directory."""
    size_bytes: int
    """Of one directory, before compression."""
    interval_s: float
    """Since the first row that waits."""


class Roller:
    """Makes files of committed segments."""

    def __init__(
        self,
        directory: Path,
        root: Path,
        limits: RollLimits,
        token: str,
        branches: BranchStore,
        name: str,
    ) -> None:
        self._directory = directory
        self._name = name
        self._branches = branches
        self._waiting = branches.waiting
        self._rolling = root / "rolling"
        self._limits = limits
        self._token = token
        self._rolls = 0
        self._own: frozenset[Incarnation] = frozenset()
        self._open: set[str] = set()
        self._since_s: dict[str, float] = {}
        self._touched_ns: dict[str, int] = {}
        self._life_s = 0.0
        self._footers: dict[str, Footer] = {}
        self._lock = env.lock()

    def make(self) -> None:
        make_directory(self._rolling)

    def adopt(self, incarnation: Incarnation) -> None:
        """Count an incarnation as ours, so that its rows are rolled; raised ones count as well."""
        # Without the lock: a roll may take seconds, and a prepare must not wait for it.
        self._own |= {incarnation}

    def turn(self, now_s: float) -> None:
        """Make files of due rows, and of rows and rolls that other workers left for too long."""
        with self._lock:
            self._resume()
            rolls = {entry.name for entry in self._rolling.iterdir()}
            segments = _segments_in(self._waiting)
            self._remember(rolls, segments, now_s)
            late_s = now_s - FILES_ADOPT_S
            for name in sorted(rolls):
                if self._since_s[name] <= late_s:
                    self._take_over(name)
            own = self._ours(segments)
            aged = {
                name
                for name in segments - own
                if self._since_s[name] <= late_s - self._limits.interval_s
            }
            if self._is_due(own, now_s):
                self._roll(own)
            self._roll(aged)

    def roll_own(self) -> None:
        """Make files of all our waiting rows, due or not."""
        with self._lock:
            self._resume()
            self._roll(self._ours(_segments_in(self._waiting)))

    def roll_rest(self, now_s: float) -> None:
        """Make files of all our waiting rows, and of others that are past their time.

        This may be the last worker, and theirs may have died after it released its partitions. Then
        no marker names it as an owner, and it is not raised.
        """
        with self._lock:
            self._resume()
            segments = _segments_in(self._waiting)
            self._remember(set(), segments, now_s)
            due_s = now_s - self._limits.interval_s
            self._roll(self._ours(segments) | {n for n in segments if self._since_s[n] <= due_s})

    def roll_all(self) -> bool:
        """Make files of the rows of all workers, which must have ended; return if none are left."""
        with self._lock:
            self._resume()
            for name in sorted(entry.name for entry in self._rolling.iterdir()):
                self._take_over(name)
            self._roll(_segments_in(self._waiting))
            return not (_segments_in(self._waiting) or any(self._rolling.iterdir()))

    def _resume(self) -> None:
        """Finish the rolls of this worker that an error interrupted."""
        for name in sorted(self._open):
            self._finish(self._rolling / name)

    def _ours(self, segments: set[str]) -> set[str]:
        """Return the segments of our incarnations, and of raised ones, which cannot roll theirs."""
        ended = {_branch(name).incarnation for name in segments} - self._own
        self._own |= {each for each in ended if self._branches.is_raised(each)}
        return {name for name in segments if _branch(name).incarnation in self._own}

    def _remember(self, rolls: set[str], segments: set[str], now_s: float) -> None:
        """Record since when each roll has not been touched, and each segment has waited."""
        touched_ns = self._touches(rolls)
        rolls.intersection_update(touched_ns)
        since_s = {
            name: self._since_s[name] if self._touched_ns.get(name) == at_ns else now_s
            for name, at_ns in touched_ns.items()
        }
        self._touched_ns = touched_ns
        for name in segments:
            try:
                # The file's own time outlives workers; another host's clock may be ahead of ours.
                written_s = env.modified_at(self._waiting / name)
            except FileNotFoundError:
                continue
            since_s[name] = min(written_s, self._since_s.get(name, now_s))
        segments.intersection_update(since_s)
        self._since_s = since_s
        self._footers = {name: foot for name, foot in self._footers.items() if name in segments}

    def _touches(self, rolls: set[str]) -> dict[str, int]:
        """Return when each roll was touched; these times are compared only with one another."""
        touched_ns: dict[str, int] = {}
        for name in rolls:
            try:
                # Opened, because a network file system may answer from its memory otherwise.
                with opened_directory(self._rolling / name) as descriptor:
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

    def _next_home(self) -> Path:
        self._rolls += 1
        home = self._rolling / f"{self._token}.{self._rolls}"
        self._open.add(home.name)
        return home

    def _roll(self, names: Iterable[str]) -> None:
        """Claim segments and make files of those that nobody else claimed."""
        ordered = sorted(names, key=_branch)
        if not ordered:
            return
        home = self._next_home()
        home.mkdir()
        sync_directory(self._rolling)
        for name in ordered:
            try:
                (self._waiting / name).rename(home / name)
            except FileNotFoundError:
                continue  # another roller has it
        self._finish(home)

    def _take_over(self, name: str) -> None:
        home = self._next_home()
        try:
            (self._rolling / name).rename(home)
        except FileNotFoundError:
            self._open.discard(home.name)
            return  # finished, or taken by another one
        sync_directory(self._rolling)
        self._finish(home)

    def _finish(self, home: Path) -> None:
        """Finish a roll from whatever step it has reached; do nothing if it is no longer ours."""
        try:
            self._finish_ours(home)
        except FileNotFoundError:
            if home.exists():
                raise
        self._open.discard(home.name)

    def _finish_ours(self, home: Path) -> None:
        manifest = home / _MANIFEST
        names = sorted(_segments_in(home), key=_branch)
        # No segment that is published from here may be found in ``waiting`` after a power failure.
        sync_directory(home)
        sync_directory(self._waiting)
        if not manifest.exists():
            self._make_manifest(home, names)
        roll = msgspec.json.decode(manifest.read_bytes(), type=_Manifest)
        for made in roll.files:
            self._publish(home, made)
        for name in roll.segments:
            remove(home / name)
        sync_directory(home)
        for name in _segments_in(home):
            (home / name).rename(self._waiting / name)
            sync_directory(self._waiting)
            sync_directory(home)
        # The manifest goes after the segments: without it they would be made into files again. A
        # segment that arrives from here on keeps the directory, and is rolled at the next turn.
        for left in list(home.iterdir()):
            if left != manifest and branch_of_segment(left.name) is None:
                remove(left)
        manifest.unlink()
        home.rmdir()
        sync_directory(self._rolling)

    def _make_manifest(self, home: Path, names: list[str]) -> None:
        """Make the files of a roll and its manifest, unless the manifest exists."""
        # The roll's last worker may have been about to rename its temporary manifest. With that
        # file removed it cannot, and without a manifest its output files are not needed.
        for left in home.glob(f".{_MANIFEST}.*"):
            remove(left)
        if (home / _MANIFEST).exists():
            return
        # Workers that die during a roll leave such files, which would fill the disk with time.
        for left in home.glob("*.out"):
            remove(left)
        whole = _Manifest(names, self._build(home, names))
        replace_durably(home / _MANIFEST, msgspec.json.encode(whole))

    def _build(self, home: Path, names: list[str]) -> list[_Made]:
        """Make the files of a roll; they are whole and on the disk at return."""
        # Each footer is read once: with many directories they are most of what there is to read.
        files: dict[tuple[str, str], list[tuple[str, Piece]]] = {}
        for name in names:
            self._show_life(home)
            footer = read_footer(home / name)
            for piece in pieces_of(footer):
                files.setdefault((piece.section.directory, footer.kind), []).append((name, piece))
        made: list[_Made] = []
        for number, ((directory, kind), members) in enumerate(files.items()):
            output = f"{number}.{home.name}.out"
            first = _branch(members[0][0])
            with (home / output).open("wb") as file:
                writer_of(kind)(self._packed(home, members), file)
                file.flush()
                os.fsync(file.fileno())
            rows_from = f"{first.incarnation}-{first.commit_epoch:012d}"
            public = f"{self._name}-{rows_from}-{number}{suffix_of(kind)}"
            made.append(_Made(output, directory, public))
        return made

    def _packed(self, home: Path, members: Iterable[tuple[str, Piece]]) -> Iterator[bytes]:
        for name, piece in members:
            self._show_life(home)
            yield read_piece(home / name, piece)

    def _show_life(self, home: Path) -> None:
        """Touch a roll that takes long, so that no other worker takes it; raise if one has."""
        at_s = env.monotonic()
        if at_s - self._life_s >= FILES_LOOK_S:
            os.utime(home)
            self._life_s = at_s

    def _publish(self, home: Path, made: _Made) -> None:
        target = self._directory / made.directory
        output = home / made.output
        if not output.exists():
            return  # it was moved to its place before; readers may have taken it away since
        make_directory(target)
        output.rename(target / made.name)
        sync_directory(target)


def _segments_in(directory: Path) -> set[str]:
    names = {entry.name for entry in directory.iterdir()}
    return {name for name in names if branch_of_segment(name) is not None}


def _branch(name: str) -> BranchId:
    branch = branch_of_segment(name)
    if branch is None:
        raise DataAtRisk(f"{name!r} is not a valid name for a buffer file of the file sink")
    return branch
