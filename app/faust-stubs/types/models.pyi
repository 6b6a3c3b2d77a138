# Faust computes the base class of ModelT at run time. Pyright does not check the constructor of a
# class with an unknown base, so this stub repeats the module with a plain base class.

import builtins
from collections.abc import Callable, Iterable, Mapping, MutableMapping
from datetime import datetime
from typing import Any, ClassVar, Generic, TypeVar

from faust.exceptions import ValidationError
from faust.types.codecs import CodecArg

__all__ = [
    "CoercionHandler",
    "FieldDescriptorT",
    "FieldMap",
    "IsInstanceArgT",
    "ModelArg",
    "ModelOptions",
    "ModelT",
]

T = TypeVar("T", default=Any)  # noqa: PYI001 - Faust imports it

type FieldMap = Mapping[str, FieldDescriptorT]
type ModelArg = type[Any]  # Faust also decodes into types such as int
type IsInstanceArgT = type[Any] | tuple[type[Any], ...]
type CoercionHandler = Callable[[Any], Any]
type CoercionMapping = MutableMapping[IsInstanceArgT, CoercionHandler]

class ModelOptions:
    serializer: CodecArg
    namespace: str
    include_metadata: bool
    polymorphic_fields: bool
    allow_blessed_key: bool
    isodates: bool
    decimals: bool
    validation: bool
    coerce: bool
    coercions: CoercionMapping
    date_parser: Callable[[Any], datetime] | None
    fields: Mapping[str, type[Any]]
    fieldset: frozenset[str]
    descriptors: FieldMap
    fieldpos: Mapping[int, str]
    optionalset: frozenset[str]
    defaults: Mapping[str, Any]
    tagged_fields: frozenset[str]
    personal_fields: frozenset[str]
    sensitive_fields: frozenset[str]
    secret_fields: frozenset[str]
    has_tagged_fields: bool
    has_personal_fields: bool
    has_sensitive_fields: bool
    has_secret_fields: bool
    def clone_defaults(self) -> ModelOptions: ...

class ModelT:
    __is_model__: ClassVar[bool]
    __evaluated_fields__: set[str]
    _options: ClassVar[ModelOptions]
    def __init__(self, *args: Any, **kwargs: Any) -> None: ...
    @classmethod
    def from_data(cls, data: Any, *, preferred_type: type[ModelT] | None = None) -> ModelT: ...
    @classmethod
    def loads(
        cls, s: bytes, *, default_serializer: CodecArg = None, serializer: CodecArg = None
    ) -> ModelT: ...
    def dumps(self, *, serializer: CodecArg = None) -> bytes: ...
    def derive(self, *objects: ModelT, **fields: Any) -> ModelT: ...
    def to_representation(self) -> Any: ...
    def is_valid(self) -> bool: ...
    def validate(self) -> list[ValidationError]: ...
    def validate_or_raise(self) -> None: ...
    @property
    def validation_errors(self) -> list[ValidationError]: ...

class FieldDescriptorT(Generic[T]):
    field: str
    input_name: str
    output_name: str
    type: builtins.type[T]
    model: builtins.type[ModelT]
    required: bool
    default: T | None
    parent: FieldDescriptorT | None
    exclude: bool
    date_parser: Callable[[Any], datetime]
    related_models: set[builtins.type[ModelT]]
    lazy_coercion: bool
    def __init__(self, **kwargs: Any) -> None: ...
    def on_model_attached(self) -> None: ...
    def clone(self, **kwargs: Any) -> FieldDescriptorT: ...
    def as_dict(self) -> Mapping[str, Any]: ...
    def validate_all(self, value: Any) -> Iterable[ValidationError]: ...
    def validate(self, value: T) -> Iterable[ValidationError]: ...
    def to_python(self, value: Any) -> T | None: ...
    def prepare_value(self, value: Any) -> T | None: ...
    def should_coerce(self, value: Any) -> bool: ...
    def getattr(self, obj: ModelT) -> T: ...
    def validation_error(self, reason: str) -> ValidationError: ...
    @property
    def ident(self) -> str: ...
