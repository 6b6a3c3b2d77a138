"""Test CAs and their certificates for 127.0.0.1, created with ``openssl``."""

from __future__ import annotations

import subprocess
from typing import TYPE_CHECKING

from onceflow_consensus.transport.addresses import TlsFiles

if TYPE_CHECKING:
    from pathlib import Path


def _openssl(*arguments: str | Path) -> None:
    subprocess.run(["openssl", *arguments], check=True, capture_output=True, timeout=60)


def create_self_signed(directory: Path, host: str) -> tuple[Path, Path]:
    """Return the files of a new certificate for a host name, and of its key."""
    certificate = directory / f"{host}.pem"
    key = directory / f"{host}.key"
    _openssl(
        "req", "-x509", "-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:P-256", "-nodes",
        "-days", "2", "-subj", f"/CN={host}", "-addext", f"subjectAltName=DNS:{host}",
        "-keyout", key, "-out", certificate,
    )  # fmt: skip
    return certificate, key


class CertificateAuthority:
    """A CA that stores its own certificate and those that it signs in ``directory``."""

    def __init__(self, directory: Path, name: str) -> None:
        self._directory, self._name = directory, name
        self.certificate = directory / f"{name}.pem"
        self._key = directory / f"{name}.key"
        _openssl(
            "req", "-x509", "-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:P-256", "-nodes",
            "-days", "2", "-subj", f"/CN={name}", "-addext", "keyUsage=critical,keyCertSign",
            "-keyout", self._key, "-out", self.certificate,
        )  # fmt: skip

    def files(
        self,
        name: str,
        trusts: CertificateAuthority | None = None,
        names: str = "IP:127.0.0.1,DNS:localhost",
    ) -> TlsFiles:
        """Issue a certificate and key for a peer that trusts ``trusts`` (default: this CA)."""
        key = self._directory / f"{self._name}-{name}.key"
        request = key.with_suffix(".csr")
        certificate = key.with_suffix(".pem")
        extensions = key.with_suffix(".ext")
        extensions.write_text(f"subjectAltName={names}\n")
        _openssl(
            "req", "-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:P-256", "-nodes",
            "-subj", f"/CN={name}", "-keyout", key, "-out", request,
        )  # fmt: skip
        _openssl(
            "x509", "-req", "-in", request, "-CA", self.certificate, "-CAkey", self._key,
            "-CAcreateserial", "-days", "2", "-extfile", extensions, "-out", certificate,
        )  # fmt: skip
        return TlsFiles(certificate, key, (trusts or self).certificate)
