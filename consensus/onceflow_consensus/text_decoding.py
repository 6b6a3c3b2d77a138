"""Text as people and their editors save it: Windows marks it, or writes it in UTF-16."""

from __future__ import annotations

import codecs

_MARKED = (
    (codecs.BOM_UTF8, "utf-8-sig"),
    # Before UTF-16, whose mark begins like its own.
    (codecs.BOM_UTF32_LE, "utf-32"),
    (codecs.BOM_UTF32_BE, "utf-32"),
    (codecs.BOM_UTF16_LE, "utf-16"),
    (codecs.BOM_UTF16_BE, "utf-16"),
)


class EncodingError(ValueError):
    """A file is not text that can be read; the message says how it is to be saved."""


def text_of(data: bytes) -> str:
    r"""Return the text of a file's content, whose lines end in ``\n`` then.

    It is UTF-8, or what its byte-order mark names.
    """
    encoding = next((name for mark, name in _MARKED if data.startswith(mark)), "utf-8")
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
