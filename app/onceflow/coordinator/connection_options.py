"""Builds the options for connecting to the coordinator cluster.

The module also converts errors of the consensus package into onceflow errors. The network code is
imported inside the functions, so that ``--help`` stays fast.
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
"""The file names of the certificate, the private key and the CA certificate.

Kubernetes and cert-manager use these names in a TLS directory.
"""

TOKEN_REMEDY = (
    "Pass the coordinator's token with --token-file, or set coordinator_token_file. That of an "  # noqa: S105 - no token
    "embedded coordinator is in DATADIR/coordinator/token."
)


def options_from_settings(settings: Settings, timeout_s: float) -> ClientOptions | None:
    """Return the connection options from the settings; None if no coordinator is configured."""
    if settings.coordinator is None:
        return None
    token_file, folder = settings.coordinator_token_file, settings.coordinator_tls
    return build_client_options(
        settings.coordinator,
        settings.coordinator_cluster,
        None if token_file is None else Path(token_file),
        None if folder is None else Path(folder),
        timeout_s,
    )


def build_client_options(
    endpoints: str, cluster: str, token_file: Path | None, tls: Path | None, timeout_s: float
) -> ClientOptions:
    """Build connection options; ``endpoints`` is a comma-separated list of addresses."""
    from onceflow_consensus.client import ClientOptions  # noqa: PLC0415 - see above
    from onceflow_consensus.transport.addresses import parse_address  # noqa: PLC0415

    with translate_cluster_errors():
        return ClientOptions(
            cluster_id=cluster,
            addresses=[parse_address(each.strip()) for each in endpoints.split(",")],
            token=read_token(token_file),
            tls=locate_tls_files(tls),
            timeout_s=timeout_s,
        )


def locate_tls_files(folder: Path | None) -> TlsFiles | None:
    """Return the paths of the TLS files in ``folder``, without reading the files.

    Return None if ``folder`` is None.
    """
    from onceflow_consensus.transport.addresses import TlsFiles  # noqa: PLC0415 - see above

    if folder is None:
        return None
    certificate, key, authority = (folder / name for name in TLS_FILES)
    return TlsFiles(certificate, key, authority)


def read_token(file: Path | None) -> str:
    """Read the coordinator's access token from a file. Return "" if ``file`` is None."""
    if file is None:
        return ""
    # Imported lazily, because most commands never need the consensus package.
    from onceflow_consensus.text_decoding import decode_text  # noqa: PLC0415

    try:
        token = decode_text(file.read_bytes()).strip()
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
def translate_cluster_errors() -> Generator[None]:
    """Translate errors of the consensus package into the matching onceflow errors."""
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
        lacks_token = error.reason == "NOT_AUTHENTICATED"
        raise ConfigError(f"{error}. {TOKEN_REMEDY}" if lacks_token else str(error)) from error
    except errors.ConsensusError as error:
        raise OnceflowError(str(error)) from error
    except errors.InvariantViolation as error:
        raise InvariantViolation(str(error)) from error
