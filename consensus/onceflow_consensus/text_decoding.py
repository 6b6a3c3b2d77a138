"""Decodes text files, including those that Windows editors save with a BOM or as UTF-16."""

from __future__ import annotations

import json


class EncodingError(ValueError):
    """A file cannot be decoded as text. The message says which encoding to use."""


def decode_text(data: bytes) -> str:
    """Decode a file in UTF-8, UTF-16 or UTF-32, and normalise its line endings to line feeds."""
    encoding = json.detect_encoding(data)
    try:
        text = data.decode(encoding)
    except UnicodeDecodeError as error:
        line = error.object.count(b"\n", 0, error.start) + 1
        raise EncodingError(
            f"line {line} is not {encoding.removesuffix('-sig').upper()} ({error.reason}, byte "
            f"0x{error.object[error.start]:02x}); save the file as UTF-8"
        ) from error
    if "\0" in text:
        raise EncodingError("it contains NUL bytes, which are not text; save it as UTF-8")
    return text.replace("\r\n", "\n").replace("\r", "\n")
