"""Injects known bugs one at a time, to prove that the simulator would find them.

A mutation edits the source of one function, recompiles it, and swaps its code object, so that all
importers are affected. The text to replace must occur in the function exactly once: a stale
mutation is an error, never a silent pass.
"""

from __future__ import annotations

import importlib
import inspect
from collections.abc import Generator, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from types import CodeType, FunctionType
from typing import cast

from onceflow_consensus.errors import ConsensusError

PACKAGE = "onceflow_consensus"


class StaleMutationError(ConsensusError):
    """The text that a mutation replaces does not occur exactly once in its function.

    Update the mutation to match the function's current source code.
    """


@dataclass(frozen=True, slots=True)
class Mutation:
    """A plausible bug, written as a text replacement in one function.

    Fields:
        name: the bug's name on the command line.
        engine: the affected engine, or ``storage`` if it affects both.
        function: the function as ``module:qualified.name``, relative to the package.
        before, after: the text to replace, and its replacement.
    """

    name: str
    engine: str
    function: str
    before: str
    after: str


def _iter_nested_code(code: CodeType) -> Iterator[CodeType]:
    for constant in code.co_consts:
        if isinstance(constant, CodeType):
            yield constant
            yield from _iter_nested_code(constant)


def _resolve_function(module: object, qualname: str) -> FunctionType:
    found: object = module
    for part in qualname.split("."):
        found = inspect.getattr_static(found, part)
    if isinstance(found, property):
        found = found.fget
    return cast("FunctionType", found)


def _compile_mutation(mutation: Mutation) -> tuple[FunctionType, CodeType]:
    module_name, qualname = mutation.function.split(":")
    module = importlib.import_module(f"{PACKAGE}.{module_name}")
    function = _resolve_function(module, qualname)
    text = inspect.getsource(function)
    if text.count(mutation.before) != 1:
        raise StaleMutationError(
            f"{mutation.name}: its text stands {text.count(mutation.before)} times in "
            f"{mutation.function}; nothing was changed, and nothing is proven by it"
        )
    whole = inspect.getsource(module)
    changed = whole.replace(text, text.replace(mutation.before, mutation.after))
    # The package's own source, changed as listed.
    compiled = compile(changed, module.__name__, "exec", dont_inherit=True)
    return function, next(
        item for item in _iter_nested_code(compiled) if item.co_qualname == qualname
    )


@contextmanager
def apply_mutation(mutation: Mutation) -> Generator[None]:
    """Inject a bug for the duration of the block."""
    function, code = _compile_mutation(mutation)
    original = function.__code__
    function.__code__ = code
    try:
        yield
    finally:
        function.__code__ = original


def install_mutation(mutation: Mutation) -> None:
    """Inject a bug for the rest of the process's life."""
    function, code = _compile_mutation(mutation)
    function.__code__ = code
