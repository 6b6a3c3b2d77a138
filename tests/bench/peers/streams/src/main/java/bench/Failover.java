package bench;

import java.time.Duration;
import java.util.Properties;
import org.apache.kafka.clients.consumer.ConsumerConfig;
import org.apache.kafka.common.serialization.Serdes;
import org.apache.kafka.streams.CloseOptions;
import org.apache.kafka.streams.KafkaStreams;
import org.apache.kafka.streams.StreamsConfig;
import org.apache.kafka.streams.ThreadMetadata;
import org.apache.kafka.streams.Topology;
import org.apache.kafka.streams.processor.api.ContextualProcessor;
import org.apache.kafka.streams.processor.api.Record;
import org.apache.kafka.streams.state.KeyValueStore;
import org.apache.kafka.streams.state.Stores;

/**
 * The work of {@code apps/failover.py}, with one standby replica. The arguments are those of {@link
 * WindowedTotals}. Every second, it prints its numbers of running tasks, warm stores and all stores.
 */
public final class Failover {
  /** The default of {@code acceptable.recovery.lag}. */
  private static final long WARM_LAG = 10_000;

  private static final class Increment extends ContextualProcessor<String, String, String, String> {
    @Override
    public void process(Record<String, String> event) {
      KeyValueStore<String, String> rows = context().getStateStore("rows");
      String row = rows.get(event.key());
      String value = Long.toString(row == null ? 0 : Long.parseLong(row, 1, 37, 10) + 1);
      rows.put(event.key(), '"' + "0".repeat(36 - value.length()) + value + '"');
      context().forward(event.withValue(event.value() + " " + value));
    }
  }

  private static Properties settings(String[] arguments) {
    Properties settings = new Properties();
    settings.put(StreamsConfig.BOOTSTRAP_SERVERS_CONFIG, arguments[0]);
    settings.put(StreamsConfig.APPLICATION_ID_CONFIG, arguments[3]);
    settings.put(StreamsConfig.STATE_DIR_CONFIG, arguments[5]);
    settings.put(StreamsConfig.DEFAULT_KEY_SERDE_CLASS_CONFIG, Serdes.StringSerde.class);
    settings.put(StreamsConfig.DEFAULT_VALUE_SERDE_CLASS_CONFIG, Serdes.StringSerde.class);
    settings.put(StreamsConfig.PROCESSING_GUARANTEE_CONFIG, StreamsConfig.EXACTLY_ONCE_V2);
    settings.put(StreamsConfig.NUM_STANDBY_REPLICAS_CONFIG, 1);
    // With the defaults, a new instance would get two stores every ten minutes.
    settings.put(StreamsConfig.PROBING_REBALANCE_INTERVAL_MS_CONFIG, 60_000);
    settings.put(StreamsConfig.MAX_WARMUP_REPLICAS_CONFIG, 12);
    // These are onceflow's defaults.
    settings.put(ConsumerConfig.SESSION_TIMEOUT_MS_CONFIG, 10_000);
    settings.put(ConsumerConfig.HEARTBEAT_INTERVAL_MS_CONFIG, 500);
    return settings;
  }

  private static String status(KafkaStreams streams) {
    if (streams.state() != KafkaStreams.State.RUNNING) {
      return "0 0 0";
    }
    ThreadMetadata thread = streams.metadataForLocalThreads().iterator().next();
    var lags =
        streams.allLocalStorePartitionLags().values().stream()
            .flatMap(store -> store.values().stream())
            .toList();
    long warm = lags.stream().filter(lag -> lag.offsetLag() <= WARM_LAG).count();
    return thread.activeTasks().size() + " " + warm + " " + lags.size();
  }

  public static void main(String[] arguments) throws InterruptedException {
    var rows = Stores.persistentKeyValueStore("rows");
    Topology topology =
        new Topology()
            .addSource("in", arguments[1])
            .addProcessor("increment", Increment::new, "in")
            .addStateStore(
                Stores.keyValueStoreBuilder(rows, Serdes.String(), Serdes.String()), "increment")
            .addSink("out", arguments[2], "increment");
    KafkaStreams streams = new KafkaStreams(topology, settings(arguments));
    // By default, the tasks of a stopped instance would wait for the session timeout.
    CloseOptions leave =
        CloseOptions.groupMembershipOperation(CloseOptions.GroupMembershipOperation.LEAVE_GROUP)
            .withTimeout(Duration.ofSeconds(30));
    Runtime.getRuntime().addShutdownHook(new Thread(() -> streams.close(leave)));
    streams.start();
    while (!streams.state().hasStartedOrFinishedShuttingDown()) {
      try {
        System.out.println("status " + status(streams));
      } catch (RuntimeException error) { // A rebalance can close a task while its lag is read.
        System.out.println("status 0 0 0 " + error);
      }
      Thread.sleep(1_000);
    }
  }
}
