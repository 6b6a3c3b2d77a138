"""The Python API reference, from the docstrings of the public classes."""

from __future__ import annotations

import re
from enum import Enum
from importlib import import_module
from typing import Any, NamedTuple

import onceflow
from reference import docstrings, markdown
from reference.docstrings import Docstring


class Class(NamedTuple):
    """A documented class: ``module:name`` below ``onceflow``, and its members in page order."""

    path: str
    members: str = ""
    is_imported: bool = True
    """False if programs only receive instances. Then the reference shows no constructor."""

    @property
    def name(self) -> str:
        return self.path.partition(":")[2]

    @property
    def module(self) -> str:
        return f"onceflow.{self.path.partition(':')[0]}".rstrip(".")

    @property
    def value(self) -> Any:
        return getattr(import_module(self.module), self.name)

    @property
    def has_constructor(self) -> bool:
        kind = self.value
        if not isinstance(kind, type):  # a function
            return True
        takes_arguments = kind.__init__ is not object.__init__ or issubclass(kind, tuple)
        return self.is_imported and takes_arguments and not issubclass(kind, Enum | Exception)


def returned(path: str, members: str = "") -> Class:
    return Class(path, members, is_imported=False)


class Page(NamedTuple):
    file: str
    title: str
    introduction: str
    classes: tuple[Class, ...]


PAGES = (
    Page(
        "api-app.md",
        "Application",
        "An `App` declares everything that an onceflow application consists of. Its constructor "
        "also accepts all [settings](settings.md).",
        (
            Class(
                ":App",
                "topic agent Table GlobalTable SetTable SetGlobalTable Timers join group_by "
                "deduplicate windowed_aggregate is_shadow",
            ),
            Class(":is_transient_error"),
        ),
    ),
    Page(
        "api-streams.md",
        "Topics, agents and streams",
        "An `Agent` reads the records of a `Topic` through a `Stream`, and sends its results to "
        "other topics. [Programming model](../concepts/programming-model.md) explains how these "
        "objects work together.",
        (
            returned(":Topic", "send send_batch declare maybe_declare throw put"),
            returned(":Pairs", "at_once"),
            Class(
                ":Stream",
                "events batches take take_events take_with_timestamp noack_take group_by through "
                "deduplicate "
                "echo clone combine",
            ),
            returned(":RecordEvent", "idempotency_key ack"),
            returned(
                "engine.execution.record_event:AheadEvent", "idempotency_key idempotency_keys"
            ),
            returned(
                ":Agent",
                "add_sink ask ask_nowait map kvmap join kvjoin cancel restart test_context stream",
            ),
        ),
    ),
    Page(
        "api-tables.md",
        "Tables, windows and timers",
        "Tables and timers hold the state of an application. For worked examples, see "
        "[windowed aggregations](../event-time.md), [joins](../joins.md), [timers](../timers.md) "
        "and [interactive queries](../queries.md).",
        (
            returned(
                ":Table",
                "get setdefault update pop clear items keys values copy tumbling hopping sliding "
                "session using_window follow join lookup combine",
            ),
            returned(":WindowWrapper"),
            returned(":WindowSet", "value current now delta apply close"),
            returned(":VersionedTable", "follow"),
            returned(":KeyVersions", "at value now delta"),
            returned(":GlobalTable"),
            returned(":SetTable", "get clear pop"),
            returned(":SetGlobalTable"),
            returned(":Timers", "set cancel"),
            returned(":Timer"),
            returned(":Found"),
            returned(":FoundRow"),
        ),
    ),
    Page(
        "api-batches.md",
        "Batches and columnar aggregates",
        "These classes let an agent process many records at a time, as columns. "
        "[Batch processing](../batches.md) shows them in use.",
        (
            Class(":RecordBatch", "to_arrow sides"),
            Class(":WindowedAggregate", "update lookup"),
            Class(":Windows"),
            Class(":Sessions"),
            Class(":Output"),
            returned("columns.aggregate_spec:ChangedWindows", "to_arrow"),
        ),
    ),
    Page(
        "api-sinks.md",
        "Sinks",
        "onceflow.sinks",
        tuple(
            Class(f"sinks:{name}")
            for name in (
                "PostgreSQL",
                "MySQL",
                "SQLite",
                "Files",
                "Iceberg",
                "Kafka",
                "KafkaRecord",
                "Delete",
            )
        ),
    ),
    Page(
        "api-custom-sinks.md",
        "Custom sinks",
        "A custom sink subclasses `Participant` for two-phase commit, or `OutboxSink` for a "
        "transactional outbox. The built-in sinks implement the same methods, which only the "
        "worker calls. [Custom sinks](../sinks-custom.md) explains how to write and test one, and "
        "[Exceptions](exceptions.md) describes the errors that the methods raise.",
        (
            Class(
                "sinks:Participant",
                "open encode prepare commit roll_back branches marker_row raise_marker close",
            ),
            Class("sinks:OutboxSink", "open encode progress write commit untold told close"),
            Class("sinks:BatchPolicy"),
            Class("sinks.participant:EncodedRows"),
            Class("sinks.gid:Scope", "of"),
            Class("ids:BranchId"),
            Class("sinks.participant:MarkerRow"),
            Class("sinks.participant:Standing"),
            Class("sinks.participant:FinishOutcome"),
            Class("sinks.outbox:OutboxRun", "part kept_aside"),
            Class("sinks.outbox:Progress"),
            Class("sinks.outbox:ProgressMoved"),
            Class("sinks.outbox:RefusedMessage"),
            Class("testing.participant_contract:ParticipantContract"),
            Class(
                "testing.participant_contract:ForeignSystem",
                "participant visible break_connections restart row refused",
            ),
            Class("testing.outbox_contract:OutboxContract"),
            Class(
                "testing.outbox_contract:TargetSystem", "sink visible break_connections row refused"
            ),
        ),
    ),
    Page(
        "api-debezium.md",
        "Debezium",
        "onceflow.debezium",
        (
            Class("debezium:read_change"),
            returned("debezium:Change", "to_upsert complete_row"),
            Class("debezium:JsonText"),
        ),
    ),
    Page(
        "api-testing.md",
        "Testing",
        "onceflow.testing",
        (
            Class(
                "testing:TopologyDriver",
                "feed feed_many settle advance finish until outputs arrived table "
                "diagnostics advice",
            ),
            Class("testing:Record"),
            Class("testing:WorkerFailed"),
            Class(
                "testing:Diagnostic",
                "selector severity is_advice is_error_if_strict",
                is_imported=False,
            ),
            Class(":simulate"),
            returned("operate.simulation.report:SimulationReport", "assert_no_findings"),
            returned("operate.simulation.report:Finding"),
        ),
    ),
)
"""An introduction is Markdown, or the name of a module whose docstring serves as one."""

ALIASES = {
    "ConfigError": "The same class as [`onceflow.errors.ConfigError`](exceptions.md).",
    "Duration": "A length of time: a number of seconds, or a `timedelta`.",
}
"""The aliases that ``onceflow`` exports, with their descriptions."""

CLASSES = tuple(each for page in PAGES for each in page.classes)

COLUMNS = {
    "Args": ("Argument", "Description"),
    "Attributes": ("Attribute", "Description"),
    "Raises": ("Raises", "When"),
    "Inherited from Faust": ("Inherited from Faust", "Description"),
}


def members(kind: Class) -> dict[str, Any]:
    """Return the documented members of a class by their qualified names."""
    return {f"{kind.name}.{name}": getattr(kind.value, name) for name in kind.members.split()}


def link_target(name: str) -> str | None:
    """Return the page and anchor of a documented class or member."""
    for page in PAGES:
        if any(name == each.name or name in members(each) for each in page.classes):
            return f"{page.file}#{name.replace('.', '').lower()}"
    return None


def linked(text: str, own: str) -> str:
    """Link the documented names in backticks, except that of the section itself."""

    def link(match: re.Match[str]) -> str:
        target = None if match[1] == own else link_target(match[1])
        return match[0] if target is None else f"[{match[0]}]({target})"

    return re.sub(r"`([A-Z][\w.]*)`", link, text)


def described(docstring: Docstring, own: str) -> list[str]:
    parts = [linked(markdown.paragraphs(docstring.text), own)]
    for section in (each for each in docstrings.SECTIONS if each in docstring.sections):
        body = docstring.sections[section]
        if section in COLUMNS:
            entries = docstring.entries(section).items()
            rows = [(f"`{name}`", linked(markdown.inline(text), own)) for name, text in entries]
            parts.append(markdown.table(COLUMNS[section], rows))
        elif section == "Example":
            parts += ["**Example:**", body]
        else:
            parts.append(f"**{section}:** {linked(markdown.paragraphs(body), own)}")
    return parts


def code(*lines: str) -> str:
    """Return a block that is highlighted as Python but, unlike ``python`` blocks, never run."""
    return "\n".join(["```py", *lines, "```"])


def class_section(kind: Class) -> list[str]:
    parts = [f"## {kind.name}"]
    if kind.has_constructor:
        name = f"{kind.module}.{kind.name}"
        parts.append(code(docstrings.signature(name, kind.value, markdown.WIDTH)))
    elif kind.is_imported:
        parts.append(code(f"{kind.module}.{kind.name}"))
    parts += described(docstrings.parse(kind.value.__doc__), kind.name)
    for name, member in members(kind).items():
        short = name.partition(".")[2]
        is_property = isinstance(member, property)
        shown = short if is_property else docstrings.signature(short, member, markdown.WIDTH)
        parts += [f"### {name}", code(shown), *described(docstrings.parse(member.__doc__), name)]
    return parts


def introduction(page: Page) -> list[str]:
    if page.introduction.startswith("onceflow."):
        return described(docstrings.parse(import_module(page.introduction).__doc__), "")
    return [linked(markdown.paragraphs(page.introduction), "")]


PUBLIC_MODULES = {
    "onceflow": "",
    "onceflow.debezium": "",
    "onceflow.sinks": "",
    "onceflow.sinks.gid": "`Scope`, `gid_of`, `branch_of`",
    "onceflow.testing": "",
    "onceflow.errors": "The classes in [Exceptions](exceptions.md)",
    "onceflow.settings": "`Settings`, whose fields are the [settings](settings.md)",
    "onceflow_consensus.client": "",
    "onceflow_consensus.kv": "`Get`, `Put`, `decode_response`, `encode_command`, `encode_query`",
    "onceflow_consensus.transport.addresses": "`parse_address`",
}
"""Public modules with a description of their names; "" stands for the names in ``__all__``."""


def public_api_section() -> list[str]:
    """Return the section that lists the public modules, including those of documented classes."""
    names = {
        module: text or ", ".join(f"`{name}`" for name in import_module(module).__all__)
        for module, text in PUBLIC_MODULES.items()
    }
    imported = [each for each in CLASSES if each.is_imported]
    for module in {each.module for each in imported} - names.keys():
        names[module] = ", ".join(f"`{each.name}`" for each in imported if each.module == module)
    return [
        "## What is public",
        markdown.paragraphs(
            "The public API consists of everything that this manual documents, and of the names "
            "that the public packages export. If a release removes or changes one of them, "
            "[Upgrading onceflow](../upgrading.md) says what to do. These are the names that a "
            "program can import:"
        ),
        markdown.table(("Module", "Names"), [(f"`{key}`", names[key]) for key in sorted(names)]),
        markdown.paragraphs(
            "All other modules, names and members are internal and can change in any release."
        ),
    ]


def index() -> str:
    parts = [
        "# Python API",
        *described(docstrings.parse(onceflow.__doc__), ""),
        markdown.paragraphs(
            "The pages below describe every public class, and Python's `help()` shows the same "
            "text. Programs do not create instances of a class that is shown without a module "
            "path: they get them from the app, and use the class only in "
            "[type annotations](../typing.md). `onceflow.__version__` is the installed version. "
            "See also "
            "[Exceptions](exceptions.md), [Settings](settings.md) and "
            "[Faust compatibility](../faust.md)."
        ),
    ]
    for page in PAGES:
        rows = [
            (linked(f"`{each.name}`", ""), markdown.inline(each.value.__doc__.splitlines()[0]))
            for each in page.classes
        ]
        parts += [f"## [{page.title}]({page.file})", markdown.table(("Class", "Summary"), rows)]
    aliases = [(f"`onceflow.{name}`", text) for name, text in ALIASES.items()]
    parts += ["## Type aliases", markdown.table(("Alias", "Description"), aliases)]
    return markdown.page(*parts, *public_api_section())


def pages() -> dict[str, str]:
    found = {"reference/api.md": index()}
    for page in PAGES:
        sections = [part for each in page.classes for part in class_section(each)]
        title = f"# Python API: {page.title[0].lower()}{page.title[1:]}"
        found[f"reference/{page.file}"] = markdown.page(title, *introduction(page), *sections)
    return found
