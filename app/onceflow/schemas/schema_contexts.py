"""Finds the context of the Schema Registry in which a record's schema id is valid.

An id is unique only within a *context*, and Schema Linking puts the schemas of another registry
into a context of their own. A record does not name its context. The registry knows the id under the
subject of the record's topic, which has the name ``:.eu:orders-value`` in the context ``.eu``.

If no context has the id under that subject, Confluent's registry answers with the schema that has
the id in the default context. That can be an unrelated schema, so all contexts are compared here.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from typing import Final, NamedTuple

DEFAULT_CONTEXT: Final = "."

PIN_CONTEXT: Final = (
    "If all schemas of the application are in one context, append /contexts/NAME to "
    "schema_registry; the default context is /contexts/:.:. See "
    "'onceflow docs schema-registry#contexts'"
)
"""The remedy for a schema whose context cannot be determined."""


class QualifiedSubject(NamedTuple):
    """A subject and its context. Without a name, it stands for the whole context."""

    context: str
    name: str = ""

    @classmethod
    def parse(cls, subject: str, context: str = DEFAULT_CONTEXT) -> QualifiedSubject:
        """Split a subject into its context and name. An unqualified subject is in ``context``."""
        if not subject.startswith(":."):
            return cls(context, subject)
        own, _, name = subject[1:].partition(":")
        return cls(own, name)

    def __str__(self) -> str:
        return self.name if self.context == DEFAULT_CONTEXT else f":{self.context}:{self.name}"


def select_owning_contexts(
    registered: Mapping[str, Iterable[str]], subjects: Sequence[str]
) -> set[str]:
    """Return the contexts that have a schema under one of ``subjects``.

    ``registered`` maps each context to the subjects of the schema in it. A subject of the default
    context hides its namesakes in the others, as it does for Confluent's clients.
    """
    owners: dict[str, set[str]] = {}
    for context, names in registered.items():
        for name in {QualifiedSubject.parse(each).name for each in names} & {*subjects}:
            owners.setdefault(name, set()).add(context)
    visible = [{DEFAULT_CONTEXT} if DEFAULT_CONTEXT in each else each for each in owners.values()]
    return set[str]().union(*visible)
