"""The schema registry: the only module that imports Confluent's client for it.

All methods block, so call them outside the event loop. Each asks once; the caller repeats.
"""

from __future__ import annotations

from collections.abc import Callable
from importlib.util import find_spec
from pathlib import Path
from typing import Any, Final, cast
from urllib.parse import urlsplit
from uuid import UUID

from onceflow.environment import env
from onceflow.errors import ConfigError, OnceflowError, Unreachable
from onceflow.observe.log_events import LogEvent
from onceflow.observe.logs import EventLogger
from onceflow.observe.redaction import has_cut_login
from onceflow.schemas.registered_schema import AVRO, NO_RULES, PROTOBUF, Registered, SchemaText

log = EventLogger(__name__)

_ANSWER_S: Final = 10
"""Longest wait for one answer."""

RETRY_S: Final = 1.0
"""Wait before a request is repeated; a registry that is back is noticed soon."""

_NUMBER_BYTES: Final = 5
_NUMBER_MAX: Final = 2**31 - 1
_NOT_FOUND: Final = 404
_UNAUTHENTICATED: Final = 401
_REFUSED: Final = (_UNAUTHENTICATED, 403)
_CONTRADICTS: Final = (409, 422)


class Registry:
    """A client of the registry.

    Args:
        url: one or several, with commas; may contain user and password. With ``mock://`` the
            client itself keeps schemas in memory, for tests of applications.
        token: a bearer token, or None.
        tls: folder with certificates, as the settings describe it, or None.

    Raises:
        ConfigError: the client is not installed, or an argument is wrong.
    """

    def __init__(self, url: str, token: str | None = None, tls: str | None = None) -> None:
        if find_spec("authlib") is None or find_spec("fastavro") is None:
            raise ConfigError(
                "schema_registry is set, but the Schema Registry client is not installed. No "
                "records were processed. Install it with: pip install 'onceflow[registry]'."
            )
        # Takes a third of a second, so only applications with a registry import it.
        from confluent_kafka import schema_registry  # noqa: PLC0415

        _check_urls(url)
        self._library = schema_registry
        self.where = url.rpartition("@")[2]
        self._is_in_memory = url.startswith("mock://")
        self._registered: dict[str, Any] = {}
        self._is_proven = env.was_restarted
        """Whether the credentials have worked, so that a rejected login is retried."""
        options: dict[str, object] = {"url": url, "timeout": _ANSWER_S, "max.retries": 0}
        # The client would otherwise keep the first latest schema of a subject for ever.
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
            _check_encrypted(url, token)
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
                f"Cannot create the client for the schema registry {self.where}: {error}. No "
                "records were processed. Check schema_registry, schema_registry_tls, and "
                "SSL_CERT_FILE if it is set."
            ) from error

    def close(self) -> None:
        self._client.close()

    def check(self) -> None:
        """Check that the registry answers."""
        is_there = self._client.get_schema_types
        if self._is_in_memory:
            is_there = self._client.get_subjects
        if self._ask(is_there) is None:
            raise ConfigError(
                f"There is no schema registry at {self.where}: the server responds, but does not "
                "serve /schemas/types. No records were processed. Check the URL in "
                "schema_registry; for Apicurio, it ends in /apis/ccompat/v7."
            )

    def named(self, prefix: bytes) -> SchemaText | None:
        """Return the schema that a prefix names, or None if there is none; raises as `check`."""
        if len(prefix) > _NUMBER_BYTES:
            guid = str(UUID(bytes=prefix[1:]))
            # Registries without GUIDs do not know this request either.
            found = self._ask(lambda: self._client.get_schema_by_guid(guid), is_known=False)
        else:
            number = int.from_bytes(prefix[1:], "big")
            if number > _NUMBER_MAX:
                return None
            found = self._ask(lambda: self._client.get_schema(number))
        return None if found is None else self._text(found)

    def latest(self, subject: str) -> Registered | None:
        """Return the latest schema of a subject, or None if it has none; raises as `check`."""
        found = self._ask(lambda: self._client.get_latest_version(subject))
        return None if found is None else Registered(found.schema_id, self._text(found.schema))

    def register(self, subject: str, kind: str, text: str) -> int:
        """Register a schema, unless the subject has it; return its number.

        The files that a Protobuf schema imports are registered before, each under its name as
        subject, as Confluent's serializers do.
        """
        schema = self._registered[subject] = self._schema(kind, text)
        return self._ask(lambda: self._client.register_schema(subject, schema))

    def is_compatible(self, subject: str, kind: str, text: str) -> bool:
        """Return whether a schema may follow as the next of a subject; raises as `check`."""
        schema = self._schema(kind, text)
        # Apicurio's cannot compare schemas that import others, but finds those that it has.
        return any(
            self._ask(lambda question=question: question(subject, schema))
            for question in (self._client.lookup_schema, self._client.test_compatibility)
        )

    def _schema(self, kind: str, text: str) -> Any:
        """Return a schema as the client takes it, with references to its imports."""
        names: list[str] = []
        if kind == PROTOBUF:
            from onceflow.schemas.protobuf import imports_of  # noqa: PLC0415 - quick starts

            names = imports_of(text)
        references = [
            self._library.SchemaReference(name, name, found.version)
            for name in names
            if (found := self._ask(lambda name=name: self._file(name))) is not None
        ]
        return self._library.Schema(text, kind, references)

    def _file(self, name: str) -> Any:
        """Return the version of a file that was registered here, else the latest one."""
        if name in self._registered:
            return self._client.lookup_schema(name, self._registered[name])
        return self._client.get_latest_version(name)

    def _text(self, schema: Any) -> SchemaText:
        references: dict[str, str] = {}
        self._collect(schema, references)
        rules = NO_RULES if schema.rule_set is None else schema.rule_set.to_dict()
        # Registries leave out the type of Avro's schemas.
        return SchemaText(schema.schema_type or AVRO, schema.schema_str, references, rules)

    def _collect(self, schema: Any, references: dict[str, str]) -> None:
        for each in schema.references or ():
            if each.name not in references:
                found = self._ask(
                    lambda each=each: self._client.get_version(each.subject, each.version)
                )
                if found is None:
                    raise ValueError(
                        f"the schema refers to the subject {each.subject}, which is not in the "
                        "registry"
                    )
                self._collect(found.schema, references)
                references[each.name] = found.schema.schema_str

    def _ask(self, question: Callable[[], Any], *, is_known: bool = True) -> Any:
        """Return the answer, or None if the requested object does not exist.

        ``is_known`` means that every registry knows the request. Then an answer without a reason
        comes from something else, such as a proxy.
        """
        try:
            answer = question()
        except self._library.SchemaRegistryError as error:
            has_reason = str(error.error_code).startswith(str(_NOT_FOUND))
            if error.http_status_code == _NOT_FOUND and (has_reason or not is_known):
                return None
            raise self._refusal(error) from error
        except (OSError, ValueError, self._transport_error) as error:
            raise Unreachable(
                f"The schema registry {self.where} is unavailable: "
                f"{error or type(error).__name__}. Records that need it wait and do not count as "
                "failed. Check that the registry is running."
            ) from error
        self._is_proven = True
        return answer

    @property
    def _transport_error(self) -> type[Exception]:
        from confluent_kafka.schema_registry.common import _httpx_compat  # noqa: PLC0415

        return _httpx_compat.httpx.HTTPError

    def _refusal(self, error: Any) -> OnceflowError:
        if error.http_status_code in _REFUSED:
            is_retried = self._is_proven and error.http_status_code == _UNAUTHENTICATED
            return (Unreachable if is_retried else ConfigError)(
                f"The schema registry {self.where} denied access: {error}. Check the credentials "
                "in schema_registry, or schema_registry_token."
            )
        if error.http_status_code in _CONTRADICTS:
            return ConfigError(
                f"The schema registry {self.where} rejected a schema: {error}. Nothing was "
                "written with that schema. Change the class so that it is compatible with the "
                "earlier versions."
            )
        return Unreachable(
            f"The schema registry {self.where} returned an error: {error}. Check the registry's "
            "log."
        )


def _check_urls(urls: str) -> None:
    """Refuse URLs that the client would misread and quote with parts of the password."""
    for url in urls.split(","):
        try:
            is_readable = urlsplit(url).port != 0 and "://" in url and not has_cut_login(url)
        except ValueError:
            is_readable = False
        if not is_readable:
            raise ConfigError(
                "schema_registry is not a valid comma-separated list of URLs. No records were "
                "processed. Use the form https://user:password@host:8081, and percent-encode "
                "spaces, commas and / @ : ? # % in the password."
            )


def _check_encrypted(urls: str, token: str | None) -> None:
    """Warn of certificates that an ``http://`` URL ignores; refuse it if it exposes a secret."""
    if not any(url.strip().startswith("http://") for url in urls.split(",")):
        return
    # The client sends the login of the first URL to all of them.
    if token is not None or "@" in urls:
        raise ConfigError(
            "schema_registry_tls is set, but schema_registry has an http:// URL, so the server "
            "would not be verified and credentials would be sent unencrypted. No records were "
            "processed. Use https://, or unset schema_registry_tls."
        )
    log.warning(
        LogEvent.TLS_NOT_USED,
        option="schema_registry_tls",
        action="use https:// in schema_registry, or unset schema_registry_tls",
    )
