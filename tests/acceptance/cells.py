"""The cells of the suite: every application under every condition."""

from acceptance.applications import APPLICATIONS
from acceptance.conditions import CONDITIONS

CELLS = [f"{application}-{condition}" for application in APPLICATIONS for condition in CONDITIONS]

TARGET = "acceptance.simulated:run_cell"
SEED = 0
"""The seed for which the known faults are listed. Some of them are races."""
