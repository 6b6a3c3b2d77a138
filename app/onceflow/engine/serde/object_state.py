"""Converts values to their state, and back.

The state of a value consists of the types of JSON. It is independent of how the value's class
presents itself to others, and restoring it runs no validator, converter or ``__post_init__``.

A `Form` stands for a declared type. A value of that type needs no further description, so its class
can be renamed or moved. Every other value is `Tagged` with the name of its class. Such a name is
looked up among the classes that the program has loaded; nothing is imported.

Reading is lenient, because classes change and earlier releases checked nothing: data that does not
fit its form is returned as it is.
"""

from __future__ import annotations

import dataclasses
import enum
import math
import types
import typing
from collections import Counter, OrderedDict, abc, defaultdict, deque
from collections.abc import Callable, Iterable, Iterator
from datetime import date, datetime, time, timedelta
from decimal import Decimal
from functools import cache, cached_property
from itertools import chain, repeat
from typing import Any, Final, cast, get_args, get_origin
from uuid import UUID
from zoneinfo import ZoneInfo

import msgspec
from faust.models import Record

from onceflow.columns.json_parsing import ExactFloat, read_json
from onceflow.columns.scalar_conversion import plain_scalar
from onceflow.columns.type_inspection import is_pydantic_model, is_typed_dict
from onceflow.engine.serde.class_layouts import (
    ATTRIBUTE,
    EXTRA,
    annotations_of,
    declares_fields,
    layout_of,
)
from onceflow.engine.serde.class_names import class_named, name_of_class, subclasses_of
from onceflow.engine.serde.json_codec import json_of, name_of
from onceflow.engine.serde.json_patches import Tagged
from onceflow.engine.serde.scalar_state import LEAVES, is_secret, is_text
from onceflow.engine.serde.subscript_access import Members, allow_subscripts
from onceflow.errors import ConfigError

_NULL: Final[frozenset[Any]] = frozenset({type(None)})
_SCALARS: Final[frozenset[Any]] = _NULL | {str, int, float, bool}
"""The scalars of JSON."""
_MISFITS: Final = (ValueError, TypeError, ArithmeticError, AttributeError, SyntaxError)
"""What a conversion raises for data of another type."""

FACTORIES: Final = {each.__name__: each for each in (int, float, str, bool, list, dict, set, tuple)}
"""The default factories of a `defaultdict` that all releases can name."""
_ALL_FACTORIES: Final = FACTORIES | {"Decimal": Decimal, "Counter": Counter, "deque": deque}


class UnstorableError(TypeError):
    """A part of a value has no state from which it could be restored."""

    def __init__(self, value: Any) -> None:
        super().__init__(f"an object of class {type(value).__qualname__} cannot be restored")


class UnresolvedError(ConfigError):
    """An entry was stored by an annotation that this program cannot evaluate."""


class Form:
    """A declared type. This class itself stands for `Any` and the scalars of JSON.

    Attributes:
        cls: the class whose objects `write` takes.
        keeps: the classes whose objects are their own state.
    """

    keeps: frozenset[Any] = _SCALARS

    def __init__(self, cls: Any = None) -> None:
        self.cls = cls

    def write(self, value: Any) -> Any:
        """Return the state of an object of `cls`."""
        return value

    def read(self, data: Any, detail: Any = None) -> Any:
        """Return the value of a state that has no tag, or whose tag has this detail."""
        del detail
        if data.__class__ is list:
            return [restore(each, ANY) for each in data]
        if data.__class__ is dict:
            return {name: restore(each, ANY) for name, each in data.items()}
        return data

    def option(self, cls: Any) -> Form | None:
        """Return the form of an object of another class; None if it cannot be restored."""
        return _form_of_class(cls) if _is_known(cls) else None

    def parts(self) -> Iterable[Form]:
        """Return the forms inside this one."""
        return ()

    def classes(self) -> list[Any]:
        """Return the classes that the type names for the value itself."""
        return [] if self.cls is None else [self.cls]

    def fit(self, data: Any) -> float:
        """Return how well untagged data fits, to choose among a union; 0 if it does not."""
        return float(data.__class__ is self.cls)


ANY: Final = Form()


class _Unresolved(Form):
    """An annotation that names something undefined. Values are tagged unless JSON is certain."""

    keeps = _NULL | {int, bool}

    def __init__(self, annotation: Any) -> None:
        super().__init__()
        self._annotation = annotation

    def read(self, data: Any, detail: Any = None) -> Any:
        del data, detail
        raise UnresolvedError(
            f"A table entry has a field of type {self._annotation}, which cannot be evaluated at "
            "run time. The entry is unchanged. Import the names in this annotation at the top of "
            "the class's module, outside of 'if TYPE_CHECKING'."
        )


def capture(value: Any, form: Form) -> Any:
    """Return the state of a value.

    Raises:
        UnstorableError: a part of the value cannot be restored.
    """
    cls = value.__class__
    if cls in form.keeps:
        is_finite = cls is not float or math.isfinite(value)
        return value if is_finite else Tagged("float", None, str(value))
    if cls is form.cls:
        state = form.write(value)
        return state if state.__class__ not in form.keeps else Tagged("", None, state)
    if form is ANY and (cls is list or cls is dict):
        state = _form_of_class(cls).write(value)
        return state if state.__class__ is cls else Tagged(cls.__name__, state.detail, state.data)
    return _tagged(value, form)


def _tagged(value: Any, form: Form) -> Any:
    cls = value.__class__
    if cls is Members:
        return capture(dict(value), form)
    if cls is ExactFloat or (cls.__module__ == "numpy" and plain_scalar(value) is not value):
        return capture(plain_scalar(value), form)
    own = form.option(cls)
    if own is None:
        if isinstance(form, Untyped):
            return capture(_as_json(value), form)
        raise UnstorableError(value)
    name = cls.__name__ if _BUILT_IN.get(cls.__name__) is cls else name_of_class(cls)
    if _class_named(name, form) is not cls:
        raise UnstorableError(value)
    state = own.write(value)
    if state.__class__ is Tagged:
        return Tagged(name, state.detail, state.data)
    return Tagged(name, None, state)


def _as_json(value: Any) -> Any:
    """Return what a table without a declared type makes of an object of another class."""
    if isinstance(value, tuple | dict):
        return tuple(value) if isinstance(value, tuple) else dict(value)
    plain = plain_scalar(value)
    return read_json(json_of(value)) if plain is value else plain


def restore(state: Any, form: Form) -> Any:
    """Return the value of a state.

    Raises:
        ConfigError: the state names a class that the program does not have.
    """
    cls = state.__class__
    if cls in form.keeps:
        return state
    if cls is not Tagged:
        return form.read(state)
    if state.name:
        form = _form_named(state, form)
    return form.read(state.data, state.detail)


def _form_named(state: Tagged, form: Form) -> Form:
    cls = _class_named(state.name, form) or _renamed(state.data, form)
    found = None if cls is None else form if cls is form.cls else form.option(cls)
    if found is None:
        raise ConfigError(
            f"A table entry contains an object of class {state.name.replace(':', '.')}, which this "
            "application does not define: the class was renamed or removed, or is not imported. "
            "The entry is unchanged. Import the class, or keep its old name as an alias of the new "
            "class (Old = New). See app/docs/table-values.md."
        )
    return found


def _own(state: Any) -> Any:
    """Return the state of an object that consists of one other value."""
    return Tagged("", None, state) if state.__class__ is Tagged else state


# -- scalars --


class _Float(Form):
    def write(self, value: Any) -> Any:
        return value if math.isfinite(value) else str(value)

    def read(self, data: Any, detail: Any = None) -> Any:
        return float(data) if data.__class__ is str else super().read(data, detail)


class _Leaf(Form):
    """A class whose objects are converted to one scalar."""

    keeps = _NULL

    def __init__(self, cls: Any, write: Callable[[Any], Any], read: Callable[[Any], Any]) -> None:
        super().__init__(cls)
        self._write, self._read = write, read

    def write(self, value: Any) -> Any:
        return self._write(value)

    def read(self, data: Any, detail: Any = None) -> Any:
        try:
            value = data if data.__class__ is self.cls else self._read(data)
        except _MISFITS:
            return super().read(data)
        if detail is not None and isinstance(value, datetime | time):
            zone, fold = detail
            return value.replace(tzinfo=ZoneInfo(zone) if zone else value.tzinfo, fold=fold)
        return value

    def fit(self, data: Any) -> float:
        return float(self.read(data).__class__ is self.cls)


class _Wrapper(Form):
    """A class whose objects consist of one other value, such as an enum."""

    keeps = _NULL

    def __init__(self, cls: Any, unwrap: Callable[[Any], Any], wrap: Callable[[Any], Any]) -> None:
        super().__init__(cls)
        self._unwrap, self._wrap = unwrap, wrap

    def write(self, value: Any) -> Any:
        return _own(capture(self._unwrap(value), ANY))

    def read(self, data: Any, detail: Any = None) -> Any:
        del detail
        inner = restore(data, ANY)
        try:
            return self._wrap(inner)
        except _MISFITS:
            return inner

    def fit(self, data: Any) -> float:
        return float(self.read(data).__class__ is self.cls)


def _scalar_subclass(cls: Any, base: Any) -> Form:
    def unwrap(value: Any) -> Any:
        if hasattr(value, "__dict__") and value.__dict__:
            raise UnstorableError(value)
        return Decimal(value) if base is Decimal else plain_scalar(value)

    return _Wrapper(cls, unwrap, lambda inner: base.__new__(cls, inner))


# -- containers --

_SEQUENCES: Final = (list, tuple, set, frozenset, deque)
_MAPPINGS: Final = (dict, OrderedDict, Counter, defaultdict)


def _are_own_state(values: Iterable[Any], form: Form) -> bool:
    """Return whether values need no conversion, which is much quicker than converting them."""
    classes = {*map(type, values)}
    if float in classes:
        return len(classes) == 1 and float in form.keeps and math.isfinite(sum(values))
    return classes <= form.keeps


class Items(Form):
    """A list, tuple, set or deque: first the items with forms of their own, then the rest."""

    def __init__(self, cls: Any, rest: Form, first: tuple[Form, ...] = ()) -> None:
        super().__init__(cls)
        self._first, self._rest = first, rest

    def _converted(self, convert: Callable[[Any, Form], Any], items: Any) -> list[Any]:
        if not self._first and _are_own_state(items, self._rest):
            return [*items]
        return [*map(convert, items, chain(self._first, repeat(self._rest)))]

    def write(self, value: Any) -> Any:
        state = self._converted(capture, value)
        is_bounded = self.cls is deque and value.maxlen is not None
        return Tagged("", value.maxlen, state) if is_bounded else state

    def read(self, data: Any, detail: Any = None) -> Any:
        if data.__class__ not in _SEQUENCES:
            return super().read(data)
        items = self._converted(restore, data)
        # The note of an earlier release may have restored the container already.
        cls = self.cls if data.__class__ is list else data.__class__
        if cls is deque:
            return deque(items, data.maxlen if data.__class__ is deque else detail)
        try:
            return items if cls is list else cls(items)
        except TypeError:
            return items  # They are not hashable.

    def option(self, cls: Any) -> Form | None:
        return Items(cls, self._rest, self._first) if cls in _SEQUENCES else super().option(cls)

    def parts(self) -> Iterable[Form]:
        return (*self._first, self._rest)

    def fit(self, data: Any) -> float:
        return float(data.__class__ in _SEQUENCES)


class _Entries(Form):
    """A dict or a `TypedDict`.

    Its detail says how keys are written if the declared type does not restore them from their text
    (as ``int``, or as ``pairs`` with their values), and names the factory of a `defaultdict`.
    """

    def __init__(self, cls: Any, key: Form, value: Form, named: dict[str, Form]) -> None:
        super().__init__(cls)
        self._key, self._value, self.named = key, value, named
        self._has_text_keys = key.cls in (None, str) and not isinstance(key, _Union)

    def write(self, value: Any) -> Any:
        if self._is_own_state(value):
            return value
        members = [capture(each, self.named.get(key, self._value)) for key, each in value.items()]
        keys, names = self._names(value)
        if names is None:
            pairs = zip(value, members, strict=True)
            state: Any = [[capture(key, self._key), member] for key, member in pairs]
        else:
            state = dict(zip(names, members, strict=True))
        factory = value.default_factory if self.cls is defaultdict else None
        if factory is not None and factory not in _ALL_FACTORIES.values():
            raise UnstorableError(factory)
        return Tagged("", [keys, factory and factory.__name__], state) if keys or factory else state

    def _is_own_state(self, value: Any) -> bool:
        return (
            value.__class__ is self.cls is dict
            and self._has_text_keys
            and not self.named
            and {*map(type, value)} <= {str}
            and _are_own_state(value.values(), self._value)
        )

    def _names(self, value: Any) -> tuple[str | None, Iterable[str] | None]:
        """Return how the keys are written, and their texts unless they are written as pairs."""
        classes = {*map(type, value)}
        if not classes or (self._has_text_keys and classes == {str}):
            return None, value
        if classes == {int} and self._key.cls is not int:
            return "int", map(str, value)
        states = [capture(key, self._key) for key in value]
        if classes == {self._key.cls} and {*map(type, states)} in ({str}, {int}):
            names = [*map(name_of, states)]
            if [*map(self._key_of, names)] == [*value]:
                return None, names
        return "pairs", None

    def _key_of(self, name: Any) -> Any:
        if self._has_text_keys or name.__class__ is not str:
            return name
        key = restore(name, self._key)
        try:
            return restore(read_json(name), self._key) if key.__class__ is str else key
        except ValueError:
            return key

    def read(self, data: Any, detail: Any = None) -> Any:
        if detail is None and self._is_own_state(data):
            return data
        keys, factory = detail or (None, None)
        if keys == "pairs":
            pairs = [(restore(key, self._key), member) for key, member in data]
        elif isinstance(data, dict):
            members = cast("dict[Any, Any]", data)
            pairs = zip(map(int if keys else self._key_of, members), members.values(), strict=True)
        else:
            return super().read(data)
        found = {key: restore(each, self.named.get(key, self._value)) for key, each in pairs}
        given: Any = data
        cls = given.__class__ if given.__class__ in _MAPPINGS[1:] else self.cls
        if cls is defaultdict:
            named = _ALL_FACTORIES.get(factory or "")
            return defaultdict(given.default_factory if given.__class__ is cls else named, found)
        return found if cls is dict else cast("Callable[[dict[Any, Any]], object]", cls)(found)

    def option(self, cls: Any) -> Form | None:
        if cls in _MAPPINGS:
            return _Entries(cls, self._key, self._value, self.named)
        return super().option(cls)

    def parts(self) -> Iterable[Form]:
        return (self._key, self._value, *self.named.values())

    def fit(self, data: Any) -> float:
        return 0.5 if data.__class__ in _MAPPINGS else 0.0


class _Union(Form):
    def __init__(self, options: list[Form]) -> None:
        super().__init__()
        self._options = options
        self.keeps = _NULL | (_SCALARS & {*self.classes()})

    def read(self, data: Any, detail: Any = None) -> Any:
        best = max(self._options, key=lambda option: option.fit(data))
        return best.read(data, detail) if best.fit(data) else super().read(data)

    def option(self, cls: Any) -> Form | None:
        exact = (each for each in self._options if each.cls is cls)
        bases = (each for each in self._options if each.cls in cls.__mro__)
        return next(exact, None) or next(bases, ANY).option(cls)

    def parts(self) -> Iterable[Form]:
        return self._options

    def classes(self) -> list[Any]:
        return [cls for option in self._options for cls in option.classes()]


class Untyped(Form):
    """The values of a table without a declared type.

    Only Faust's models and the classes that `json_notes` lists keep their class. Other objects
    become what their JSON says.
    """

    def option(self, cls: Any) -> Form | None:
        if cls in _SEQUENCES:
            return Items(cls, self)
        if cls in _MAPPINGS:
            return _Entries(cls, self, self, {})
        is_kept = cls in (float, datetime, date, time, timedelta, Decimal, UUID, bytes)
        return _form_of_class(cls) if is_kept or issubclass(cls, Record) else None


UNTYPED: Final = Untyped()


# -- classes with fields --


class _InPlaceOfClass(_Entries):
    """A dict that was assigned where a class is declared."""

    def read(self, data: Any, detail: Any = None) -> Any:
        return Members(super().read(data, detail))


class Fields(Form):
    """A class with fields or other attributes."""

    def __init__(self, cls: Any, arguments: tuple[Any, ...] = ()) -> None:
        super().__init__(cls)
        self.layout = layout_of(cls)
        self._variables = _variables_of(cls, arguments)
        self._names = self.layout.fields.keys()
        self._is_root = is_pydantic_model(cls) and cls.__pydantic_root_model__
        if self._is_root:
            self.keeps = _NULL
        elif is_pydantic_model(cls) or dataclasses.is_dataclass(cls):
            allow_subscripts(cls)

    @cached_property
    def _forms(self) -> dict[str, Form]:
        fields = self.layout.fields.items()
        return {name: _form(each.annotation, self._variables, ANY) for name, each in fields}

    @cached_property
    def _keeps(self) -> frozenset[Any]:
        """The classes whose objects are their own state in every field."""
        return _SCALARS.intersection(*(form.keeps for form in self._forms.values()))

    def write(self, value: Any) -> Any:
        layout, forms = self.layout, self._forms
        if not layout.is_restorable:
            raise UnstorableError(value)
        members = layout.state_of(value)
        state = members.copy()
        for name, member in members.items():
            form, cls = forms.get(name, ANY), member.__class__
            if cls not in form.keeps or cls is float:
                state[name] = capture(member, form)
        detail = layout.detail_of(value, state)
        if self._is_root:
            is_bare = detail is None and len(state) == 1
            return _own(state["root"]) if is_bare else Tagged("", detail or 0, state)
        return state if detail is None else Tagged("", detail, state)

    def read(self, data: Any, detail: Any = None) -> Any:
        if self._is_root and detail is None:
            data = {"root": data}
        elif data.__class__ in (list, tuple) and issubclass(self.cls, tuple | msgspec.Struct):
            data = dict(zip(self._names, data, strict=False))
        if data.__class__ is not dict or not self.layout.is_restorable:
            return super().read(data)
        state = data.copy()
        if not self._keeps.issuperset(map(type, data.values())):
            forms = self._forms
            for name, member in data.items():
                form = forms.get(name, ANY)
                if member.__class__ not in form.keeps:
                    state[name] = restore(member, form)
        if state.keys() == self._names:
            return self.layout.make(state, detail)
        return self._adapted(state, detail)

    def _adapted(self, stored: dict[str, Any], detail: Any) -> Any:
        """Make an object from the state of another version of its class."""
        unset = {name for at, name in enumerate(stored) if (detail or 0) >> at & 1}
        state: dict[str, Any] = {}
        for name, field in self.layout.fields.items():
            aliases = (each for each in field.aliases if each not in self._names)
            names = (name, ATTRIBUTE + name, EXTRA + name, *aliases)
            found = next((each for each in names if each in stored), None)
            if found is not None:
                member = stored[found]
                state[name] = member if found == name else restore(member, self._forms[name])
            elif field.default is not None:
                state[name] = field.default(state)
                unset.add(name)
            elif field.is_required:
                return Members(stored)
        state |= self._others(stored)
        if stored and not state:
            return Members(stored)
        detail = sum(1 << at for at, name in enumerate(state) if name in unset)
        return self.layout.make(state, detail)

    def _others(self, stored: dict[str, Any]) -> Iterator[tuple[str, Any]]:
        """Yield the attributes and extra fields; a field that was removed is dropped."""
        for name, member in stored.items():
            if name.startswith((ATTRIBUTE, EXTRA)):
                if name[1:] not in self._names:
                    yield name, member
            elif self.layout.has_extras and name not in self.known and not name.startswith("_"):
                yield EXTRA + name, member

    def unknown(self, members: dict[Any, Any]) -> list[Any]:
        """Return the keys of a dict that are no names or aliases of fields."""
        if self._is_root or self.layout.has_extras:
            return []
        return [name for name in members if name not in self.known]

    @cached_property
    def known(self) -> set[str]:
        """The names that the JSON of the class can have, apart from extra fields."""
        aliases = (alias for field in self.layout.fields.values() for alias in field.aliases)
        tag = self.cls.__struct_config__.tag_field if issubclass(self.cls, msgspec.Struct) else ""
        return {*self._names, *aliases, *self.layout.derived, tag or ""}

    def option(self, cls: Any) -> Form | None:
        if cls is dict:
            return _InPlaceOfClass(dict, ANY, ANY, {})
        return _form_of_class(cls) if self.cls in cls.__mro__ else super().option(cls)

    def parts(self) -> Iterable[Form]:
        return self._forms.values()

    def fit(self, data: Any) -> float:
        if self._is_root:
            return self._forms["root"].fit(data)
        if data.__class__ is not dict or self.read(data).__class__ is not self.cls:
            return 0.0
        fields = self.layout.fields
        for name in self._names & data.keys():
            annotation = fields[name].annotation
            if get_origin(annotation) is typing.Literal and data[name] not in get_args(annotation):
                return 0.0
        unknown = len(self.unknown(data))
        return 1 / (1 + 2 * unknown + abs(len(fields) - len(data)) / (1 + len(fields)))


# -- the forms of annotations --

_ABSTRACT: Final[dict[Any, Any]] = {
    **dict.fromkeys((abc.Sequence, abc.MutableSequence, abc.Collection, abc.Iterable), list),
    **dict.fromkeys((abc.Set, abc.MutableSet), set),
    **dict.fromkeys((abc.Mapping, abc.MutableMapping), dict),
}
_QUALIFIERS: Final = (typing.Annotated, typing.Final, typing.Required, typing.NotRequired)


def form_of(annotation: Any) -> Form:
    """Return the form of a table's `value_type`."""
    return _form(annotation, {}, UNTYPED)


def _form(annotation: Any, variables: dict[Any, Any], other: Form) -> Form:
    """Return the form of an annotation.

    Args:
        annotation: a type.
        variables: the values of type variables, and the forms of the types that are being resolved.
        other: the form of the parts about which the annotation says nothing.
    """
    origin, arguments = get_origin(annotation) or annotation, get_args(annotation)
    if isinstance(annotation, typing.TypeVar):
        return _form(variables.get(annotation, Any), {}, other)
    if origin in _QUALIFIERS or isinstance(annotation, typing.NewType):
        inside = annotation.__supertype__ if isinstance(annotation, typing.NewType) else Any
        return _form(arguments[0] if arguments else inside, variables, other)
    if type(origin).__name__ == "TypeAliasType":
        inner = variables | dict(zip(origin.__type_params__, arguments, strict=False))
        return other if origin in variables else _form(origin.__value__, inner | {origin: 0}, other)
    if origin in (typing.Union, types.UnionType, typing.Literal):
        kinds = dict.fromkeys(map(type, arguments)) if origin is typing.Literal else arguments
        options = [_form(each, variables, other) for each in kinds if each is not type(None)]
        return options[0] if len(options) == 1 else _Union(options) if options else other
    if not isinstance(origin, type) or origin in (Any, object):
        is_unresolved = other is ANY and isinstance(annotation, str | typing.ForwardRef)
        return _Unresolved(annotation) if is_unresolved else other
    return _form_of_generic(_ABSTRACT.get(origin, origin), arguments, variables, other)


def _form_of_generic(
    cls: Any, arguments: tuple[Any, ...], variables: dict[Any, Any], other: Form
) -> Form:
    if cls in _SEQUENCES or cls in _MAPPINGS:
        return _container(
            cls, [_form(each, variables, other) for each in arguments], arguments, other
        )
    given = tuple(
        variables.get(each, Any) if isinstance(each, typing.TypeVar) else each for each in arguments
    )
    if is_typed_dict(cls):
        return variables.get(cls) or _typed_dict(cls, variables | _variables_of(cls, given), other)
    if other is UNTYPED and not _is_known(cls):
        return other
    return Fields(cls, given) if given and declares_fields(cls) else _form_of_class(cls)


def _variables_of(cls: Any, arguments: tuple[Any, ...]) -> dict[Any, Any]:
    return dict(zip(vars(cls).get("__parameters__", ()), arguments, strict=False))


def _container(cls: Any, forms: list[Form], arguments: tuple[Any, ...], other: Form) -> Form:
    first, second, *_ = *forms, other, other
    if cls in _MAPPINGS:
        return _Entries(cls, first, second, {})
    is_positional = cls is tuple and ... not in arguments
    return Items(cls, other, tuple(forms)) if is_positional else Items(cls, first)


def _typed_dict(cls: Any, variables: dict[Any, Any], other: Form) -> Form:
    made = _Entries(dict, other, other, {})
    inner = variables | {cls: made}
    made.named |= {name: _form(each, inner, other) for name, each in annotations_of(cls).items()}
    return made


_BASES: Final = (str, int, float, bytes, Decimal)
_BUILT_IN: Final[dict[str, Any]] = {
    cls.__name__: cls for cls in (*_SCALARS, *_SEQUENCES, *_MAPPINGS, *LEAVES)
}


@cache
def _is_known(cls: Any) -> bool:
    """Return whether a class may be restored where it is not declared."""
    return (
        cls in _BUILT_IN.values()
        or issubclass(cls, (enum.Enum, *_BASES))
        or is_text(cls)
        or is_secret(cls)
        or declares_fields(cls)
    )


@cache
def _form_of_class(cls: Any) -> Form:
    if cls in _SCALARS:
        return _Float(cls) if cls is float else Form(cls)
    if cls in _SEQUENCES or cls in _MAPPINGS:
        return _form_of_generic(cls, (), {}, ANY)
    if cls in LEAVES:
        return _Leaf(cls, *LEAVES[cls])
    if is_text(cls):
        # `Path` makes objects of the platform's subclass.
        made = type(cls()) if cls.__name__ in ("Path", "PurePath") else cls
        return _Leaf(made, str, made)
    return _wrapper_of(cls) or Fields(cls)


def _wrapper_of(cls: Any) -> Form | None:
    if issubclass(cls, enum.Enum):
        return _Wrapper(cls, lambda member: member.value, cls)
    if is_secret(cls):
        return _Wrapper(cls, cls.get_secret_value, cls)
    base = next((each for each in _BASES if issubclass(cls, each)), None)
    return None if base is None else _scalar_subclass(cls, base)


def forms_in(form: Form) -> Iterator[Form]:
    """Yield a form and all forms inside it; a recursive class appears once."""
    left, seen = [form], set[Any]()
    while left:
        each = left.pop()
        identity = each.cls if isinstance(each, Fields) else id(each)
        if identity not in seen:
            seen.add(identity)
            yield each
            left += each.parts()


def is_json_type(form: Form) -> bool:
    """Return whether a type names nothing but the types of JSON."""
    return all(each.cls in (None, list, dict, *_SCALARS) for each in forms_in(form))


def _class_named(name: str, form: Form) -> Any:
    return _BUILT_IN.get(name) or class_named(name, form.classes())


def _renamed(data: Any, form: Form) -> Any:
    """Return the only declared class or subclass that has exactly the stored fields."""
    if data.__class__ is not dict:
        fitting = [cls for cls in form.classes() if (form.option(cls) or ANY).fit(data)]
    else:
        names = {name for name in data if not name.startswith((ATTRIBUTE, EXTRA))}
        candidates = subclasses_of([cls for cls in form.classes() if declares_fields(cls)])
        fitting = [cls for cls in candidates if layout_of(cls).fields.keys() == names]
        # The prototype of a struct has a class of its own.
        fitting = [cls for cls in fitting if cls.__module__ != layout_of.__module__]
    return fitting[0] if len(fitting) == 1 else None
