# A partial stub (PEP 561) that onceflow installs. With it, type checkers derive the constructor
# of a model from its fields.

from collections.abc import Callable, Mapping
from datetime import datetime
from typing import Any, ClassVar, Self, dataclass_transform

from faust.models.base import Model
from faust.types.codecs import CodecArg
from faust.types.models import CoercionMapping, ModelT

__all__ = ["Record"]

# Without eq_default=False, type checkers would take models for unhashable.
@dataclass_transform(eq_default=False)
class Record(Model, abstract=True):
    _model_init: ClassVar[Callable[..., None]]
    def __init_subclass__(
        cls,
        serializer: str | None = None,
        namespace: str | None = None,
        include_metadata: bool | None = None,
        isodates: bool | None = None,
        abstract: bool = False,
        allow_blessed_key: bool | None = None,
        decimals: bool | None = None,
        coerce: bool | None = None,
        coercions: CoercionMapping | None = None,
        polymorphic_fields: bool | None = None,
        validation: bool | None = None,
        date_parser: Callable[[Any], datetime] | None = None,
        lazy_creation: bool = False,
        **kwargs: Any,
    ) -> None: ...
    def __init__(self, *args: Any, **kwargs: Any) -> None: ...
    @classmethod
    def from_data(
        cls, data: Mapping[str, Any], *, preferred_type: type[ModelT] | None = None
    ) -> Self: ...
    @classmethod
    def loads(
        cls, s: bytes, *, default_serializer: CodecArg = None, serializer: CodecArg = None
    ) -> Self: ...
    def derive(self, *objects: ModelT, **fields: Any) -> Self: ...
    def to_representation(self) -> Mapping[str, Any]: ...
    def asdict(self) -> dict[str, Any]: ...
    def __json__(self) -> Any: ...
    def __lt__(self, other: Record) -> bool: ...
    def __le__(self, other: Record) -> bool: ...
    def __gt__(self, other: Record) -> bool: ...
    def __ge__(self, other: Record) -> bool: ...
    @classmethod
    def _contribute_to_options(cls, options: Any) -> None: ...
    @classmethod
    def _contribute_field_descriptors(
        cls, target: Any, options: Any, parent: Any = None
    ) -> Any: ...
    @classmethod
    def _BUILD_init(cls) -> Callable[[], None]: ...  # noqa: N802
    @classmethod
    def _BUILD_hash(cls) -> Callable[[], None]: ...  # noqa: N802
    @classmethod
    def _BUILD_eq(cls) -> Callable[[], None]: ...  # noqa: N802
    def _derive(self, *objects: ModelT, **fields: Any) -> Self: ...
    def _humanize(self) -> str: ...
