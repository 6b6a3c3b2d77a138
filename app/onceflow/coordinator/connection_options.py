"""How to reach a group: addresses, its name, TLS files and a token; and how its errors are mapped.

Imports of the group's transport stand in the functions, so that a command line which only shows
its help stays quick.
"""

from __future__ import annotations

from collections.abc import Generator
from contextlib import contextmanager
from pathlib import Path
from typing import TYPE_CHECKING

from onceflow.errors import (
    ConfigError,
    DataAtRisk,
    InvariantViolation,
    OnceflowError,
    StorageFailed,
    Unreachable,
)

if TYPE_CHECKING:
    from onceflow.settings import Settings
    from onceflow_consensus.client import ClientOptions
    from onceflow_consensus.transport.addresses import TlsFiles

DEFAULT_CLUSTER = "onceflow"

TLS_FILES = ("tls.crt", "tls.key", "ca.crt")
"""Names in a folder of TLS files, as Kubernetes and cert-manager give them."""


def client_options(settings: Settings, timeout_s: float) -> ClientOptions | None:
    """Return the options for reaching the group that the settings name; None if they name none."""
    if settings.coordinator is None:
        return None
    token_file, folder = settings.coordinator_token_file, settings.coordinator_tls
    return options_of(
        settings.coordinator,
        settings.coordinator_cluster,
        None if token_file is None else Path(token_file),
        None if folder is None else Path(folder),
        timeout_s,
    )


def options_of(
    endpoints: str, cluster: str, token_file: Path | None, tls: Path | None, timeout_s: float
) -> ClientOptions:
    """Return the options for reaching a group; ``endpoints`` are addresses with commas between."""
    from onceflow_consensus.client import ClientOptions  # noqa: PLC0415 - see above
    from onceflow_consensus.transport.addresses import parse_address  # noqa: PLC0415

    with told():
        return ClientOptions(
            cluster_id=cluster,
            addresses=[parse_address(each.strip()) for each in endpoints.split(",")],
            token=read_token(token_file),
            tls=tls_files(tls),
            timeout_s=timeout_s,
        )


def tls_files(folder: Path | None) -> TlsFiles | None:
    """Return the TLS files of a folder, None without one; they are read where they are used."""
    from onceflow_consensus.transport.addresses import TlsFiles  # noqa: PLC0415 - see above

    if folder is None:
        return None
    certificate, key, authority = (folder / name for name in TLS_FILES)
    return TlsFiles(certificate, key, authority)


def read_token(file: Path | None) -> str:
    """Return the token in a file, empty without a file."""
    if file is None:
        return ""
    # This package holds the replicated group, which most commands never need.
    from onceflow_consensus.text_decoding import text_of  # noqa: PLC0415

    try:
        token = text_of(file.read_bytes()).strip()
    except (OSError, ValueError) as error:
        raise ConfigError(
            f"The token file {file} cannot be read ({error}). Nothing was changed. Check the "
            "path, the file's content and its permissions."
        ) from error
    if not token:
        raise ConfigError(
            f"The token file {file} is empty. Nothing was changed. Write the token to the file."
        )
    return token


@contextmanager
def told() -> Generator[None]:
    """Turn errors of the replicated group into ours, by the reaction that they need."""
    from onceflow_consensus import errors  # noqa: PLC0415 - see above

    try:
        yield
    except (errors.InvalidOptions, errors.ConfChangeRefused) as error:
        raise ConfigError(str(error)) from error
    except errors.StorageLocked as error:
        raise ConfigError(str(error)) from error
    except (errors.StorageCorrupt, errors.StorageUnknown, errors.SnapshotUnreadable) as error:
        raise DataAtRisk(str(error)) from error
    except errors.StorageFailed as error:
        raise StorageFailed(str(error)) from error
    except errors.GroupUnreachable as error:
        raise Unreachable(str(error)) from error
    except errors.RequestRefused as error:
        raise ConfigError(str(error)) from error
    except errors.ConsensusError as error:
        raise OnceflowError(str(error)) from error
    except errors.InvariantViolation as error:
        raise InvariantViolation(str(error)) from error
