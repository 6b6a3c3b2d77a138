"""The Schema Registry client sends its token and trusts only the configured CA."""

from __future__ import annotations

import shutil
import ssl
import threading
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, HTTPServer

import pytest

from harness.programs.certificates import CertificateAuthority
from onceflow.errors import ConfigError, Unreachable
from onceflow.schemas.registry import RegistryClient


@contextmanager
def server(answer: bytes, context: ssl.SSLContext | None = None):
    """An HTTP server that answers everything alike; yields its port and what it was shown."""
    shown: list[str | None] = []

    class Handler(BaseHTTPRequestHandler):
        def do_GET(self):
            shown.append(self.headers["Authorization"])
            self.send_response(200)
            self.send_header("Content-Length", str(len(answer)))
            self.end_headers()
            self.wfile.write(answer)

        def log_message(self, *_):
            pass

    with HTTPServer(("127.0.0.1", 0), Handler) as running:
        if context is not None:
            running.socket = context.wrap_socket(running.socket, server_side=True)
        thread = threading.Thread(target=running.serve_forever, args=(0.02,))
        thread.start()
        yield running.server_port, shown
        running.shutdown()
        thread.join()


def test_tls_and_the_token_are_used(tmp_path):
    ours, others = CertificateAuthority(tmp_path, "ours"), CertificateAuthority(tmp_path, "others")
    files = ours.files("registry")
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(files.certificate, files.key)
    with server(b'["AVRO"]', context) as (port, shown):
        for authority in (ours, others):
            folder = tmp_path / f"of-{authority.certificate.stem}"
            folder.mkdir()
            shutil.copy(authority.certificate, folder / "ca.crt")
            client = RegistryClient(f"https://127.0.0.1:{port}", "a-token", str(folder))
            if authority is ours:
                client.check_connection()
            else:
                with pytest.raises(Unreachable, match="certificate"):
                    client.check_connection()
            client.close()
    assert shown == ["Bearer a-token"]


def test_a_server_that_is_not_a_registry_is_reported():
    with server(b"<html>") as (port, _):
        client = RegistryClient(f"http://me:hunter2@127.0.0.1:{port}")
        with pytest.raises(Unreachable, match=str(port)) as failed:
            client.check_connection()
        client.close()
        assert "hunter2" not in str(failed.value)


def test_a_folder_without_certificates_is_reported(tmp_path):
    with pytest.raises(ConfigError, match="schema_registry_tls"):
        RegistryClient("https://127.0.0.1:1", tls=str(tmp_path))


@pytest.mark.parametrize(
    "password", ["hunter2/x", "12/hunter2", "x@y/hunter2", "a,hunter2", "#hunter2"]
)
def test_a_login_that_would_be_misread_is_rejected_and_not_quoted(password):
    with pytest.raises(ConfigError, match="percent-encode") as refused:
        RegistryClient(f"https://me:{password}@127.0.0.1:1")
    assert "hunter2" not in str(refused.value)
    assert refused.value.__context__ is None
