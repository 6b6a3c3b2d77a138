"""Compiles the source with probes that record executed statements in a memory-mapped file.

coverage.py loses the data of a process that is killed, as many tests do to their workers. Here, a
pytest process and all its descendants write to one file. They find the instrumented bytecode
through ``PYTHONPYCACHEPREFIX``, so they need no import hook.
"""

from __future__ import annotations

import ast
import marshal
import struct
import sys
from collections.abc import Iterator
from importlib.util import MAGIC_NUMBER
from pathlib import Path

from harness.tiers import REPOSITORY
from simulation.workers.probes import KINDS, insert_probes
from suite_split.steps import HITS_VARIABLE

PACKAGES = ("app/onceflow", "consensus/onceflow_consensus")

PROLOGUE = """
def __hits__():
    import mmap, os, sys
    if not hasattr(sys, "probe_hits"):
        with open(os.environ[{variable!r}], "r+b") as file:
            sys.probe_hits = memoryview(mmap.mmap(file.fileno(), 0))
    return sys.probe_hits[{start}:]
__hits__ = __hits__()
"""


def list_sources() -> Iterator[Path]:
    for package in PACKAGES:
        yield from sorted((REPOSITORY / package).rglob("*.py"))


def compile_with_probes(prefix: Path) -> int:
    """Write the bytecode of all modules below ``prefix``, and return the size of a file of hits."""
    start = 0
    for path in list_sources():
        source = path.read_text("utf-8")
        tree, _ = insert_probes(source)
        first = next((n for n, each in enumerate(tree.body) if not _must_be_first(each)), None)
        if first is not None:
            prologue = PROLOGUE.format(variable=HITS_VARIABLE, start=start)
            tree.body[first:first] = ast.parse(prologue).body
            _write_bytecode(tree, path, prefix)
        start += (source.count("\n") + 1) * len(KINDS)
    return start


def _must_be_first(node: ast.stmt) -> bool:
    is_docstring = isinstance(node, ast.Expr) and isinstance(node.value, ast.Constant)
    return is_docstring or (isinstance(node, ast.ImportFrom) and node.module == "__future__")


def _write_bytecode(tree: ast.Module, path: Path, prefix: Path) -> None:
    """Write a timestamp-based pyc file (PEP 552)."""
    status = path.stat()
    header = MAGIC_NUMBER + struct.pack("<3I", 0, int(status.st_mtime), status.st_size)
    name = f"{path.stem}.{sys.implementation.cache_tag}.pyc"
    target = prefix / path.relative_to(path.anchor).with_name(name)
    target.parent.mkdir(parents=True, exist_ok=True)
    target.write_bytes(header + marshal.dumps(compile(tree, path, "exec", dont_inherit=True)))
