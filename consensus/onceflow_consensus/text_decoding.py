"""Decodes text files, including those that Windows editors save with a BOM or as UTF-16."""

from __future__ import annotations

import codecs

_BOM_ENCODINGS = (
    (codecs.BOM_UTF8, "utf-8-sig"),
    # Check UTF-32 first, because its little-endian BOM starts with that of UTF-16.
    (codecs.BOM_UTF32_LE, "utf-32"),
    (codecs.BOM_UTF32_BE, "utf-32"),
    (codecs.BOM_UTF16_LE, "utf-16"),
    (codecs.BOM_UTF16_BE, "utf-16"),
)


class EncodingError(ValueError):
    """A file cannot be decoded as text. The message says which encoding to use."""


def decode_text(data: bytes) -> str:
    """Decode a file's content and normalise its line endings to line feeds.

    The encoding is UTF-8 unless a byte-order mark specifies another.
    """
    encoding = next((name for mark, name in _BOM_ENCODINGS if data.startswith(mark)), "utf-8")
    if encoding.startswith("utf-8") and b"\0" in data:
        raise EncodingError(
            "it contains NUL bytes and may be UTF-16 without a byte order mark; save it as UTF-8"
        )
    try:
        text = data.decode(encoding)
    except UnicodeDecodeError as error:
        line = data.count(b"\n", 0, error.start) + 1
        raise EncodingError(
            f"line {line} is not {encoding.removesuffix('-sig').upper()} ({error.reason}, byte "
            f"0x{data[error.start]:02x}); save the file as UTF-8"
        ) from error
    return text.replace("\r\n", "\n").replace("\r", "\n")
