"""The tables at the end of ``deploying-changes.md``, from the rules of the deployment plan."""

from __future__ import annotations

from onceflow.decisions.deployment.rules import RULES, Method
from reference.markdown import page
from reference.registry import DOCS

PAGE = "deploying-changes.md"
END_OF_PROSE = "<!-- Edit only the text above this line. -->"


def pages() -> dict[str, str]:
    prose = (DOCS / PAGE).read_text("utf-8").partition(END_OF_PROSE)[0]
    parts = [prose + END_OF_PROSE]
    for method in [each for each in Method if any(each is rule.method for rule in RULES.values())]:
        rows = ["| Kind | Change | Effect | Accept |", "|---|---|---|---|"]
        rows += [
            f"| `{kind}` | {rule.change} | {rule.effect} "
            f"| {rule.diagnostic and f'`{rule.diagnostic}`'} |"
            for kind, rule in RULES.items()
            if rule.method is method
        ]
        parts += [f"### {method.label.capitalize()}", "\n".join(rows)]
    return {PAGE: page(*parts)}
