"""A worker's part in a blue/green upgrade: its role, its plan, and the copying of tables.

The layers below do not import this package. They follow the `UpgradePolicy` of the epoch.
"""
