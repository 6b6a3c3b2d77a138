"""The schemas that this process knows, and the functions that read and write values with them.

A schema never changes, so it is requested only once. `Schemas.learn` and `Schemas.writer` ask the
registry and block, so the event loop calls them in a thread. The functions that they return need no
registry.
"""

from __future__ import annotations

import struct
import threading
from collections.abc import Callable, Iterable
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from onceflow.columns.json_parsing import read_json
from onceflow.errors import ConfigError, OnceflowError
from onceflow.schemas import schema_generation
from onceflow.schemas.registered_schema import (
    AVRO,
    JSON,
    PROTOBUF,
    Form,
    Registered,
    SchemaText,
    Use,
    of_number,
    prefix_of,
    prefixes,
    rule_in_the_way,
)
from onceflow.schemas.schema_generation import Describe, Model, has_bytes, json_form

if TYPE_CHECKING:
    from onceflow.schemas.protobuf import ProtobufSchema
    from onceflow.schemas.registry import Registry

UNREADABLE: Final = (
    ValueError,
    TypeError,
    AttributeError,
    LookupError,
    ArithmeticError,
    RecursionError,
    SyntaxError,
    struct.error,
)
"""Errors that reading raises for schemas and data that do not fit."""

_UNUSABLE_MAX: Final = 1_000
"""Most prefixes without a schema that are remembered: garbage may have any number of them."""

_WHY_CHARS_MAX: Final = 500
"""Length of the reason why a schema cannot be read. fastavro's errors contain the whole schema."""


class Wish(NamedTuple):
    """The keys or values of a topic, as they are to be written."""

    topic: str
    part: str
    kind: str
    model: Model | None
    message: Any
    describe: Describe
    write_json: Callable[[Any], bytes]
    plain: Callable[[Any, Form], Any] = lambda value, _: value

    def text(self, latest: SchemaText | None) -> str | None:
        """Return the schema of the class; None if there is no class to make it from.

        Args:
            latest: the registry's latest schema of the subject; the form of a JSON Schema depends
                on it.
        """
        if self.message is not None:
            return [*self._files().values()][-1]
        if self.model is None or self.kind == PROTOBUF:
            return None
        if self.kind == AVRO:
            return schema_generation.avro_text(self.model, self.describe)
        text = schema_generation.json_text(self.model, self.describe)
        if latest is None or latest.kind != JSON:
            return text
        return schema_generation.fitting_json(text, latest.text)

    def imports(self) -> dict[str, str]:
        """Return the imports of the class's schema: texts by the names of their files."""
        return dict([*self._files().items()][:-1])

    def _files(self) -> dict[str, str]:
        if self.message is None:
            return {}
        from onceflow.schemas.protobuf import files_of  # noqa: PLC0415

        return files_of(self.message)

    def subject(self, strategy: str) -> str:
        """Return the subject of the schema, by the setting ``schema_subjects``."""
        if strategy == "topic":
            return f"{self.topic}-{self.part}"
        if self.message is not None:
            name = self.message.DESCRIPTOR.full_name
        elif self.model is not None:
            name = self.model.name
        else:
            raise ConfigError(
                f"schema_subjects={strategy!r} derives subject names from classes, but no class "
                f"is declared for the {self.part}s of {self.topic}. Nothing was written. Set "
                f"{self.part}_type= on the topic."
            )
        return name if strategy == "record" else f"{self.topic}-{name}"


class Schemas:
    """The schemas of one process.

    Args:
        connect: makes the client of the registry when it is first needed.
        subjects, registration: the settings ``schema_subjects`` and ``schema_registration``.

    Fields:
        readers: by prefix the function that reads a whole value into plain Python values.
        protobufs: by prefix the schemas of Protobuf, to read messages by a class.
        with_bytes: the prefixes of JSON Schemas that have bytes, to read values by a class.
    """

    def __init__(
        self, connect: Callable[[], Registry], subjects: str = "topic", registration: str = "refuse"
    ) -> None:
        self.readers: dict[bytes, Callable[[bytes], Any]] = {}
        self.protobufs: dict[bytes, ProtobufSchema] = {}
        self.with_bytes: set[bytes] = set()
        self.subjects = subjects
        self._connect = connect
        self._connecting = threading.Lock()
        self._registry: Registry | None = None
        self.registration = registration
        self._unusable: dict[bytes, str] = {}

    @property
    def registry(self) -> Registry:
        """The client of the registry; raises ConfigError if there is none."""
        with self._connecting:
            if self._registry is None:
                self._registry = self._connect()
            return self._registry

    def close(self) -> None:
        """Close the client; the next request makes another one."""
        if self._registry is not None:
            self._registry.close()
            self._registry = None

    def lacking(self, values: Iterable[bytes | None]) -> set[bytes]:
        """Return the prefixes of values for which no schema is known.

        These include prefixes that the registry did not know: it may know them by now.
        """
        return prefixes(values) - self.readers.keys()

    def learn(self, prefix: bytes) -> None:
        """Request a schema. Blocks.

        Prefixes without a usable schema are remembered, with the reason.
        """
        self._unusable.pop(prefix, None)
        try:
            found = self.registry.named(prefix)
            if found is not None:
                self._keep(prefix, found)
                return
            why = "the registry has no schema with that id"
        except OnceflowError:
            raise
        except Exception as error:  # noqa: BLE001 - libraries raise what they like at a foreign schema
            why = (
                "the schema cannot be loaded: "
                f"{str(error) or type(error).__name__:.{_WHY_CHARS_MAX}}"
            )
        if len(self._unusable) >= _UNUSABLE_MAX:
            self._unusable.clear()
        self._unusable[prefix] = why

    def _keep(self, prefix: bytes, schema: SchemaText) -> None:
        at = len(prefix)
        if rule := rule_in_the_way(schema.rules, Use.READ):
            raise ValueError(f"it has the rule {rule}, and onceflow does not execute schema rules")
        if schema.kind == AVRO:
            from onceflow.schemas.avro_reader import parse_avro, value_reader  # noqa: PLC0415 - quick starts

            parsed, named = parse_avro(schema)
            self.readers[prefix] = value_reader(parsed, named, at)
        elif schema.kind == PROTOBUF:
            from onceflow.schemas.protobuf import ProtobufSchema  # noqa: PLC0415 - quick starts

            protobuf = self.protobufs[prefix] = ProtobufSchema(schema.text, schema.references)
            self.readers[prefix] = lambda value: protobuf.read(value, at)
        elif schema.kind != JSON:
            raise ValueError(f"the schema type {schema.kind} is not supported")
        else:
            self.readers[prefix] = lambda value: read_json(value[at:])
            if has_bytes(schema):
                self.with_bytes.add(prefix)

    def read(self, value: bytes) -> Any:
        """Decode a value into plain Python values.

        Raises:
            ValueError and the others of `UNREADABLE`: the value names no schema that was `learnt
                <learn>`, or does not fit it.
        """
        reader = self.readers.get(value[:5]) or self.readers[self.known_prefix(value)]
        return reader(value)

    def known_prefix(self, value: bytes) -> bytes:
        """Return the prefix of a value, if its schema is known; raises as `read`."""
        prefix = prefix_of(value)
        if prefix is None:
            raise ValueError(
                f"the data has no Schema Registry header: it begins with {value[:5]!r}"
            )
        if prefix not in self.readers:
            why = self._unusable.get(prefix, "the schema has not been loaded")
            raise ValueError(f"the data was written with schema id {_shown(prefix)}, but {why}")
        return prefix

    def check_rules(self, wish: Wish, uses: frozenset[Use]) -> None:
        """Check that no schema has a rule that clients would have to apply. Blocks."""
        try:
            subject = wish.subject(self.subjects)
            found = self.registry.latest(subject)
        except ConfigError:
            # An application that only reads needs no subject, nor rights on it.
            return
        for use in sorted(uses):
            _check_rules(found, subject, use)

    def writer(self, wish: Wish) -> Callable[[Any], bytes]:
        """Return the function that writes values of a topic. Blocks.

        It takes plain values, or messages of the wish's class.
        """
        subject = wish.subject(self.subjects)
        found = self.registry.latest(subject)
        # A new schema of the subject inherits the rules of the latest one.
        _check_rules(found, subject, Use.WRITE)
        # A schema that was registered by hand may have types that are never made from a class.
        allowed = self.registration == "allow"
        text = wish.text(None if found is None else found.schema) if allowed else None
        if text is not None:
            imports = wish.imports()
            for name, file in imports.items():
                self.registry.register(name, wish.kind, file)
            number = self.registry.register(subject, wish.kind, text)
            return _writer(Registered(number, SchemaText(wish.kind, text, imports)), wish)
        if found is None or found.schema.kind != wish.kind:
            what = "no schema" if found is None else f"a schema of type {found.schema.kind}"
            raise ConfigError(
                f"The {wish.part}s of {wish.topic} are to be written as {wish.kind}, but the "
                f"registry has {what} for the subject {subject}. Nothing was written. Register a "
                'matching schema, or set schema_registration="allow" to register one that is '
                "generated from the class. See app/docs/schema-registry.md."
            )
        try:
            return _writer(found, wish)
        except UNREADABLE as error:
            raise ConfigError(
                f"The {wish.part}s of {wish.topic} cannot be written with the latest schema of "
                f"{subject}: {error}. Nothing was written. Register a schema that matches them."
            ) from error


def _check_rules(found: Registered | None, subject: str, use: Use) -> None:
    rule = None if found is None else rule_in_the_way(found.schema.rules, use)
    if rule is not None:
        raise ConfigError(
            f"The schema of {subject} has the rule {rule}, and onceflow does not execute schema "
            "rules: it would write records without the encryption or validation, and would not "
            "decrypt the records that it reads. No records were processed. Convert the topic with "
            "a program that uses Confluent's serializers, or disable the rule. See "
            "app/docs/schema-registry.md."
        )


def _shown(prefix: bytes) -> str:
    return str(int.from_bytes(prefix[1:], "big")) if len(prefix) == 5 else prefix[1:].hex()  # noqa: PLR2004


def _writer(found: Registered, wish: Wish) -> Callable[[Any], bytes]:
    prefix, plain = of_number(found.number), wish.plain
    if wish.kind == AVRO:
        from onceflow.schemas.avro_writer import avro_writer  # noqa: PLC0415 - quick starts

        write, form = avro_writer(prefix, found.schema, wish.model)
    elif wish.kind == PROTOBUF:
        from onceflow.schemas.protobuf import ProtobufSchema  # noqa: PLC0415 - quick starts

        name = None if wish.message is None else wish.message.DESCRIPTOR.full_name
        schema = ProtobufSchema(found.schema.text, found.schema.references)
        write, form = schema.writer(name, prefix), Form()
    else:
        write, form = _json_writer(prefix, found.schema, wish.write_json), json_form(found.schema)
    return lambda value: write(plain(value, form))


def _json_writer(
    prefix: bytes, schema: SchemaText, write_json: Callable[[Any], bytes]
) -> Callable[[Any], bytes]:
    from onceflow.schemas.json_validation import json_check  # noqa: PLC0415 - quick starts

    check = json_check(schema)

    def write(value: Any) -> bytes:
        text = write_json(value)
        check(text)
        return prefix + text

    return write
