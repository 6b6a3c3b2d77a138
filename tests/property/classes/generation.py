"""Generates classes from a seed: pairs of a library and an option, with a field type for each.

One seed has half of the pairs. The seeds below `SEEDS` together give every pair every field type.
"""

from __future__ import annotations

import random
import sys
import zlib
from dataclasses import dataclass
from functools import cache
from itertools import count
from string import Template
from textwrap import indent
from types import ModuleType
from typing import Any

from pydantic import PydanticUserError, ValidationError

from property.classes.field_types import FIELD_TYPES, PRELUDE
from property.classes.libraries import LIBRARIES

SEEDS = 2 * len(FIELD_TYPES)

_PAIRS = [(name, option) for name, library in LIBRARIES.items() for option in library.options]
_numbers = count()


@dataclass(frozen=True)
class Sample:
    """A generated class and its values."""

    library: str
    option: str
    field_type: str
    source: str
    module: ModuleType

    @property
    def kind(self) -> Any:
        """The type that an application declares."""
        return self.module.Order

    def value(self, which: str = "value", cents: int = 5) -> Any:
        """Return a new instance with the ``value``, ``other`` or ``twin`` of the field type."""
        types = FIELD_TYPES[self.field_type]
        item = eval(types._asdict()[which] or types.value, vars(self.module))
        return self.module.make(cents, item)

    def with_field_type(self, field_type: str) -> Sample | None:
        """Return the same class with another type of ``item``."""
        return sample_of(self.library, self.option, field_type)

    def without_option(self) -> Sample:
        """Return the plain class of the same library and field type."""
        return sample_of(self.library, "plain", self.field_type) or self

    def producer(self) -> Sample:
        """Return the class whose external form is input for this class."""
        is_for_output = LIBRARIES[self.library].options[self.option].is_for_output
        return self.without_option() if is_for_output else self

    def __str__(self) -> str:
        return f"{self.library} / {self.option} / {self.field_type}"


def _source(library_name: str, option_name: str, type_name: str, arguments: str) -> str:
    library, field_type = LIBRARIES[library_name], FIELD_TYPES[type_name]
    option = library.options[option_name]
    arguments = ", ".join(filter(None, dict.fromkeys((option.arguments, arguments))))
    lines = (
        library.head,
        Template(library.fields).safe_substitute(cents=option.cents, item=option.item),
        indent(option.body, "    "),
        option.below,
        f"def make(cents, item):\n    value = {option.call}",
        indent(option.then, "    "),
        "    return value",
    )
    return Template("\n".join(filter(None, lines))).substitute(
        arguments=arguments,
        more=arguments and f", {arguments}",
        type=field_type.annotation,
        value=field_type.value,
        other=field_type.other,
    )


def _module(name: str, source: str, names: dict[str, Any]) -> ModuleType:
    module = sys.modules[name] = ModuleType(name)
    vars(module).update({key: each for key, each in names.items() if not key.startswith("__")})
    exec(compile(source, name, "exec", dont_inherit=True), vars(module))
    return module


@cache
def _prelude() -> ModuleType:
    return _module("generated_parts", PRELUDE, {})


@cache
def sample_of(library: str, option: str, field_type: str, arguments: str = "") -> Sample | None:
    """Return a class, or None if its library does not support the combination."""
    source = _source(library, option, field_type, arguments)
    try:
        module = _module(f"generated_{next(_numbers)}", source, vars(_prelude()))
        sample = Sample(library, option, field_type, source, module)
        for which in ("value", "other", "twin"):
            sample.value(which)
    except PydanticUserError, ValidationError, TypeError, ValueError, AttributeError:
        return None
    return sample


def _drawn(seed: int, place: str) -> list[tuple[str, str, str]]:
    """Return the combinations of a seed. Each place gets different ones, to cover more."""
    draw, (shift, half) = random.Random(zlib.crc32(place.encode())), divmod(seed, 2)
    types, pairs = draw.sample([*FIELD_TYPES], len(FIELD_TYPES)), draw.sample(_PAIRS, len(_PAIRS))
    return [(*pair, types[(at + shift) % len(types)]) for at, pair in enumerate(pairs)][half::2]


def samples(seed: int, place: str) -> list[Sample]:
    """Return the classes of a seed."""
    found = [sample_of(*each) for each in _drawn(seed, place)]
    return [each for each in found if each is not None]


def key_samples(seed: int, place: str) -> list[Sample]:
    """Return the classes of a seed that can be keys: they are frozen and hashable."""
    drawn = _drawn(seed, place)
    found = [sample_of(*each, LIBRARIES[each[0]].frozen) for each in drawn]
    return [each for each in found if each is not None and _is_key(each)]


def _is_key(sample: Sample) -> bool:
    try:
        return len({sample.value(), sample.value()}) == 1 and sample.field_type != "nan"
    except TypeError:
        return False
