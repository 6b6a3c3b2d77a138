"""A simulated Kafka broker, and simulated librdkafka clients that talk to it.

The clients have the API of confluent_kafka as far as ``onceflow.kafka`` uses it, so that package
runs unchanged in virtual time. Every request and every response is an event of the scheduler.

- The broker: ``broker`` (topics, Produce, Fetch), ``log``, ``transactions``, ``offsets``, and the
  group coordinator in ``group``, ``classic_group`` and ``incremental_group``.
- The clients: ``client`` (what all have in common), ``producer`` with ``sender``, ``consumer`` with
  ``fetcher`` and ``member``, and ``admin``.
- Between them: ``network``. Scenarios use ``cluster``.

There is one broker. Replication, leader elections, compression, ACLs and quotas are not modelled.
The tests ``tests/contract/test_kafka_*.py`` compare this package with a real broker.
"""

from onceflow.simulation.kafka.cluster import Cluster
from onceflow.simulation.kafka.log import StoredRecord
from onceflow.simulation.kafka.network import Fate, Network
from onceflow.simulation.kafka.transactions import CommittedTransaction

__all__ = ["Cluster", "CommittedTransaction", "Fate", "Network", "StoredRecord"]
