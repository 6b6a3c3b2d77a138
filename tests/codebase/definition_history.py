"""Follows the top-level definitions of the releases through the Git history to the working tree.

Each commit is one step. A definition that disappears in a step is matched with one that appears in
it, by the similarity of their source text and with the help of Git's rename detection. Explicit
renames take precedence. The history has thousands of file versions, so they are split with regular
expressions instead of being parsed; the formatter makes that reliable.
"""

from __future__ import annotations

import functools
import keyword
import re
import subprocess
from dataclasses import dataclass, field
from pathlib import Path
from typing import TYPE_CHECKING, NamedTuple

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator

PACKAGES = ("app/onceflow", "consensus/onceflow_consensus")
MATCH_SCORE_MIN = 0.55
"""The score from which a definition that appears counts as the one that disappeared."""

_STATEMENT = re.compile(r'"""(?:[^"]+|"(?!""))*+"""|\n(?=[A-Za-z_@[])')
_DEFINITION = re.compile(
    r"(?:@.*\n(?:[ )].*\n)*)*(class|def|async def) (\w+)"
    r"|\[?(\w+(?:, \w+)*)\]?(?:: (?:.|\n[ \])])*?)? = "
)
_IMPORT = re.compile(r"from (onceflow[\w.]*) import (\([^)]*\)|.*)")
_WORD = re.compile(r"\w+")
_COMMON_WORDS = frozenset({*keyword.kwlist, "self", "the", "a", "of", "that", "to", "it"})


class Symbol(NamedTuple):
    """A top-level name in a module."""

    module: str
    name: str

    def __str__(self) -> str:
        return f"{self.module}:{self.name}"


class Definition(NamedTuple):
    """The source of a class, function or value."""

    kind: str
    text: str


class ModuleSource(NamedTuple):
    """The names that a module defines, and those that it imports from the project at run time."""

    definitions: dict[str, Definition]
    imports: dict[str, Symbol]


Tree = dict[str, ModuleSource]
Renames = dict[Symbol, Symbol | None]
"""Old symbols with their new ones; None for a definition that was removed."""

EMPTY_MODULE = ModuleSource({}, {})


@dataclass
class Change:
    """The modules that one commit changes (None if deleted), and those that Git sees as moved."""

    commit: str
    modules: dict[str, ModuleSource | None] = field(default_factory=dict)
    moved: dict[str, str] = field(default_factory=dict)


def split_module(text: str) -> ModuleSource:
    """Split formatted source text into its top-level definitions and imports."""
    starts = [match.end() for match in _STATEMENT.finditer(text) if match[0] == "\n"]
    source, statement = ModuleSource({}, {}), ""
    for start, end in zip([0, *starts], [*starts, len(text)], strict=True):
        statement += text[start:end]
        if text.startswith("@", start):
            continue
        if match := _IMPORT.match(statement):
            names = re.findall(r"(\w+)(?: as (\w+))?", re.sub("#.*", "", match[2]))
            source.imports.update({alias or name: Symbol(match[1], name) for name, alias in names})
        elif match := _DEFINITION.match(statement):
            kind = (match[1] or "value").removeprefix("async ")
            for name in (match[2] or match[3]).split(", "):
                source.definitions[name] = Definition(kind, statement)
        statement = ""
    return source


def module_name(path: str) -> str:
    """Return the dotted name of the module at a path in the repository."""
    return ".".join(path.removesuffix(".py").removesuffix("/__init__").split("/")[1:])


def find_definition(tree: Tree, symbol: Symbol) -> Definition | None:
    return tree.get(symbol.module, EMPTY_MODULE).definitions.get(symbol.name)


def find_origin(tree: Tree, symbol: Symbol) -> Symbol | None:
    """Follow imports to the definition that a name is bound to."""
    while find_definition(tree, symbol) is None:
        imported = tree.get(symbol.module, EMPTY_MODULE).imports.get(symbol.name)
        if imported is None or imported == symbol:
            return None
        symbol = imported
    return symbol


def iter_symbols(tree: Tree, modules: Iterable[str]) -> Iterator[Symbol]:
    for module in modules:
        yield from (Symbol(module, name) for name in tree.get(module, EMPTY_MODULE).definitions)


@functools.cache
def _words(text: str) -> frozenset[str]:
    return frozenset(_WORD.findall(text)) - _COMMON_WORDS


def similarity(old: Definition, new: Definition) -> float:
    """Return the share of words that two definitions have in common, from 0 to 1."""
    first, second = _words(old.text), _words(new.text)
    return 2 * len(first & second) / (len(first) + len(second))


class Repository:
    """Reads the modules of both packages from Git and from the working tree."""

    def __init__(self, root: Path) -> None:
        self._root = root
        self._sources: dict[str, ModuleSource] = {}

    def git(self, *arguments: str, stdin: str = "") -> bytes:
        command = ["git", *arguments]
        return subprocess.run(
            command, cwd=self._root, input=stdin.encode(), capture_output=True, check=True
        ).stdout

    def read_commit(self, commit: str) -> Tree:
        listing = self.git("ls-tree", "-r", commit, "--", *PACKAGES).decode()
        files = re.findall(r"blob (\w+)\t(.*\.py)$", listing, re.MULTILINE)
        self._load_blobs(blob for blob, _ in files)
        return {module_name(path): self._sources[blob] for blob, path in files}

    def read_working_tree(self) -> Tree:
        paths = (path for package in PACKAGES for path in (self._root / package).rglob("*.py"))
        return {
            module_name(path.relative_to(self._root).as_posix()): split_module(
                path.read_text("utf-8")
            )
            for path in paths
        }

    def read_changes(self, since: str) -> Iterator[Change]:
        """Yield the commits after ``since``, oldest first, including those that change nothing."""
        options = ("--reverse", "--first-parent", "--sparse", "--raw", "-M", "--no-abbrev")
        log = self.git("log", *options, "--format=commit %H", f"{since}..HEAD", "--", *PACKAGES)
        line = re.compile(r"^:\d+ \d+ \w+ (\w+) (\w)\d*\t(\S+\.py)(?:\t(\S+\.py))?$", re.MULTILINE)
        self._load_blobs(each[0] for each in line.findall(log.decode()) if each[1] != "D")
        for entry in log.decode().split("commit ")[1:]:
            change = Change(entry.split()[0])
            for blob, status, path, new_path in line.findall(entry):
                if status in "DR":
                    change.modules.setdefault(module_name(path), None)
                if status != "D":
                    change.modules[module_name(new_path or path)] = self._sources[blob]
                if new_path:
                    change.moved[module_name(path)] = module_name(new_path)
            yield change

    def _load_blobs(self, blobs: Iterable[str]) -> None:
        missing = sorted(set(blobs) - self._sources.keys())
        output = self.git("cat-file", "--batch", stdin="".join(f"{each}\n" for each in missing))
        position = 0
        for blob in missing:
            start = output.index(b"\n", position) + 1
            end = start + int(output[position:start].split()[2])
            self._sources[blob] = split_module(output[start:end].decode())
            position = end + 1


class DefinitionTracker:
    """Applies commits to a tree, and keeps the current place of each released definition.

    Attributes:
        tree: the modules after the last change.
        places: the current symbol, or None, for each release and symbol of that release.
        used_renames: the explicit renames that decided a match.
    """

    def __init__(self, tree: Tree, renames: Renames) -> None:
        self.tree = tree
        self.places: dict[tuple[str, Symbol], Symbol | None] = {}
        self.used_renames: Renames = {}
        self._renames = renames
        self._renamed_from = {new: old for old, new in renames.items()}
        self._tracked: dict[Symbol, list[tuple[str, Symbol]]] = {}

    def mark_release(self, release: str) -> None:
        """Start to track the definitions without a leading underscore in the current tree."""
        for symbol in iter_symbols(self.tree, self.tree):
            if not symbol.name.startswith("_"):
                self.places[release, symbol] = symbol
                self._tracked.setdefault(symbol, []).append((release, symbol))

    def apply(self, change: Change) -> None:
        before = self.tree
        self.tree = {
            name: source for name, source in (before | change.modules).items() if source is not None
        }
        appeared = [
            symbol
            for symbol in iter_symbols(self.tree, change.modules)
            if find_definition(before, symbol) is None
        ]
        vacated = [
            symbol
            for symbol in iter_symbols(before, change.modules)
            if self._is_vacated(symbol, before)
        ]
        matches = self._match(vacated, appeared, before, change)
        keys = {old: self._tracked.pop(old) for old in vacated if old in self._tracked}
        for old, moved in keys.items():
            new = matches.get(old)
            self.places.update(dict.fromkeys(moved, new))
            if new is not None:
                self._tracked.setdefault(new, []).extend(moved)
            if self._has_explicit_rename(old):
                self._record_rename(old)

    def _is_vacated(self, symbol: Symbol, before: Tree) -> bool:
        """Return whether the name is gone, or an explicit rename gave it to another definition."""
        seen: set[Symbol] = set()
        while find_definition(self.tree, symbol) is not None:
            seen.add(symbol)
            source = self._renamed_from.get(symbol)
            if source is None or source in seen or find_definition(before, source) is None:
                return False
            if symbol not in self._renames:
                return False  # Another definition was merged into this one.
            symbol = source
        return True

    def _has_explicit_rename(self, old: Symbol) -> bool:
        new = self._renames.get(old)
        return old in self._renames and (new is None or bool(find_definition(self.tree, new)))

    def _record_rename(self, old: Symbol) -> None:
        """Keep a rename, and those that reuse its old name: `_is_vacated` needs them as well."""
        symbol: Symbol | None = old
        while symbol is not None and symbol not in self.used_renames:
            self.used_renames[symbol] = self._renames[symbol]
            symbol = self._renamed_from.get(symbol)

    def _match(
        self, vacated: list[Symbol], appeared: list[Symbol], before: Tree, change: Change
    ) -> Renames:
        if not self._tracked.keys() & vacated:
            return {}
        matches = {old: self._renames[old] for old in vacated if self._has_explicit_rename(old)}
        appeared_set = set(appeared)
        for old in vacated:
            # The module, or the one that it moved to, still defines or imports the name.
            successor = Symbol(change.moved.get(old.module, old.module), old.name)
            origin = find_origin(self.tree, successor)
            is_moved = origin == successor and origin in appeared_set
            if origin and (is_moved or self._score(old, origin, before, change) >= MATCH_SCORE_MIN):
                matches.setdefault(old, origin)
        taken = set(matches.values())
        candidates = [new for new in appeared if new not in taken]
        scores = [
            (self._score(old, new, before, change), old, new)
            for old in vacated
            if old not in matches
            for new in candidates
        ]
        for score, old, new in sorted(scores, reverse=True):
            if score >= MATCH_SCORE_MIN and old not in matches and new not in taken:
                matches[old] = new
                taken.add(new)
        for old in self._tracked.keys() & vacated - matches.keys():
            matches[old] = self._find_duplicate(old, before, change)
        return matches

    def _find_duplicate(self, old: Symbol, before: Tree, change: Change) -> Symbol | None:
        """Find a similar definition of the same name, which existed before this commit."""
        namesakes = (
            Symbol(module, old.name)
            for module, source in self.tree.items()
            if old.name in source.definitions
        )
        scores = [(self._score(old, new, before, change), new) for new in namesakes]
        score, best = max(scores, default=(0, None))
        return best if score >= MATCH_SCORE_MIN + 0.35 else None

    def _score(self, old: Symbol, new: Symbol, before: Tree, change: Change) -> float:
        was = before[old.module].definitions[old.name]
        now = self.tree[new.module].definitions[new.name]
        if was.kind != now.kind and old.name != new.name:
            return 0
        is_same_name = old.name.strip("_") == new.name.strip("_")
        is_same_module = new.module in {old.module, change.moved.get(old.module)}
        return similarity(was, now) + 0.3 * is_same_name + 0.05 * is_same_module


def track_releases(root: Path, releases: tuple[str, ...], renames: Renames) -> DefinitionTracker:
    """Replay the history from the first release to the working tree."""
    repository = Repository(root)
    tracker = DefinitionTracker(repository.read_commit(releases[0]), renames)
    tracker.mark_release(releases[0])
    for change in repository.read_changes(releases[0]):
        tracker.apply(change)
        for release in filter(change.commit.startswith, releases):
            tracker.mark_release(release)
    current = repository.read_working_tree()
    changed = sorted(tracker.tree.keys() | current.keys())
    tracker.apply(Change("", {name: current.get(name) for name in changed}))
    return tracker
