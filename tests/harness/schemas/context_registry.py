"""A registry with contexts and soft deletes, which answers reads as Confluent's does.

Confluent's server is not on Maven Central, and Apicurio has one context. The rules are those of
"Schema Contexts" in Confluent's manual, and of the lookups in its ``AbstractSchemaRegistry``.
"""

from __future__ import annotations

import json
import threading
from dataclasses import dataclass
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any, Self
from urllib.parse import parse_qsl, unquote, urlsplit
from uuid import NAMESPACE_OID, UUID, uuid3


def _split(subject: str) -> tuple[str, str]:
    return tuple(subject[1:].split(":", 1)) if subject.startswith(":.") else (".", subject)


@dataclass
class Version:
    """The only version of a subject. Ids count from 1 in each context."""

    subject: str
    number: int
    schema: dict[str, Any]
    is_deleted: bool = False

    @property
    def guid(self) -> UUID:
        return uuid3(NAMESPACE_OID, json.dumps(self.schema))

    @property
    def prefix(self) -> bytes:
        return b"\0" + self.number.to_bytes(4)

    def describe(self) -> dict[str, Any]:
        return {"subject": self.subject, "version": 1, "id": self.number, **self.schema}


class ContextRegistry:
    """Serves the versions that `add` is given, while it is entered.

    Fields:
        contexts_status: With another status than 200, the registry does not list its contexts.
    """

    def __init__(self) -> None:
        self.versions: list[Version] = []
        self.contexts_status = 200
        answer = self._answer

        class Handler(BaseHTTPRequestHandler):
            def do_GET(self):
                sent = self.rfile.read(int(self.headers["Content-Length"] or 0))
                status, body = answer(self.path, sent)
                self.send_response(status)
                self.end_headers()
                self.wfile.write(json.dumps(body).encode())

            do_POST = do_GET  # noqa: N815

            def log_message(self, *_):
                pass

        self._server = ThreadingHTTPServer(("127.0.0.1", 0), Handler)
        self.url = f"http://127.0.0.1:{self._server.server_port}"

    def __enter__(self) -> Self:
        threading.Thread(target=self._server.serve_forever, args=(0.005,)).start()
        return self

    def __exit__(self, *_: object) -> None:
        self._server.shutdown()
        self._server.server_close()

    def add(self, subject: str, text: str, kind: str = "AVRO", **references: str) -> Version:
        """Register a schema. ``references`` maps names to subjects."""
        named = [{"name": name, "subject": each, "version": 1} for name, each in references.items()]
        number = len(self._find(_split(subject)[0])) + 1
        schema = {"schema": text, "schemaType": kind, "references": named}
        self.versions.append(Version(subject, number, schema))
        return self.versions[-1]

    def _find(self, context: str, name: str = "", number: int | None = None) -> list[Version]:
        return [
            each
            for each in self.versions
            if _split(each.subject)[0] == context
            and name in {"", _split(each.subject)[1]}
            and number in {None, each.number}
        ]

    def _list_contexts(self) -> list[str]:
        return sorted({".", *(_split(each.subject)[0] for each in self.versions)})

    def _search(self, subject: str, number: int | None = None) -> list[Version]:
        """Look for an unqualified subject in all contexts, beginning with the default one."""
        context, name = _split(subject)
        contexts = self._list_contexts() if context == "." and name else [context]
        return [each for context in contexts for each in self._find(context, name, number)][:1]

    def _answer(self, target: str, sent: bytes) -> tuple[int, Any]:
        url = urlsplit(target)
        path = [*map(unquote, url.path.strip("/").split("/"))]
        query = dict(parse_qsl(url.query))
        if path == ["contexts"] and self.contexts_status != 200:
            return self.contexts_status, {"error_code": self.contexts_status, "message": "no"}
        if path[0] == "contexts" and path[1:]:
            own = "" if path[1] == ":.:" else f":{path[1]}:"
            path = path[2:]
            query.setdefault("subject", own)
            if path[0] == "subjects" and not path[1].startswith(":."):
                path[1] = own + path[1]
        if path[0] == "subjects":
            with_deleted = query.get("deleted", "").lower() == "true"
            found = self._read_subject(path[1:], sent, with_deleted=with_deleted)
        else:
            found = self._read_schemas(path, query.get("subject", ""))
        return (200, found) if found else (404, {"error_code": 40403, "message": "not found"})

    def _read_subject(self, path: list[str], sent: bytes, *, with_deleted: bool) -> Any:
        subject, *rest = path
        found = self._find(*_split(subject)) if rest == ["versions"] else self._search(subject)
        found = [each for each in found if with_deleted or not each.is_deleted]
        if not found or (not rest and json.loads(sent)["schema"] != found[0].schema["schema"]):
            return None
        return [1] if rest == ["versions"] else found[0].describe()

    def _read_schemas(self, path: list[str], subject: str) -> Any:
        match path:
            case ["contexts"]:
                return self._list_contexts()
            case ["schemas", "guids", guid]:
                return next((each.schema for each in self.versions if str(each.guid) == guid), None)
            case ["schemas", "ids", number, *rest]:
                found = self._search(subject, int(number))
                if not found and _split(subject)[0] == ".":
                    found = self._find(".", number=int(number))
                if rest or not found:
                    return [each.subject for each in found]
                return found[0].describe() if subject else found[0].schema
            case ["schemas", "types"]:
                return ["AVRO", "JSON", "PROTOBUF"]
            case _:
                return None
