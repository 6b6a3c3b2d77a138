"""A run of the sink application of which every connection of every worker can be cut."""

from __future__ import annotations

from contextlib import ExitStack

from harness.consensus.fault_cluster import DecisionWatch, HostedOne, ThreeMembers, listed
from harness.consensus.links import Passage
from harness.kafka.proxy import KafkaProxy
from harness.loop_thread import LoopThread
from harness.sinks.fault_run import SinkRun, through
from harness.waiting import until


class Network:
    """What stands between one worker and the servers that it uses.

    Attributes:
        kafka: the proxy before the brokers.
        databases: the passages before the database servers, by server.
        environ: what the worker needs to come through.
    """

    def __init__(self, kafka, databases, stores):
        self.kafka = kafka
        self.databases = databases
        self.environ = {"FAULT_BROKER": through(kafka.bootstrap)}
        for store in stores:
            if store.server is not None:
                self.environ |= store.environ_through(databases[store.server].port)


class SystemsRun(SinkRun):
    """The run; a context manager.

    Args:
        members: how many members the group has that keeps the record, 1 or 3.
    """

    def __init__(self, kafka, directory, *stores, members=3, **options):
        super().__init__(kafka, directory, *stores, **options)
        self._members = ThreeMembers if members > 1 else HostedOne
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
        databases = {server: Passage(server.process.port) for server in self.servers}
        for passage in databases.values():
            self.loop.run(passage.open())
            self._stack.callback(lambda passage=passage: self.loop.run(passage.close()))
        proxy = self._stack.enter_context(KafkaProxy(self.bootstrap))
        self.networks[name] = Network(proxy, databases, self.stores)
        return self.networks[name].environ

    def wait_resolved(self):
        """Wait until the record has nothing in doubt.

        An owner whose successor died before it told the group is found by a scan: once a minute,
        from when its lease has run out.
        """
        until(lambda: not listed(self.group.endpoints)["transactions"], self.tails)

    def problems(self):
        return super().problems() + self.watch.final()
