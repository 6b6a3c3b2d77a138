"""The cluster client: finds the leader, retries requests, and applies each command once."""

from onceflow_consensus.client.client import ClientOptions, GroupClient

__all__ = ["ClientOptions", "GroupClient"]
