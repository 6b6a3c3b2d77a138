"""Durable storage for both engines: the segmented log, hard state and snapshots."""

from onceflow_consensus.storage.disk import OsDisk
from onceflow_consensus.storage.durable_log import DurableLog, LogWriter, WriteRequest

__all__ = ["DurableLog", "LogWriter", "OsDisk", "WriteRequest"]
