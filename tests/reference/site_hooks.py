"""Hooks of MkDocs, so that the same Markdown works on GitHub and in the site."""

from __future__ import annotations

import re
from pathlib import Path

from mkdocs.config.defaults import MkDocsConfig
from mkdocs.structure.files import File, Files


def on_files(files: Files, config: MkDocsConfig) -> Files:
    """Add ``CHANGELOG.md``, which lies outside of ``app/docs``."""
    text = Path(config.config_file_path).with_name("CHANGELOG.md").read_text("utf-8")
    files.append(File.generated(config, "changelog.md", content=text.replace("](app/docs/", "](")))
    return files


def on_page_content(html: str, **_: object) -> str:
    """Remove the backslash that GitHub needs before a ``|`` in code within a table."""
    return re.sub(r"<td\b.*?</td>", lambda cell: cell[0].replace(r"\|", "|"), html)
