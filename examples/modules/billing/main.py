"""The entry point. In examples/modules, run: onceflow worker billing.main:app."""

import onceflow
from billing.ledger import Ledger
from billing.rating import Rating


def create_app(cents_per_unit: int = 10) -> onceflow.App:
    """Return a new application with all its services."""
    app = onceflow.App("billing", strict=True)
    rating = Rating(app, cents_per_unit)
    Ledger(app, rating.rated)
    return app


app = create_app()
