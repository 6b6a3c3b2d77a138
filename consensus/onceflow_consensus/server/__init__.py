"""The server: runs one node of a cluster on an asyncio event loop."""

from onceflow_consensus.server.cluster_node import start_member
from onceflow_consensus.server.node_process import run_process
from onceflow_consensus.server.options import ServerOptions, Start

__all__ = ["ServerOptions", "Start", "run_process", "start_member"]
