"""A Schema Registry client that wraps Confluent's client library.

Only this module uses Confluent's registry client. Other modules import nothing from the
library except its Protobuf definitions.

All methods block, so call them outside the event loop. A failed request is not retried
here; the caller must retry it.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from importlib.util import find_spec
from pathlib import Path
from typing import Any, Final, cast
from urllib.parse import quote, urlsplit
from uuid import UUID

from onceflow.environment import env
from onceflow.errors import ConfigError, OnceflowError, Unreachable
from onceflow.observe.redaction import has_unescaped_url_credentials
from onceflow.public_names import get_public_name
from onceflow.schemas.registered_schema import (
    AVRO,
    NO_RULES,
    PROTOBUF,
    RegisteredSchema,
    SchemaDefinition,
)
from onceflow.schemas.schema_contexts import (
    DEFAULT_CONTEXT,
    PIN_CONTEXT,
    QualifiedSubject,
    select_owning_contexts,
)

_REQUEST_TIMEOUT_S: Final = 10
"""The timeout of one request to the Schema Registry."""

RETRY_S: Final = 1.0
"""The delay before a failed Schema Registry request is retried.

The delay is short, so that processing resumes soon after the registry is available again.
"""

_NUMBER_BYTES: Final = 5
_NUMBER_MAX: Final = 2**31 - 1
_NOT_FOUND: Final = 404
_UNAUTHENTICATED: Final = 401
_ACCESS_DENIED: Final = (_UNAUTHENTICATED, 403)
_SCHEMA_REJECTED: Final = (409, 422)
_LATEST_VERSION: Final = -1


class _MissingReferenceError(ValueError):
    """A schema refers to a version that the registry does not have."""


class RegistryClient:
    """A blocking client for the Schema Registry.

    Args:
        url: One or more comma-separated URLs, which may contain a user and password. A ``mock://``
            URL keeps the schemas in memory, for application tests.
        token: The bearer token for authentication, or None.
        tls: The certificate directory (the setting ``schema_registry_tls``), or None.

    Raises:
        ConfigError: Confluent's client library is not installed, or an argument is invalid.
    """

    def __init__(self, url: str, token: str | None = None, tls: str | None = None) -> None:
        if find_spec("authlib") is None or find_spec("fastavro") is None:
            raise ConfigError(
                "schema_registry is set, but the Schema Registry client is not installed. No "
                "records were processed. Install it with: pip install 'onceflow[registry]'."
            )
        # Takes a third of a second, so only applications with a registry import it.
        from confluent_kafka import schema_registry  # noqa: PLC0415

        _check_registry_urls(url)
        self._library = schema_registry
        self.address = url.rpartition("@")[2]
        self._is_in_memory = url.startswith("mock://")
        self._has_one_context = self._is_in_memory or "/contexts/" in self.address
        """Whether all requests go to one context, so that an id needs no subject."""
        self.has_compared_contexts = False
        self._registered: dict[str, Any] = {}
        self._has_authenticated = env.was_restarted
        """Whether the registry has accepted the credentials before.

        If so, a rejected login is treated as temporary and is retried.
        """
        options: dict[str, object] = {"url": url, "timeout": _REQUEST_TIMEOUT_S, "max.retries": 0}
        # The client would otherwise keep the first latest schema of a subject forever.
        options["cache.latest.ttl.sec"] = 0
        if token is not None:
            options |= {
                "bearer.auth.credentials.source": "STATIC_TOKEN",
                "bearer.auth.token": token,
                # Only Confluent Cloud reads them, and there a login in the URL has the same effect.
                "bearer.auth.logical.cluster": "",
                "bearer.auth.identity.pool.id": "",
            }
        if tls is not None:
            _check_urls_use_tls(url)
            folder = Path(tls)
            options["ssl.ca.location"] = str(folder / "ca.crt")
            if (folder / "tls.crt").exists():
                options["ssl.certificate.location"] = str(folder / "tls.crt")
                options["ssl.key.location"] = str(folder / "tls.key")
        try:
            clients = self._library.SchemaRegistryClient
            self._client = cast("Callable[[object], Any]", clients.new_client)(options)
        except (OSError, ValueError) as error:
            raise ConfigError(
                f"Cannot create the client for the schema registry {self.address}: {error}. No "
                "records were processed. Check schema_registry, schema_registry_tls, and "
                "SSL_CERT_FILE if it is set."
            ) from error

    def close(self) -> None:
        self._client.close()

    def check_connection(self) -> None:
        """Check that the registry responds."""
        probe = self._client.get_schema_types
        if self._is_in_memory:
            probe = self._client.get_subjects
        if self._call_registry(probe) is None:
            raise ConfigError(
                f"There is no schema registry at {self.address}: the server responds, but does not "
                "serve /schemas/types. No records were processed. Check the URL in "
                "schema_registry; for Apicurio, it ends in /apis/ccompat/v7."
            )

    def fetch_by_prefix(self, prefix: bytes, subjects: Sequence[str]) -> SchemaDefinition | None:
        """Fetch the schema that is identified by the id or GUID at the start of a value.

        ``subjects`` are those under which the value's producer may have registered the schema.
        Return None if the registry has no such schema. Raise ValueError if the schema could be one
        of several, and otherwise the same errors as `check_connection`.
        """
        if len(prefix) > _NUMBER_BYTES:
            return _require_one_schema(self._fetch_by_guid(UUID(bytes=prefix[1:]), subjects))
        number = int.from_bytes(prefix[1:], "big")
        if number > _NUMBER_MAX:
            return None
        return _require_one_schema(self._fetch_by_id(number, subjects))

    def _fetch_by_id(self, number: int, subjects: Sequence[str]) -> list[SchemaDefinition]:
        """Return each schema that an id may stand for in the topics of ``subjects``."""
        if self._has_one_context:
            found = self._call_registry(lambda: self._client.get_schema(number))
            return [] if found is None else [self._to_schema_definition(found, None)]
        first = self._get_by_id(number, subjects[0])
        if first is not None and [first.subject] == [*subjects]:
            return [self._read_response(first)]
        denial = None
        try:
            contexts = self._list_contexts()
            if len(contexts) > 1:
                return self._search_contexts(number, subjects, contexts)
        except ConfigError as error:
            contexts = []
            denial = error
        # A registry that does not list its contexts may have some nevertheless.
        others = [] if contexts else [self._get_by_id(number, each) for each in subjects[1:]]
        answers = [each for each in (first, *others) if each is not None]
        owned = [e for e in answers if QualifiedSubject.parse(e.subject or "").name in subjects]
        if denial is not None and not owned and any(each.subject for each in answers):
            raise ConfigError(
                f"The schema id {number} is not registered under the subject {subjects[0]}, so "
                f"all contexts of the registry must be compared. {denial} {PIN_CONTEXT}."
            ) from denial
        # Some registries answer only if the id belongs to the subject that they are given.
        found = owned or answers or filter(None, [self._get_by_id(number, "")])
        return [*map(self._read_response, found)]

    def _search_contexts(
        self, number: int, subjects: Sequence[str], contexts: Iterable[str]
    ) -> list[SchemaDefinition]:
        """Return the schemas of an id in the contexts from which ``subjects`` may have it."""
        self.has_compared_contexts = True
        registered: dict[str, list[str]] = {}
        for context in contexts:
            query = _build_subject_query(str(QualifiedSubject(context))) | {"deleted": True}
            if names := self._get(f"schemas/ids/{number}/subjects", query):
                registered[context] = names
        chosen = select_owning_contexts(registered, subjects)
        if not chosen:
            # Records can be replicated sooner than their schemas.
            for context in {*contexts} - registered.keys():
                if any(self._has_subject(QualifiedSubject(context, each)) for each in subjects):
                    return []
            chosen = {*registered}
        return [
            self._to_schema_definition(found.schema, context)
            for context in sorted(chosen)
            if (found := self._get_by_id(number, str(QualifiedSubject(context)))) is not None
        ]

    def _fetch_by_guid(self, guid: UUID, subjects: Sequence[str]) -> list[SchemaDefinition]:
        """Return each schema that a GUID may stand for in the topics of ``subjects``.

        A GUID is valid in all contexts, but the references of its schema are not.
        """
        # Registries without GUIDs do not know this request either.
        schema = self._call_registry(
            lambda: self._client.get_schema_by_guid(str(guid)), is_known=False
        )
        if schema is None:
            return []
        contexts = self._list_contexts() if schema.references and not self._has_one_context else []
        if len(contexts) <= 1:
            return [self._to_schema_definition(schema, None)]
        registered = {
            context: [e for e in subjects if self._has_schema(QualifiedSubject(context, e), schema)]
            for context in contexts
        }
        found: list[SchemaDefinition] = []
        for context in sorted(select_owning_contexts(registered, subjects) or contexts):
            with suppress(_MissingReferenceError):
                found.append(self._to_schema_definition(schema, context))
        return found

    def _get(self, path: str, query: Mapping[str, object], *, is_known: bool = True) -> Any:
        """Return the JSON response to a GET request, or None for "not found".

        The library's methods drop the subject of a response, which names its context. They also
        cache an id under the subject that was asked for, even if it belongs to another.
        """
        rest = self._client._rest_client  # noqa: SLF001 - see above
        return self._call_registry(lambda: rest.get(path, {**query}), is_known=is_known)

    def _get_by_id(self, number: int, subject: str) -> Any:
        found = self._get(f"schemas/ids/{number}", _build_subject_query(subject))
        return found and self._library.RegisteredSchema.from_dict(found)

    def _list_contexts(self) -> list[str]:
        return self._get("contexts", {}, is_known=False) or []

    def _has_subject(self, subject: QualifiedSubject) -> bool:
        return bool(self._get(f"subjects/{quote(str(subject), '')}/versions", {"deleted": True}))

    def _has_schema(self, subject: QualifiedSubject, schema: Any) -> bool:
        found = self._call_registry(
            lambda: self._client.lookup_schema(str(subject), schema, deleted=True)
        )
        return found is not None and _get_context(found) == subject.context

    def fetch_latest(self, subject: str) -> RegisteredSchema | None:
        """Fetch the latest schema of a subject. Return None if the subject has no schema.

        Raises the same errors as `check_connection`.
        """
        found = self._call_registry(lambda: self._client.get_latest_version(subject))
        return (
            None if found is None else RegisteredSchema(found.schema_id, self._read_response(found))
        )

    def register(self, subject: str, kind: str, text: str) -> int:
        """Register a schema and return its id. A schema that is already registered keeps its id.

        The caller must first register each imported Protobuf file, with its file name as the
        subject.
        """
        schema = self._registered[subject] = self._to_client_schema(kind, text)
        return self._call_registry(lambda: self._client.register_schema(subject, schema))

    def is_compatible(self, subject: str, kind: str, text: str) -> bool:
        """Return whether the registry would accept this schema for a subject.

        Raises the same errors as `check_connection`.
        """
        schema = self._to_client_schema(kind, text)
        # Apicurio cannot check schemas with imports, but can look up registered ones.
        return any(
            self._call_registry(lambda check=check: check(subject, schema))
            for check in (self._client.lookup_schema, self._client.test_compatibility)
        )

    def _to_client_schema(self, kind: str, text: str) -> Any:
        """Build a Confluent ``Schema`` object, with references to imported ``.proto`` files."""
        names: list[str] = []
        if kind == PROTOBUF:
            from onceflow.schemas.protobuf import list_imports  # noqa: PLC0415 - quick starts

            names = list_imports(text)
        references = [
            self._library.SchemaReference(name, name, found.version)
            for name in names
            if (found := self._call_registry(lambda name=name: self._fetch_imported_file(name)))
            is not None
        ]
        return self._library.Schema(text, kind, references)

    def _fetch_imported_file(self, name: str) -> Any:
        """Return the registry's entry for an imported ``.proto`` file.

        This is the version that this client registered, if any. Otherwise it is the latest version.
        """
        if name in self._registered:
            return self._client.lookup_schema(name, self._registered[name])
        return self._client.get_latest_version(name)

    def _read_response(self, found: Any) -> SchemaDefinition:
        return self._to_schema_definition(found.schema, _get_context(found))

    def _to_schema_definition(self, schema: Any, context: str | None) -> SchemaDefinition:
        """Fetch the references of a schema of ``context``, which is None if it is unknown."""
        if self._has_one_context:
            context = None
        references: dict[str, str] = {}
        self._collect_references(schema, context, references)
        rules = NO_RULES if schema.rule_set is None else schema.rule_set.to_dict()
        # Registries omit the schema type for Avro.
        kind = schema.schema_type or AVRO
        return SchemaDefinition(kind, schema.schema_str, references, rules, context)

    def _collect_references(
        self, schema: Any, context: str | None, references: dict[str, str]
    ) -> None:
        for each in schema.references or ():
            if each.name not in references:
                found = self._fetch_reference(each, context)
                self._collect_references(found.schema, _get_context(found), references)
                references[each.name] = found.schema.schema_str

    def _fetch_reference(self, reference: Any, context: str | None) -> Any:
        """Fetch a version that a schema of ``context`` refers to, even if it is soft-deleted."""
        subject = QualifiedSubject.parse(reference.subject, context or DEFAULT_CONTEXT)
        deleted = reference.version != _LATEST_VERSION
        found = self._call_registry(
            lambda: self._client.get_version(str(subject), reference.version, deleted=deleted)
        )
        # For a subject that the default context lacks, the registry searches the other contexts.
        if found is None or (context is not None and _get_context(found) != subject.context):
            raise _MissingReferenceError(
                f"the schema refers to version {reference.version} of the subject {subject}, which "
                "is not in the registry"
            )
        return found

    def _call_registry(self, call: Callable[[], Any], *, is_known: bool = True) -> Any:
        """Run one Schema Registry request. Return the response, or None for "not found".

        A 404 response from the registry itself has a registry error code, and means "not
        found". A 404 without that code may come from a proxy, so it raises an error.

        Pass ``is_known=False`` for a request that some registries do not support. Every 404
        then means "not found".
        """
        try:
            response = call()
        except self._library.SchemaRegistryError as error:
            # A 404 without a registry error code comes from another server, such as a proxy.
            has_reason = str(error.error_code).startswith(str(_NOT_FOUND))
            if error.http_status_code == _NOT_FOUND and (has_reason or not is_known):
                return None
            raise self._translate_error(error) from error
        except (OSError, ValueError, self._transport_error_class) as error:
            remedy = (
                "To trust it, put its CA into schema_registry_tls or SSL_CERT_FILE, and use a host "
                "name from its certificate. To connect without TLS, use an http:// URL."
                if "CERTIFICATE_VERIFY_FAILED" in str(error)
                else "Check that the registry is running."
            )
            raise Unreachable(
                f"The schema registry {self.address} is unavailable: "
                f"{error or get_public_name(type(error))}. Records that need it wait and do not "
                f"count as failed. {remedy}"
            ) from error
        self._has_authenticated = True
        return response

    @property
    def _transport_error_class(self) -> type[Exception]:
        from confluent_kafka.schema_registry.common import _httpx_compat  # noqa: PLC0415

        return _httpx_compat.httpx.HTTPError

    def _translate_error(self, error: Any) -> OnceflowError:
        if error.http_status_code in _ACCESS_DENIED:
            is_retried = self._has_authenticated and error.http_status_code == _UNAUTHENTICATED
            return (Unreachable if is_retried else ConfigError)(
                f"The schema registry {self.address} denied access: {error}. Check the credentials "
                "in schema_registry, or schema_registry_token."
            )
        if error.http_status_code in _SCHEMA_REJECTED:
            return ConfigError(
                f"The schema registry {self.address} rejected a schema: {error}. Nothing was "
                "written with that schema. Change the class so that it is compatible with the "
                "earlier versions."
            )
        return Unreachable(
            f"The schema registry {self.address} returned an error: {error}. Check the registry's "
            "log."
        )


def _build_subject_query(subject: str) -> dict[str, object]:
    return {"subject": subject} if subject else {}


def _get_context(found: Any) -> str | None:
    """Return the context of a schema from the registry; None if the response has no subject."""
    return QualifiedSubject.parse(found.subject).context if found.subject else None


def _require_one_schema(found: Sequence[SchemaDefinition]) -> SchemaDefinition | None:
    """Return the schema on which all candidates agree, or None if there are no candidates."""
    if not all(each.is_same_schema(found[0]) for each in found):
        names = ", ".join(sorted({repr(each.context) for each in found if each.context}))
        raise ValueError(
            f"the registry has different schemas with that id in the contexts {names or 'it has'}"
            ", and the topic's subject does not decide between them. Register the schema under "
            f"that subject in only one context. {PIN_CONTEXT}"
        )
    return found[0] if found else None


def _check_registry_urls(urls: str) -> None:
    """Raise `ConfigError` for registry URLs that the client library would misparse.

    ``urls`` is comma-separated. The library must not see such a URL, because its error message
    would reveal parts of the password.
    """
    for url in urls.split(","):
        try:
            is_readable = (
                urlsplit(url).port != 0 and "://" in url and not has_unescaped_url_credentials(url)
            )
        except ValueError:
            is_readable = False
        if not is_readable:
            raise ConfigError(
                "schema_registry is not a valid comma-separated list of URLs. No records were "
                "processed. Use the form https://user:password@host:8081, and percent-encode "
                "spaces, commas and / @ : ? # % in the password."
            )


def _check_urls_use_tls(urls: str) -> None:
    """Raise `ConfigError` if a URL would not use the configured TLS certificates."""
    if any(urlsplit(url.strip()).scheme == "http" for url in urls.split(",")):
        raise ConfigError(
            "schema_registry_tls is set, but schema_registry has an http:// URL, so the server "
            "would not be verified and nothing would be encrypted. No records were processed. "
            "Use https://, or unset schema_registry_tls."
        )
