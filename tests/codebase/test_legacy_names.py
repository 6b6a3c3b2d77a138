"""Every module and top-level name of a release resolves to the right object, or fails clearly.

The evidence is the source of the releases, which needs the Git history. To update the tables, see
`codebase.legacy_table`.
"""

from __future__ import annotations

import ast
import functools
import keyword
import re
from collections import Counter
from importlib import import_module
from typing import TYPE_CHECKING

import pytest

from codebase.allowances import REWRITTEN_DEFINITIONS
from codebase.definition_history import (
    Definition,
    Repository,
    Symbol,
    Tree,
    find_definition,
    find_origin,
    iter_symbols,
    similarity,
    split_module,
)
from codebase.legacy_table import PROMISED_RELEASES
from codebase.sources import (
    ROOT,
    FunctionNode,
    Module,
    dotted,
    expect_none,
    nodes,
    parse,
    production,
    suite,
)
from onceflow_consensus.legacy_imports import REMOVED, TABLE_FILE, legacy_names

if TYPE_CHECKING:
    from collections.abc import Iterator

RESEMBLANCE_MIN = 0.2
UPDATE = "run codebase.legacy_table"


@pytest.fixture(scope="module")
def releases() -> list[Tree]:
    if not (ROOT / ".git").exists():
        pytest.skip("not a git checkout, so the releases are unknown")
    repository = Repository(ROOT)
    return [repository.read_commit(release) for release in PROMISED_RELEASES]


@pytest.fixture(scope="module")
def current() -> Tree:
    return Repository(ROOT).read_working_tree()


def table_entries() -> dict[Symbol, Symbol]:
    tables = (ROOT / "app/onceflow", ROOT / "consensus/onceflow_consensus")
    text = "".join((package / TABLE_FILE).read_text("utf-8") for package in tables)
    return {
        Symbol(module, old): Symbol(*new)
        for module in re.findall(r"^\[(.*)\]$", text, re.MULTILINE)
        for old, new in legacy_names(module).items()
    }


@functools.cache
def code_shape(text: str) -> Counter[tuple[str, ...]]:
    """Count the token triples of the code, without docstrings, comments and identifiers."""
    tokens = re.findall(r'"[^"\n]*"|\w+|\S', re.sub(r'(?s:""".*?""")|# .*', "", text))
    shape = ["" if each.isidentifier() and not keyword.iskeyword(each) else each for each in tokens]
    return Counter(zip(shape, shape[1:], shape[2:], strict=False))


def resemblance(old: Definition, new: Definition) -> float:
    """Compare words and structure, from 0 to 1. Renames do not change the structure."""
    first, second = code_shape(old.text), code_shape(new.text)
    structure = 2 * (first & second).total() / (first.total() + second.total())
    return (similarity(old, new) + structure) / 2


def find_mismatch(released: Definition, old: Symbol, new: Symbol, current: Tree) -> str:
    """Return why the target is not the released definition; "" if the evidence supports it."""

    def score(symbol: Symbol) -> float:
        return resemblance(released, current[symbol.module].definitions[symbol.name])

    for module in (name for name, source in current.items() if old.name in source.definitions):
        namesake = Symbol(module, old.name)
        if namesake != new and score(namesake) > max(score(new) + 0.2, 0.6):
            return f"{namesake} resembles it more"
    return f"resemblance {score(new):.2f}" if score(new) < RESEMBLANCE_MIN else ""


def test_every_released_name_resolves_or_is_listed_as_removed(releases):
    entries = table_entries()
    problems = set()
    for tree in releases:
        modules = {name: import_module(name) for name in tree if not name.endswith("__main__")}
        for symbol in iter_symbols(tree, modules):
            if symbol.name.startswith("_"):
                continue
            is_removed = symbol in entries and entries[symbol].module == REMOVED
            if hasattr(modules[symbol.module], symbol.name) == is_removed:
                problems.add(f"{symbol}: {UPDATE}")
    expect_none(problems)


def test_every_entry_resolves_to_the_definition_that_it_names(current):
    problems = []
    for old, new in table_entries().items():
        if new.module == REMOVED:
            continue
        if find_definition(current, new) is None:
            problems.append(f"{old}: there is no {new}; {UPDATE}")
            continue
        # Once it is imported, a submodule of the same name would hide the entry.
        if f"{old.module}.{old.name}" in current:
            problems.append(f"{old}: a submodule has that name")
        value = getattr(import_module(old.module), old.name)
        if value is not vars(import_module(new.module))[new.name]:
            problems.append(f"{old}: does not resolve to {new}")
    expect_none(problems)


def test_every_released_definition_leads_to_code_that_resembles_it(releases, current):
    entries = table_entries()
    latest = {each: tree for tree in releases for each in iter_symbols(tree, tree)}
    problems = []
    for old, tree in latest.items():
        new = entries.get(old) or find_origin(current, old)
        if old.name[0] == "_" or new in {None, old} or find_definition(current, new) is None:
            continue
        mismatch = find_mismatch(find_definition(tree, old), old, new, current)
        if mismatch and str(old) not in REWRITTEN_DEFINITIONS:
            problems.append(f"{old} -> {new}: {mismatch}")
    expect_none(problems)


def test_every_other_entry_leads_to_what_the_released_module_imported(releases, current):
    entries = table_entries()
    problems = []
    for old, new in entries.items():
        origins = {find_origin(tree, old) for tree in releases} - {None}
        if new not in {entries.get(origin) or find_origin(current, origin) for origin in origins}:
            problems.append(f"{old} -> {new}: the releases have {sorted(map(str, origins))}")
    expect_none(problems)


@pytest.mark.parametrize(
    ("old", "wrong_module"),
    [
        (Symbol("onceflow.cli.progress", "Progress"), "onceflow_consensus.raft.tracker"),
        (Symbol("onceflow.kafka.connection", "Connection"), "onceflow.cli.meta_options"),
        (Symbol("onceflow.engine.transactions", "Transactions"), "onceflow.coordinator.vocabulary"),
    ],
)
def test_the_evidence_rejects_a_namesake(releases, old, wrong_module):
    """The hand-written table of the last release had these three mistakes."""
    released = [found for tree in releases if (found := find_definition(tree, old))]
    assert find_mismatch(released[-1], old, Symbol(wrong_module, old.name), releases[-1])


def find_patches(module: Module) -> Iterator[tuple[int, Symbol]]:
    """Yield the line and target of each call that sets or deletes an attribute of a module."""
    imported: dict[str, str] = {}
    for node in nodes(module):
        if isinstance(node, ast.Import | ast.ImportFrom):
            prefix = f"{node.module}." if isinstance(node, ast.ImportFrom) else ""
            imported |= {each.asname or each.name: prefix + each.name for each in node.names}
    for node in nodes(module):
        if isinstance(node, ast.Call) and dotted(node.func).endswith(("setattr", "delattr")):
            match node.args:
                case [ast.Constant(str(path)), *_]:
                    yield node.lineno, Symbol(*path.rpartition(".")[::2])
                case [owner, ast.Constant(str(name)), *_]:
                    yield node.lineno, Symbol(imported.get(dotted(owner), dotted(owner)), name)


def test_no_test_patches_an_old_name():
    """Such a patch raises no error, because the name resolves, but it has no effect."""
    entries = table_entries()
    expect_none(
        f"{module.path}:{line}: {target} is now {entries[target]}"
        for module in suite()
        if "attr(" in module.text
        for line, target in find_patches(module)
        if target in entries
    )
    sample = parse('from a import b\nm.setattr(b, "C", 1)\nm.setattr("d.e.F", 1)')
    assert list(find_patches(sample)) == [(2, Symbol("a.b", "C")), (3, Symbol("d.e", "F"))]


def test_the_splitter_finds_the_same_definitions_as_the_parser():
    for module in production():
        parsed = set()
        for node in module.tree.body:
            if isinstance(node, FunctionNode | ast.ClassDef):
                parsed.add(node.name)
            elif isinstance(node, ast.Assign | ast.AnnAssign) and node.value is not None:
                targets = node.targets if isinstance(node, ast.Assign) else [node.target]
                names = (each for target in targets for each in ast.walk(target))
                parsed |= {
                    each.id
                    for each in names
                    if isinstance(each, ast.Name) and isinstance(each.ctx, ast.Store)
                }
        assert split_module(module.text).definitions.keys() == parsed, module.path
