"""Google-style docstrings and signatures as data, with equal results on all Python versions."""

from __future__ import annotations

import inspect
import re
import textwrap
from enum import Enum
from typing import Any, ForwardRef, NamedTuple

SECTIONS = ("Args", "Attributes", "Returns", "Raises", "Inherited from Faust", "Example")
"""The sections that the reference shows, in its order."""

INTERNAL = "Internal"
"""The section for notes to contributors, which the reference omits."""

HEADING = re.compile(r"^([A-Z][A-Za-z ]+):\n", re.MULTILINE)


class Docstring(NamedTuple):
    text: str
    sections: dict[str, str]

    def entries(self, section: str) -> dict[str, str]:
        """Return the ``name: description`` entries of a section."""
        parts = re.split(r"\n(?=\S)", self.sections.get(section, ""))
        pairs = (" ".join(part.split()).partition(": ") for part in parts if part)
        return {name: description for name, _, description in pairs}


def parse(docstring: str) -> Docstring:
    text, *rest = HEADING.split(inspect.cleandoc(docstring))
    bodies = (textwrap.dedent(body).strip() for body in rest[1::2])
    sections = dict(zip(rest[::2], bodies, strict=True))
    if unknown := sections.keys() - {*SECTIONS, INTERNAL}:
        raise ValueError(f"unknown sections {sorted(unknown)} in: {text}")
    return Docstring(text.strip(), sections)


def parameters(call: Any) -> dict[str, inspect.Parameter]:
    """Return the parameters without ``self``, by their names with any leading stars."""
    stars = {inspect.Parameter.VAR_POSITIONAL: "*", inspect.Parameter.VAR_KEYWORD: "**"}
    found = inspect.signature(call).parameters.values()
    return {stars.get(each.kind, "") + each.name: each for each in found if each.name != "self"}


def signature(name: str, call: Any, width: int) -> str:
    """Return a call's signature, on several lines if it is too long for one."""
    parts: list[str] = []
    for starred, each in parameters(call).items():
        if each.kind is each.KEYWORD_ONLY and not any(part.startswith("*") for part in parts):
            parts.append("*")
        kind = _annotation(each.annotation)
        part = f"{starred}: {kind}" if kind else starred
        if each.default is not each.empty:
            part += (" = " if kind else "=") + _default(each.default)
        parts.append(part)
    start = f"await {name}" if inspect.iscoroutinefunction(call) else name
    result = "" if inspect.isclass(call) else _annotation(inspect.signature(call).return_annotation)
    end = f" -> {result}" if result else ""
    line = f"{start}({', '.join(parts)}){end}"
    if len(line) <= width:
        return line
    return "\n".join([f"{start}(", *(f"    {part}," for part in parts), f"){end}"])


def _annotation(annotation: object) -> str:
    """Return an annotation as the source spells it, or "" if it is missing or ``Any``."""
    if isinstance(annotation, ForwardRef):
        annotation = annotation.__forward_arg__
    if not isinstance(annotation, str) or annotation == "Any":
        return ""
    return annotation.replace("'", '"')


def _default(value: object) -> str:
    if isinstance(value, Enum):
        value = value.value
    is_literal = value is None or isinstance(value, str | int | float | tuple)
    return repr(value).replace("'", '"') if is_literal else "..."
