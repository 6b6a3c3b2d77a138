"""``reference/deployment-rules.md``, from the rules of the deployment plan."""

from __future__ import annotations

from onceflow.decisions.deployment.rules import RULES, Method
from reference.markdown import page

INTRODUCTION = """
# Deployment rules

`onceflow check` applies these rules to [plan a deployment](../deploying-changes.md). The plan uses
the last method on this page that any change needs. A change with an entry under "Accept" counts as
safe for a rolling restart if `ignore_diagnostics` has that entry.
"""


def pages() -> dict[str, str]:
    parts = [INTRODUCTION]
    for method in [each for each in Method if each is not Method.FIRST_START]:
        rows = ["| Kind | Change | Effect | Accept |", "|---|---|---|---|"]
        rows += [
            f"| `{kind}` | {rule.change} | {rule.effect} "
            f"| {rule.diagnostic and f'`{rule.diagnostic}:TABLE`'} |"
            for kind, rule in RULES.items()
            if rule.method is method
        ]
        parts += [f"## {method.label.capitalize()}", "\n".join(rows)]
    return {"reference/deployment-rules.md": page(*parts)}
