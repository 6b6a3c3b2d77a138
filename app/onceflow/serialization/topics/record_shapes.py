"""Generates the JSON codec of one class, without a loop over its fields.

The generated code reads and writes through a *shape*: a `msgspec.Struct` with the JSON members of
the class. It affects only the speed, for these reasons:

- It reports no errors. Whatever it does not expect is left to the general codec.
- A shape converts nothing and rejects undeclared members, so it holds what the same parser would
  put into a dict. Of duplicate members, both keep the last.
- Values are checked by their exact class, so ``True`` or an enum member never passes as an `int`.
- It runs no code of the application. `flat_records` and `flat_structs` exclude the classes for
  which the general codec would.
- Variables and the fields of shapes are numbered, so that no field name can collide with them.

Every read creates a new object. Nothing parsed is kept, since the memory budget would not count it.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from keyword import iskeyword
from typing import Any, Final
from unicodedata import is_normalized

import msgspec
import orjson

from onceflow.serialization.json_parsing import copy_bytes_to_free_spare_buffer, encode_simple_json

type Decoder = Callable[[Any], Any]

SCALAR_CLASSES: Final[frozenset[type[Any]]] = frozenset({str, int, float, bool, type(None)})

_MISS_PENALTY: Final = 8
"""A value that does not fit a shape is parsed twice, which undoes the gain of several that fit."""

_PENALTY_MAX: Final = 64
"""Above this penalty, a decoder does not try its shape. Each value lowers the penalty by one."""

_BACKOFF_VALUES: Final = 1_000
"""The number of values after which such a decoder tries again, as the producer may have changed."""

_ENCODER: Final = """
def generated(value):
    try:
        {read}
        if {is_simple}:
            return {simple}
        if {is_flat}:
            return {flat}
    except (AttributeError, KeyError, TypeError, ValueError):
        pass  # A field is missing, or holds a lone surrogate or a huge integer.
    return None
"""

_DECODER: Final = """
def generated(general):
    penalty = 0

    def decode(raw):
        nonlocal penalty
        if penalty > 0:
            penalty -= 1
            if penalty > PENALTY_MAX:
                return general(raw)
        if not ({is_candidate}):
            return general(raw)
        try:
            shape = parse(raw)
        except (TypeError, ValueError, RecursionError):
            pass
        else:
            if {fits}:
                {create}
        penalty += MISS_PENALTY
        if penalty > PENALTY_MAX:
            penalty += BACKOFF_VALUES
        return general(raw)

    return decode
"""


def are_ordinary_names(names: Iterable[str]) -> bool:
    """Return whether field names mean the same in source code, and are not reserved."""
    return all(
        name.isidentifier()
        and is_normalized("NFKC", name)
        and not (iskeyword(name) or name.startswith("__"))
        for name in names
    )


def compile_function(source: str, purpose: str, scope: Mapping[str, Any]) -> Any:
    """Return the function ``generated`` that ``source`` defines, with the globals ``scope``."""
    names = {**scope, "__name__": __name__}
    exec(compile(source, f"<generated {purpose}>", "exec"), names)  # noqa: S102 - no data gets into it
    return names["generated"]


def is_generated(function: object) -> bool:
    """Return whether a function is a result of `compile_function`, or wraps one."""
    return getattr(function, "__module__", None) == __name__


def define_shape(kinds: Mapping[str, Any], optional: Iterable[str] = ()) -> Any:
    """Return a shape with the fields ``f0``, ``f1``, ... for the JSON members in ``kinds``.

    An ``optional`` member is None if it is missing.
    """
    defaults = dict.fromkeys(optional)
    fields: list[Any] = [
        (f"f{n}", kind, msgspec.field(name=name, default=defaults.get(name, msgspec.NODEFAULT)))
        for n, (name, kind) in enumerate(kinds.items())
    ]
    return msgspec.defstruct(
        "Shape", fields, kw_only=bool(defaults), forbid_unknown_fields=True, gc=False
    )


def generate_encoder(
    classes: Mapping[str, frozenset[type[Any]]],
    getters: Sequence[str],
    metadata: Mapping[str, str] | None = None,
    start: bytes = b"{",
) -> Callable[[Any], bytes | None]:
    """Return a function that encodes an object, or returns None if it needs the general encoder.

    Args:
        classes: the accepted classes of each JSON member. NaN and infinity are never accepted.
        getters: the source code that reads each member from ``value``.
        metadata: the member ``__faust``, if there is one.
        start: the bytes before the first member.
    """
    members = {name: f"v{n}" for n, name in enumerate(classes)}
    members |= {"__faust": "metadata"} if metadata else {}
    scope: dict[str, Any] = {
        "Shape": define_shape(dict.fromkeys(members, Any)),
        "metadata": metadata,
    }
    scope |= {"write": encode_simple_json, "write_like_faust": _write_with_orjson, "start": start}
    is_simple, is_flat = ["True"], ["True"]
    for n, accepted in enumerate(classes.values()):
        scope[f"simple{n}"], scope[f"flat{n}"] = (accepted & SCALAR_CLASSES) - {float}, accepted
        is_simple.append(f"type(v{n}) in simple{n}")
        # The difference is not 0 for NaN and infinity.
        is_flat.append(f"type(v{n}) in flat{n} and (type(v{n}) is not float or v{n} - v{n} == 0.0)")
    result = "{}" if start == b"{" else "start + {}[1:]"
    source = _ENCODER.format(
        read="; ".join(f"v{n} = {getter}" for n, getter in enumerate(getters)),
        is_simple=" and ".join(is_simple),
        simple=result.format(f"write(Shape({', '.join(members.values())}))"),
        is_flat=" and ".join(is_flat),
        flat=result.format(f"write_like_faust({format_dict(members)})"),
    )
    return compile_function(source, "encoder", scope)


def generate_decoder(
    shape: Any, scope: Mapping[str, Any], *, is_candidate: str, fits: str, create: str
) -> Callable[[Decoder], Decoder]:
    """Return a function that takes a general decoder, and returns a faster equivalent.

    Args:
        shape: a result of `define_shape`.
        scope: the globals of the following source code.
        is_candidate: a condition on the bytes ``raw``.
        fits: a condition on the parsed ``shape``.
        create: one line that returns the decoded object.
    """
    own = {
        "parse": msgspec.json.Decoder(shape).decode,
        "MISS_PENALTY": _MISS_PENALTY,
        "PENALTY_MAX": _PENALTY_MAX,
        "BACKOFF_VALUES": _BACKOFF_VALUES,
    }
    source = _DECODER.format(is_candidate=is_candidate, fits=fits, create=create)
    return compile_function(source, "decoder", {**scope, **own})


def format_dict(expressions: Mapping[str, str]) -> str:
    """Return the source code of a dict with the values of ``expressions``."""
    return "{" + ", ".join(f"{name!r}: {each}" for name, each in expressions.items()) + "}"


def _write_with_orjson(members: dict[str, Any]) -> bytes:
    """Encode a dict that contains floats, decimals, times or UUIDs as JSON.

    Faust uses orjson too. Another library might format these values differently.
    """
    return copy_bytes_to_free_spare_buffer(orjson.dumps(members, str, orjson.OPT_UTC_Z))
