"""Reads from the offset backup topic the facts that locate an application's stored data.

All applications run under one set of rules. But the bytes of a key decide where its state is, and
some releases wrote other bytes. This is the only module that knows which did. It turns an
application's release into facts, which workers store before they overwrite that release.

Since 0.3.0, workers store the release under whose rules they run. Earlier releases are recognized
by what their workers wrote when they took over partitions:

- 0.2.0: a worker record of revision 1.
- 0.1.3: a worker record of revision 0 with a list of tables, even if that is empty.
- 0.1.2: a worker record of revision 0 without that list.
- 0.1.1: only backups of offsets.
- 0.1.0: nothing, because it had no offset backup.
"""

from __future__ import annotations

from typing import Final, NamedTuple

from onceflow.engine.metadata import kinds
from onceflow.engine.metadata.records import MetadataRecord
from onceflow.engine.metadata.store import MetadataRecords
from onceflow.engine.metadata.values import EncodingRecord, KeyFormatRecord, StoredRelease

CURRENT_RELEASE: Final = "0.7.0"

BRIDGE_RELEASE: Final = "0.6.0"
"""The last release that can run under the rules of all earlier ones, and so finish their data."""

UPGRADE_STEPS: Final = "'onceflow docs upgrading#applications-that-began-before-040'"


class StoredFacts(NamedTuple):
    """What the stored data of an application requires. The defaults describe a new application.

    Attributes:
        has_quoted_keys: Typed keys, such as UUIDs, have JSON quotes, which decide their partitions.
        has_converted_keys: Keys behind ``group_by()`` are converted to the source's ``key_type``.
        has_unconverted_entries: An entry without a state hint may be a dict that was stored as it
            was assigned, and still needs its one conversion to the table's class.
        has_ids_without_private_fields: Ids of ``deduplicate()`` may lack private attrs fields.
        may_have_quoted_topics: Single topics may have got quoted keys because their records had
            them. See `json_key_quoting`.
    """

    has_quoted_keys: bool = False
    has_converted_keys: bool = False
    has_unconverted_entries: bool = False
    has_ids_without_private_fields: bool = False
    may_have_quoted_topics: bool = False


class AppHistory(NamedTuple):
    """The facts of an application, and the release under whose rules it has last run."""

    facts: StoredFacts
    release: str = CURRENT_RELEASE

    @property
    def had_other_rules(self) -> bool:
        return _is_before(self.release, "0.4.0")

    @property
    def sent_plain_dataclasses(self) -> bool:
        """Whether pydantic dataclasses were sent like other dataclasses, without pydantic."""
        return _is_before(self.release, "0.2.0")

    @property
    def had_local_windows(self) -> bool:
        """Whether Faust's windows took a time without a zone as the worker's local time."""
        return _is_before(self.release, "0.1.1")


NEW_APP: Final = AppHistory(StoredFacts())
"""The history of an application that has not run on onceflow, even if it has state from Faust."""

UNRECORDED_APP: Final = AppHistory(StoredFacts(may_have_quoted_topics=True), "0.1.0")
"""The history behind commit markers without metadata: that of 0.1.0, or of a lost offset backup."""

APP_WITHOUT_BACKUP: Final = AppHistory(
    StoredFacts(
        has_converted_keys=True, has_ids_without_private_fields=True, may_have_quoted_topics=True
    )
)
"""The history if nothing can be stored. All releases have given such an application these facts.

It applies to a new application too, whose second start would otherwise differ from its first.
"""


def find_history(metadata: MetadataRecords) -> AppHistory | None:
    """Return what the records of an offset backup topic show; None if no worker wrote any."""
    release = _find_release(metadata)
    if release is None:
        return None
    keys = metadata.get(kinds.KEY_FORMAT) or KeyFormatRecord(release == "0.1.3", is_inherited=True)
    # An earlier release can have run, or restored its savepoint, after the record was stored.
    stored = metadata.get(kinds.ENCODING) or EncodingRecord(may_have_quoted_topics=not any(keys))
    facts = StoredFacts(
        has_quoted_keys=keys.is_quoted,
        has_converted_keys=keys.is_inherited,
        has_unconverted_entries=stored.has_unconverted_entries or release == "0.1.3",
        has_ids_without_private_fields=stored.has_ids_without_private_fields
        or _is_before(release, "0.3.0"),
        may_have_quoted_topics=stored.may_have_quoted_topics,
    )
    return AppHistory(facts, release)


def build_history_records(history: AppHistory) -> list[MetadataRecord]:
    """Return the records that store a history. The release, which implies other facts, is last."""
    facts = history.facts
    encoding = EncodingRecord(
        facts.has_unconverted_entries,
        facts.has_ids_without_private_fields,
        facts.may_have_quoted_topics,
    )
    keys = KeyFormatRecord(facts.has_quoted_keys, facts.has_converted_keys)
    return [
        kinds.KEY_FORMAT.encode(None, keys),
        kinds.ENCODING.encode(None, encoding),
        kinds.RELEASE.encode(None, StoredRelease(history.release, is_assumption=False)),
    ]


def was_last_run_before_bridge_release(metadata: MetadataRecords) -> bool:
    """Return whether the last worker to claim partitions cannot run beside this release."""
    manifest = metadata.get(kinds.MANIFEST)
    has_claimed = bool(metadata.scan(kinds.WORKER)) or _find_release(metadata) == "0.1.1"
    return has_claimed and (manifest is None or manifest.program is None)


def _find_release(metadata: MetadataRecords) -> str | None:
    if (stored := metadata.get(kinds.RELEASE)) is not None:
        return stored.release
    for last in reversed(metadata.scan(kinds.WORKER).values()):
        return {0: "0.1.2" if last.tables is None else "0.1.3", 1: "0.2.0"}.get(last.revision)
    # A reset before the first start also backs up offsets, but without commit markers.
    markers = [each.metadata for each in metadata.scan(kinds.POSITION).values()]
    return "0.1.1" if any(each and not each.startswith("unfinished ") for each in markers) else None


def _is_before(release: str, other: str) -> bool:
    return [*map(int, release.split("."))] < [*map(int, other.split("."))]
