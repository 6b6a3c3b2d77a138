"""User files are read as Windows editors save them, or rejected with the reason."""

from __future__ import annotations

import codecs
import subprocess
from pathlib import Path

import pytest

from onceflow.coordinator.connection_options import read_token
from onceflow.errors import ConfigError
from onceflow.http.access_control import HttpSecurity
from onceflow.settings import HttpExposure, Settings
from onceflow_consensus.errors import InvalidOptions
from onceflow_consensus.testing import datadriven_cases, trace_judge
from onceflow_consensus.testing.operation_history import (
    UncheckableHistoryError,
    parse_history,
    run_history_checker,
)
from onceflow_consensus.transport.addresses import TlsFiles, create_server_tls_context

SAVED = {
    "lines of Windows": lambda text: text.replace("\n", "\r\n").encode(),
    "lines of old Macs": lambda text: text.replace("\n", "\r").encode(),
    "marked UTF-8": lambda text: text.encode("utf-8-sig"),
    "Notepad's Unicode": lambda text: text.replace("\n", "\r\n").encode("utf-16"),
    "big-endian": lambda text: codecs.BOM_UTF16_BE + text.encode("utf-16-be"),
    "UTF-16 without a mark": lambda text: text.encode("utf-16-le"),
    "big-endian without a mark": lambda text: text.encode("utf-16-be"),
    "UTF-32 without a mark": lambda text: text.encode("utf-32-le"),
    "UTF-32": lambda text: text.encode("utf-32"),
}
UNREADABLE = {
    "a code page": (lambda text: text.encode("cp1252"), "line 1 is not UTF-8"),
    "zeros after a crash": (lambda text: text.encode() + bytes(8), "NUL bytes"),
    "half a character": (lambda text: text.encode("utf-16")[:-1], "is not UTF-16"),
}

TOKEN = "0123456789abcdef"


def settings_of(file):
    return Settings.load({}, {}, file).worker_id


def http_token_of(file):
    return HttpSecurity.from_settings(
        token=None,
        token_file=str(file),
        tls_cert=None,
        tls_key=None,
        exposure=HttpExposure.REFUSE,
    ).token


READERS = {
    "settings": (settings_of, '# für die Kasse\nworker_id = "till-1"\n', "till-1"),
    "the group's token": (read_token, f"{TOKEN}\n", TOKEN),
    "the status page's token": (http_token_of, f"{TOKEN}\n", TOKEN),
}


@pytest.mark.parametrize("saved", SAVED)
@pytest.mark.parametrize("reader", READERS)
def test_a_file_is_read_however_it_was_saved(tmp_path, reader, saved):
    read, text, result = READERS[reader]
    file = tmp_path / "file"
    file.write_bytes(SAVED[saved](text))
    assert read(file) == result


@pytest.mark.parametrize("saved", UNREADABLE)
@pytest.mark.parametrize("reader", READERS)
def test_a_file_that_cannot_be_read_names_its_encoding(tmp_path, reader, saved):
    read, text, _ = READERS[reader]
    save, cause = UNREADABLE[saved]
    file = tmp_path / "file"
    file.write_bytes(save("# ü " + text))
    with pytest.raises(ConfigError, match=f"{cause}.*save (it|the file) as UTF-8") as refused:
        read(file)
    assert refused.value.exit_code == 2


def said(directive):
    return directive.input_text


HISTORY = "\n".join(
    f'{{"process":"Zoë","type":"{kind}","op":"write","key":"k\u2028","value":1,"time":{time}}}'
    for time, kind in enumerate(("invoke", "ok"))
)
CHECKS = {
    "a history": (
        lambda name: run_history_checker("history", lambda found: (0, str(len(found))), [name]),
        HISTORY,
    ),
    "a case": (
        lambda name: datadriven_cases.main(
            datadriven_cases.CaseFileType("echo", lambda: said, str.strip), [name]
        ),
        "# Zoë\nsay\nZoë\n----\nZoë\n",
    ),
    "a trace": (
        lambda name: trace_judge.main([name]),
        '{"tag":"other","who":"Zoë\u2028"}\n',
    ),
}


@pytest.mark.parametrize("check", CHECKS)
def test_files_of_checkers_are_read_however_they_were_saved(tmp_path, capsys, check):
    run, text = CHECKS[check]
    file = tmp_path / "file"

    def verdict(data):
        file.write_bytes(data)
        code = run(str(file))
        return code, capsys.readouterr()

    expected = verdict(text.encode())
    for save in SAVED.values():
        assert verdict(save(text)) == expected
    for save, cause in UNREADABLE.values():
        code, said = verdict(save(text.replace("\u2028", "")))
        assert (code, cause in said.err) == (2, True)


def test_an_encrypted_key_is_rejected_instead_of_prompting(tmp_path):
    certificates = Path(__file__).parents[2] / "harness" / "certificates" / "ours"
    certificate, key = certificates / "tls.crt", tmp_path / "tls.key"
    encrypt = ["openssl", "pkcs8", "-topk8", "-passout", "pass:x", "-out", key, "-in"]
    subprocess.run([*encrypt, certificates / "tls.key"], check=True, timeout=60)
    with pytest.raises(ConfigError, match=r"key .* is encrypted.*openssl pkey"):
        HttpSecurity("", certificate, key).context()
    with pytest.raises(InvalidOptions, match=r"key is encrypted.*openssl pkey"):
        create_server_tls_context(TlsFiles(certificate, key, certificates / "ca.crt"))


@pytest.mark.parametrize("time", ["Infinity", "NaN", "1e999", "true", "null", '"1"'])
def test_a_history_with_unusable_times_names_the_line(time):
    with pytest.raises(UncheckableHistoryError, match="line 1: the time is not a number"):
        parse_history(f'{{"process":1,"type":"invoke","op":"read","key":1,"time":{time}}}')
