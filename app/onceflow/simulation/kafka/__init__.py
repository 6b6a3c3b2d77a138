"""A simulated Kafka broker, and simulated librdkafka clients that connect to it.

The clients implement the parts of the confluent_kafka API that ``onceflow.kafka`` uses. That
package therefore runs unchanged in virtual time. The simulation's scheduler delivers every request
and response.

- The broker is in ``broker`` (topics, Produce, Fetch), ``partition_log``,
  ``transaction_coordinator`` and ``group_offsets``.
- The group coordinator is in ``group_coordinator``, ``classic_group`` and ``incremental_group``.
- The producer is in ``producer`` and ``producer_sender``.
- The consumer is in ``consumer``, ``fetcher`` and ``consumer_membership``.
- The admin client is in ``admin``. The code that all clients share is in ``client_base``.
- ``network`` connects the clients to the broker.
- ``cluster`` is the entry point for test scenarios.

There is one broker. Replication, leader elections, compression, ACLs and quotas are not modelled.
The tests ``tests/contract/test_kafka_*.py`` compare this package with a real broker.
"""

from onceflow.simulation.kafka.cluster import Cluster
from onceflow.simulation.kafka.network import Fate, Network
from onceflow.simulation.kafka.partition_log import StoredRecord
from onceflow.simulation.kafka.transaction_coordinator import CommittedTransaction

__all__ = ["Cluster", "CommittedTransaction", "Fate", "Network", "StoredRecord"]
