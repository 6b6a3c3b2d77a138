"""Parses and runs data-driven test cases: directives with their expected output.

The format is the one of etcd-raft's data-driven tests::

    # a comment
    command word key=value key=(v1,v2)
    optional input lines
    ----
    expected output, up to an empty line

Expected output that contains empty lines is enclosed in doubled ``----`` lines. This module reads
files, compares and reports; the caller supplies the runner that executes directives.
An unknown directive or argument is never ignored: it makes the file unreadable.
"""

from __future__ import annotations

import difflib
import re
import sys
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from pathlib import Path

from onceflow_consensus.errors import ConsensusError, InvariantViolation
from onceflow_consensus.text_decoding import EncodingError, decode_text

EXIT_PASS = 0
EXIT_DIFFERENCE = 1
EXIT_UNREADABLE = 2

_SEPARATOR = "----"
_ARGUMENT = re.compile(
    r"(?P<key>[^\s=()]+)(?:=(?:\((?P<list>[^()]*)\)|(?P<value>[^\s()]*)))?(?=\s|$)"
)


class CaseFileFormatError(Exception):
    """A case file is malformed or uses an unknown directive. Reaction: correct the file."""


@dataclass(frozen=True, slots=True)
class DirectiveArgument:
    """One argument of a test case directive: ``key``, ``key=value`` or ``key=(v1,v2)``.

    An argument that is only a key has no values.
    """

    key: str
    values: tuple[str, ...] = ()
    is_bare: bool = True


@dataclass(frozen=True, slots=True)
class CaseDirective:
    """One step of a test case. ``line`` is its line number, counted from one."""

    line: int
    command: str
    arguments: tuple[DirectiveArgument, ...]
    input_text: str
    expected: str

    @property
    def words(self) -> list[str]:
        """The arguments that have no ``=value`` part, in order."""
        return [argument.key for argument in self.arguments if argument.is_bare]

    def parse_options(self, allowed: Iterable[str]) -> dict[str, tuple[str, ...]]:
        """Return the ``key=value`` arguments; raise if a key is repeated or not allowed."""
        options = [item for item in self.arguments if not item.is_bare]
        found = {item.key: item.values for item in options}
        if len(found) < len(options):
            raise CaseFileFormatError(f"line {self.line}: {self.command} has an argument twice")
        unknown = sorted(set(found) - set(allowed))
        if unknown:
            raise CaseFileFormatError(
                f"line {self.line}: {self.command} has no argument {unknown[0]!r}"
            )
        return found


DirectiveRunner = Callable[[CaseDirective], str]
"""A function that executes one step of a test case file and returns its output."""


def parse_directives(text: str) -> list[CaseDirective]:
    lines = text.splitlines()
    directives: list[CaseDirective] = []
    position = 0
    while position < len(lines):
        line = lines[position].strip()
        if not line or line.startswith("#"):
            position += 1
            continue
        directive, position = _parse_directive(lines, position)
        directives.append(directive)
    return directives


def _parse_directive(lines: Sequence[str], start: int) -> tuple[CaseDirective, int]:
    position = start
    header = lines[position].strip()
    while header.endswith("\\") and position + 1 < len(lines):
        position += 1
        header = header[:-1].rstrip() + " " + lines[position].strip()
    command, _, rest = header.partition(" ")
    position += 1
    body: list[str] = []
    while position < len(lines) and lines[position].rstrip() != _SEPARATOR:
        body.append(lines[position])
        position += 1
    if position == len(lines):
        raise CaseFileFormatError(f"line {start + 1}: {command} has no line {_SEPARATOR!r}")
    expected, position = _parse_expected_output(lines, position + 1)
    arguments = _parse_arguments(rest, start + 1)
    return CaseDirective(start + 1, command, arguments, "\n".join(body).strip(), expected), position


def _parse_expected_output(lines: Sequence[str], start: int) -> tuple[str, int]:
    if start < len(lines) and lines[start].rstrip() == _SEPARATOR:
        for end in range(start + 1, len(lines) - 1):
            if lines[end].rstrip() == _SEPARATOR == lines[end + 1].rstrip():
                return "\n".join(lines[start + 1 : end]), end + 2
        raise CaseFileFormatError(f"line {start + 1}: a doubled {_SEPARATOR!r} is not closed")
    end = start
    while end < len(lines) and lines[end].strip():
        end += 1
    return "\n".join(lines[start:end]), end


def _parse_arguments(text: str, line: int) -> tuple[DirectiveArgument, ...]:
    arguments: list[DirectiveArgument] = []
    position = 0
    text = text.strip()
    while position < len(text):
        match = _ARGUMENT.match(text, position)
        if match is None:
            raise CaseFileFormatError(
                f"line {line}: cannot read the arguments at {text[position:]!r}"
            )
        arguments.append(_build_argument(match))
        position = match.end()
        while position < len(text) and text[position].isspace():
            position += 1
    return tuple(arguments)


def _build_argument(match: re.Match[str]) -> DirectiveArgument:
    listed, single = match["list"], match["value"]
    if listed is not None:
        return DirectiveArgument(match["key"], tuple(re.findall(r"[^\s,]+", listed)), is_bare=False)
    if single is not None:
        return DirectiveArgument(match["key"], (single,), is_bare=False)
    return DirectiveArgument(match["key"])


def normalize_whitespace(output: str) -> str:
    """Strip trailing whitespace from each line, and empty lines from both ends."""
    return "\n".join(line.rstrip() for line in output.strip("\n").splitlines())


@dataclass(frozen=True, slots=True)
class CaseFileType:
    """A kind of test case file, and how to run it.

    ``new_runner`` creates the function that executes one file's steps. ``project`` is a function
    that normalizes the expected and the actual output before they are compared.
    """

    name: str
    new_runner: Callable[[], DirectiveRunner]
    project: Callable[[str], str] = normalize_whitespace


def run_case_directives(kind: CaseFileType, text: str) -> list[tuple[CaseDirective, str]]:
    """Run the steps of one test case file, and return each failing step with its diff."""
    runner = kind.new_runner()
    differences: list[tuple[CaseDirective, str]] = []
    for directive in parse_directives(text):
        try:
            got = runner(directive)
        except (InvariantViolation, ConsensusError) as stopped:
            differences.append((directive, f"the engine stopped: {stopped}"))
            break
        difference = _format_diff(kind.project(directive.expected), kind.project(got))
        if difference:
            differences.append((directive, difference))
    return differences


def _format_diff(expected: str, got: str) -> str:
    if expected == got:
        return ""
    lines = difflib.unified_diff(
        expected.splitlines(), got.splitlines(), "expected", "got", lineterm="", n=2
    )
    return "\n".join(lines)


def main(kind: CaseFileType, arguments: Sequence[str]) -> int:
    """Run the test case files in ``arguments``, and print one line per test step.

    Returns:
        The exit code: 0 if all steps pass, 1 if an output differs, 2 if a file cannot be run.
    """
    if not arguments:
        sys.stderr.write(f"usage: python -m onceflow_consensus.testing.{kind.name} FILE...\n")
        return EXIT_UNREADABLE
    return max(_run_case_file(kind, Path(name)) for name in arguments)


def _run_case_file(kind: CaseFileType, path: Path) -> int:
    try:
        text = decode_text(path.read_bytes())
        directives = parse_directives(text)
        differences = run_case_directives(kind, text)
    except (OSError, EncodingError, CaseFileFormatError) as error:
        sys.stderr.write(f"unreadable {path}: {error}\n")
        return EXIT_UNREADABLE
    if not directives:
        sys.stderr.write(f"unreadable {path}: it holds no directive\n")
        return EXIT_UNREADABLE
    by_line = {directive.line: difference for directive, difference in differences}
    for directive in directives:
        verdict = "difference" if directive.line in by_line else "pass"
        sys.stdout.write(f"{verdict} {path}:{directive.line} {directive.command}\n")
        if directive.line in by_line:
            sys.stdout.write(by_line[directive.line] + "\n")
            if by_line[directive.line].startswith("the engine stopped"):
                break
    return EXIT_DIFFERENCE if differences else EXIT_PASS
