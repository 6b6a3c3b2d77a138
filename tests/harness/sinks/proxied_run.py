"""A run of the sink application of which every connection of every worker can be cut."""

from __future__ import annotations

from contextlib import ExitStack

from harness.consensus.fault_cluster import (
    DecisionWatch,
    HostedSingleNode,
    ThreeNodeCluster,
    list_transactions,
)
from harness.consensus.links import SingleLinkProxy
from harness.kafka.proxy import KafkaProxy
from harness.loop_thread import LoopThread
from harness.sinks.fault_run import SinkRun, format_broker_url
from harness.waiting import until


class WorkerNetwork:
    """The proxies between one worker and the servers that it uses.

    Attributes:
        kafka: the proxy in front of the brokers.
        databases: the proxies in front of the database servers, by server.
        environ: the variables that route the worker through the proxies.
    """

    def __init__(self, kafka, databases, stores):
        self.kafka = kafka
        self.databases = databases
        self.environ = {"FAULT_BROKER": format_broker_url(kafka.bootstrap)}
        for store in stores:
            if store.server is not None:
                self.environ |= store.environ_through(databases[store.server].port)


class ProxiedRun(SinkRun):
    """A `SinkRun` with a coordinator cluster and proxied connections; a context manager.

    Args:
        members: the number of coordinator nodes, 1 or 3.
    """

    def __init__(self, kafka, directory, *stores, members=3, **options):
        super().__init__(kafka, directory, *stores, **options)
        self._members = ThreeNodeCluster if members > 1 else HostedSingleNode
        self._stack = ExitStack()
        self.networks = {}

    def __enter__(self):
        super().__enter__()
        with ExitStack() as stack:
            self.loop = stack.enter_context(LoopThread())
            folder = self.directory / "group"
            folder.mkdir()
            self.group = stack.enter_context(self._members(self.loop, folder))
            self.environ["ONCEFLOW_COORDINATOR"] = self.group.endpoints
            if self.group.token_file:
                self.environ["ONCEFLOW_COORDINATOR_TOKEN_FILE"] = str(self.group.token_file)
            self.watch = stack.enter_context(DecisionWatch(self.loop, self.group, self.scope))
            self._stack = stack.pop_all()
        return self

    def __exit__(self, *exception):
        super().__exit__(*exception)
        self._stack.__exit__(*exception)

    @property
    def servers(self):
        """The database servers."""
        return list(dict.fromkeys(store.server for store in self.stores if store.server))

    def environ_of(self, name):
        if name in self.networks:
            return self.networks[name].environ
        databases = {server: SingleLinkProxy(server.process.port) for server in self.servers}
        for passage in databases.values():
            self.loop.run(passage.open())
            self._stack.callback(lambda passage=passage: self.loop.run(passage.close()))
        proxy = self._stack.enter_context(KafkaProxy(self.bootstrap))
        self.networks[name] = WorkerNetwork(proxy, databases, self.stores)
        return self.networks[name].environ

    def wait_resolved(self):
        """Wait until the transaction log has no transaction in doubt.

        If a worker's successor died before reporting to the coordinator, a scan finds the worker's
        transactions. It runs once a minute, after the worker's lease has expired.
        """
        until(
            lambda: (
                not list_transactions(self.group.endpoints, token_file=self.group.token_file)[
                    "transactions"
                ]
            ),
            self.tails,
        )

    def problems(self):
        return super().problems() + self.watch.final()
