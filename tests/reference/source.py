"""Text that exists only in the source: the docstrings below attributes and members of enums."""

from __future__ import annotations

import ast
import inspect
from itertools import pairwise


def attribute_docs(owner: type) -> dict[str, str]:
    """Return the docstring below each attribute of a class, by the attribute's name."""
    [definition] = ast.parse(inspect.getsource(owner)).body
    found: dict[str, str] = {}
    for statement, below in pairwise(definition.body):
        match statement, below:
            case (
                ast.Assign(targets=[ast.Name(id=name)]) | ast.AnnAssign(target=ast.Name(id=name)),
                ast.Expr(value=ast.Constant(value=str(text))),
            ):
                found[name] = inspect.cleandoc(text)
    return found
