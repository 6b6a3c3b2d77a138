"""Defines `ModelAdapter`: everything that onceflow needs to know about a user's class.

An object is written in up to four forms, because their readers have different needs:

- The *external form* goes to topics. It follows the rules of the class's library.
- The *columns* go to the row of a sink. They keep Python values, such as ``Decimal``.
- The *stored JSON* is that of table keys and entries. It never changes, because keys are found by
  their bytes.
- The *state* is all attributes, from which a table restores the object. See `instance_state`.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from functools import cached_property
from typing import Any, NamedTuple, get_type_hints

import msgspec

from onceflow.serialization.libraries.external_form import ExternalFormConverter, SerializedFieldSet
from onceflow.serialization.libraries.instance_state import InstanceStateAccessor


class FieldSpec(NamedTuple):
    """Describes one field of a dataclass, attrs class, struct, named tuple or TypedDict.

    Fields:
        attribute: the field's attribute name on Python objects.
        name: the field's name in serialized data.
        argument: the name of the constructor argument; None if the constructor does not take the
            field.
        annotation: the field's type. Type variables of a generic class are replaced by their actual
            types.
        is_required: whether serialized data must contain the field.
        has_converter: whether the field has an attrs converter function.
    """

    attribute: str
    name: str
    argument: str | None
    annotation: Any
    is_required: bool
    has_converter: bool = False


class JsonShape(NamedTuple):
    """Describes how the fields of a class are arranged in JSON.

    Fields:
        is_array: whether the fields are identified by position instead of by name.
        is_closed: whether a member that is not a field is an error.
        tag_field: the member that tells the class apart from others in a union, if any.
        tag: the value of that member.
    """

    is_array: bool = False
    is_closed: bool = False
    tag_field: str | None = None
    tag: Any = None


class ModelAdapter:
    """Describes one class. Each model library has a subclass; `registry` chooses among them.

    This base class describes a class without fields, so callers need no special case for those.
    Adapters look at their class on demand: its annotations may name classes that do not exist yet.
    """

    has_fields = False
    """Whether the class has instances with named fields. A TypedDict has no instances."""
    has_own_serializer = False
    """Whether only the class's library can write the external form correctly."""
    validates_fields = False
    """Whether a field's value is known to have the annotated type."""
    is_built_from_fields = False
    """Whether an object can be built by passing `get_fields` to the constructor."""
    accepts_argument_names = False
    """Whether JSON may name a field by its constructor argument."""
    is_restored_from_array = False
    """Whether a table may hold an object as the array of its field values."""
    is_restored_as_dict_by_faust = False
    """Whether Faust programs expect dicts from a table of this class; see `dict_style_access`."""
    is_mistaken_for_plain_dataclass = False
    """Whether orjson and msgspec would write the fields and bypass the class's own serializer."""
    keeps_dict_with_unknown_keys = False
    """Whether a dict that is assigned to a table stays a dict if it has undeclared keys."""
    ignores_json_method = False
    """Whether Faust writes the fields even if the class has a ``__json__`` method."""
    writes_subclass_as_declared = False
    """Whether an object in a field loses the fields that the field's declared class lacks."""
    writes_stored_json = False
    """Whether `to_stored_json` writes the stored JSON. Otherwise msgspec does."""

    def __init__(self, cls: Any) -> None:
        self.cls = cls

    @staticmethod
    def is_adapter_for(kind: Any) -> bool:
        """Return whether a class belongs to this library, without importing the library."""
        del kind
        return True

    @cached_property
    def field_names(self) -> tuple[str, ...]:
        """The attribute names of the declared fields, without extra and computed fields."""
        return ()

    @cached_property
    def private_fields(self) -> frozenset[str]:
        return frozenset(name for name in self.field_names if name.startswith("_"))

    @cached_property
    def computed_field_names(self) -> frozenset[str]:
        """The names and aliases of the members that the class computes when it is written."""
        return frozenset()

    @property
    def is_root_model(self) -> bool:
        """Whether the JSON of an object is that of its only field, ``root``."""
        return False

    @property
    def accepts_extra_fields(self) -> bool:
        return False

    def get_fields(self, kind: Any) -> list[FieldSpec]:
        """Describe the fields of a class that `is_built_from_fields`.

        ``kind`` is the class with its type arguments, if it has any, such as ``Box[int]``.

        Raises:
            NameError: an annotation refers to an undefined name.
        """
        del kind
        return []

    def get_field_types(self, kind: Any) -> list[Any]:
        return [field.annotation for field in self.get_fields(kind)]

    def get_field_values(self, value: Any) -> dict[str, Any] | None:
        """Return an object's fields by attribute name, or None if it is not written by name."""
        if not self.has_fields:
            return None
        return {name: getattr(value, name) for name in self.field_names if hasattr(value, name)}

    def get_extra_fields(self, value: Any) -> Mapping[str, Any]:
        """Return the fields of an object that its class accepts without declaring them."""
        del value
        return {}

    @property
    def json_shape(self) -> JsonShape:
        return JsonShape()

    def get_input_names(self, kind: Any) -> frozenset[str]:
        """Return the names under which the class expects its fields in JSON."""
        return frozenset(field.name for field in self.get_fields(kind))

    def needs_constructor_call(self, kind: Any) -> bool:
        """Return whether the constructor does work that msgspec's decoder would skip."""
        del kind
        return False

    def get_own_builder(self) -> Callable[[Any], Any] | None:
        """Return the library's function that builds an object from parsed JSON, if it has one."""
        return None

    def create_state_accessor(self) -> InstanceStateAccessor:
        """Return an object that reads and restores instances without running the class's code."""
        return InstanceStateAccessor(self.cls, {})

    def to_external(self, form: ExternalFormConverter, value: Any) -> Any:
        """Return an object's external form, or the object itself if it has none."""
        members = self.get_field_values(value)
        return (
            value if members is None else form.convert_mapping(self._select_fields(form, members))
        )

    def _select_fields(
        self, form: ExternalFormConverter, members: dict[str, Any]
    ) -> dict[str, Any]:
        private = self.private_fields
        if not private or form.fields is SerializedFieldSet.ALL:
            return members
        form.report_omitted(self.cls, private & members.keys())
        return {name: each for name, each in members.items() if name not in private}

    def to_columns(self, value: Any) -> Any:
        """Return an object's values by field name. Only for a class that `has_own_serializer`."""
        raise NotImplementedError

    def to_stored_json(self, value: Any) -> Any:
        """Return an object's stored JSON. Only for a class that `writes_stored_json`."""
        raise NotImplementedError

    def can_store_unchanged(self, classes: Mapping[str, type[Any]]) -> bool:
        """Return whether fields with scalars of these ``classes`` are stored as they are.

        The result is False if code of the class, or a field's value, may affect the stored JSON.
        """
        del classes
        return False

    def get_output_aliases(self) -> dict[str, str]:
        """Map the names in `to_columns` to those in the external form."""
        return {}

    def describe_output(self, required: object) -> dict[str, tuple[Any, Any]]:
        """Return the members of the external form, as ``{name: (annotation, default)}``.

        If a member has no default, the sentinel ``required`` takes the default's place.
        """
        hints = get_type_hints(self.cls)
        described: Any = msgspec.inspect.type_info(self.cls)
        return {
            field.encode_name: (hints[field.name], required if field.required else field.default)
            for field in described.fields
        }

    @property
    def is_compared_by_fields(self) -> bool:
        return self.has_fields and self.cls.__eq__ is not object.__eq__

    @cached_property
    def fields_ignored_by_eq(self) -> frozenset[str]:
        return frozenset()

    @property
    def has_custom_serializers(self) -> bool:
        """Whether user code writes the stored JSON, so that unequal objects may look alike."""
        return False

    @property
    def private_key_fields(self) -> tuple[str, ...]:
        """The fields that ``==`` compares, and that must be added to the stored JSON of a key."""
        return ()

    def get_unstored_fields(self) -> dict[str, Any]:
        """Return the defaults of the fields that ``==`` compares but the stored JSON omits."""
        return {}

    def get_unstored_aliases(self) -> dict[str, set[str]]:
        """Return the aliases that the stored JSON ignores, by field name."""
        return {}

    @property
    def rejected_output_names(self) -> frozenset[str]:
        """The members that the class writes to JSON, but rejects when it reads that JSON."""
        return frozenset()

    @cached_property
    def fields_not_read_back(self) -> frozenset[str]:
        """The fields that the external form omits, or writes under a name that is not read."""
        return frozenset()

    def find_lost_attribute(self, sent: Any, received: Any) -> str | None:
        """Return an attribute, other than a field, that a decoded copy lacks; or None."""
        del sent, received
