"""Write the generated pages of the manual: ``make reference``, or ``ARGS=api`` for one module."""

from __future__ import annotations

import sys

from reference.registry import DOCS, GENERATORS, generated


def main(generators: list[str]) -> None:
    if unknown := sorted(set(generators) - set(GENERATORS)):
        sys.exit(f"Unknown generator: {', '.join(unknown)}. Choose from: {', '.join(GENERATORS)}.")
    for generator in generators or GENERATORS:
        for path, text in generated(generator).items():
            if not path.exists() or path.read_text("utf-8") != text:
                path.parent.mkdir(parents=True, exist_ok=True)
                path.write_text(text, "utf-8")
                print(f"wrote {path.relative_to(DOCS.parents[1])}")


if __name__ == "__main__":
    main(sys.argv[1:])
