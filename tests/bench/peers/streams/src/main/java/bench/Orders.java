package bench;

import com.fasterxml.jackson.databind.ObjectMapper;
import com.fasterxml.jackson.databind.ObjectReader;
import com.fasterxml.jackson.databind.ObjectWriter;
import java.io.IOException;
import java.io.UncheckedIOException;
import java.time.Duration;
import java.util.List;
import org.apache.kafka.common.serialization.Serde;
import org.apache.kafka.common.serialization.Serdes;
import org.apache.kafka.common.utils.Bytes;
import org.apache.kafka.streams.KafkaStreams;
import org.apache.kafka.streams.KeyValue;
import org.apache.kafka.streams.StreamsBuilder;
import org.apache.kafka.streams.kstream.Consumed;
import org.apache.kafka.streams.kstream.Grouped;
import org.apache.kafka.streams.kstream.JoinWindows;
import org.apache.kafka.streams.kstream.KStream;
import org.apache.kafka.streams.kstream.Materialized;
import org.apache.kafka.streams.kstream.Produced;
import org.apache.kafka.streams.kstream.SessionWindows;
import org.apache.kafka.streams.kstream.StreamJoined;
import org.apache.kafka.streams.kstream.Suppressed;
import org.apache.kafka.streams.kstream.TimeWindows;
import org.apache.kafka.streams.kstream.Windowed;
import org.apache.kafka.streams.state.KeyValueStore;

/**
 * The orders application of {@code apps/orders.py}, in the DSL of Kafka Streams.
 *
 * <p>Arguments and settings are those of {@link WindowedTotals}. Input and output are the prefixes
 * of topic names, and the last argument lists the stages, separated by commas.
 */
public final class Orders {
  public record Order(String order, String customer, String product, long cents) {}

  public record Payment(String order, long cents) {}

  public record Total(long orders, long cents) {}

  private record Pair(Order order, Payment payment) {}

  private static final ObjectMapper JSON = new ObjectMapper();
  private static final Duration GRACE = Duration.ofSeconds(120);
  private static final Serde<String> TEXT = Serdes.String();
  private static final Serde<Long> NUMBER = json(Long.class);
  private static final Serde<Order> ORDER = json(Order.class);
  private static final Serde<Payment> PAYMENT = json(Payment.class);
  private static final Serde<Total> TOTAL = json(Total.class);

  private static <T> Serde<T> json(Class<T> type) {
    ObjectReader reader = JSON.readerFor(type);
    ObjectWriter writer = JSON.writerFor(type);
    return Serdes.serdeFrom(
        (topic, value) -> {
          try {
            return value == null ? null : writer.writeValueAsBytes(value);
          } catch (IOException error) {
            throw new UncheckedIOException(error);
          }
        },
        (topic, bytes) -> {
          try {
            return bytes == null ? null : reader.<T>readValue(bytes);
          } catch (IOException error) {
            throw new UncheckedIOException(error);
          }
        });
  }

  private static String name(Windowed<String> key) {
    return key.key() + "@" + key.window().start();
  }

  /** The cache is disabled, because every order must have its own result. */
  private static KStream<String, Total> totals(KStream<String, Order> orders) {
    return orders
        .groupByKey()
        .aggregate(
            () -> new Total(0, 0),
            (key, order, total) -> new Total(total.orders() + 1, total.cents() + order.cents()),
            Materialized.<String, Total, KeyValueStore<Bytes, byte[]>>with(TEXT, TOTAL)
                .withCachingDisabled())
        .toStream();
  }

  private static KStream<String, Long> sales(KStream<String, Order> orders) {
    return orders
        .groupBy((key, order) -> order.product(), Grouped.with(TEXT, ORDER))
        .windowedBy(TimeWindows.ofSizeAndGrace(Duration.ofSeconds(60), GRACE))
        .aggregate(
            () -> 0L,
            (key, order, cents) -> cents + order.cents(),
            Materialized.with(TEXT, Serdes.Long()))
        .suppress(Suppressed.untilWindowCloses(Suppressed.BufferConfig.unbounded()))
        .toStream((key, cents) -> name(key));
  }

  private static KStream<String, Long> visits(KStream<String, Order> orders) {
    return orders
        .groupByKey()
        .windowedBy(
            SessionWindows.ofInactivityGapAndGrace(Duration.ofSeconds(30), Duration.ofSeconds(5)))
        .count()
        .suppress(Suppressed.untilWindowCloses(Suppressed.BufferConfig.unbounded()))
        .toStream((key, count) -> name(key))
        .filter((key, count) -> count != null);
  }

  private static KStream<String, Long> paid(
      KStream<String, Order> orders, KStream<String, Payment> payments) {
    JoinWindows within =
        JoinWindows.ofTimeDifferenceAndGrace(Duration.ofSeconds(5), GRACE).before(Duration.ZERO);
    return orders
        .join(payments, Pair::new, within, StreamJoined.with(TEXT, ORDER, PAYMENT))
        .filter((key, pair) -> pair.order().order().equals(pair.payment().order()))
        .map((key, pair) -> KeyValue.pair(pair.order().order(), pair.payment().cents()));
  }

  public static void main(String[] arguments) {
    String input = arguments[1];
    String output = arguments[2];
    List<String> stages = List.of(arguments[7].split(","));
    StreamsBuilder builder = new StreamsBuilder();
    KStream<String, Order> orders = builder.stream(input + "-orders", Consumed.with(TEXT, ORDER));
    if (stages.contains("totals")) {
      totals(orders).to(output + "-totals", Produced.with(TEXT, TOTAL));
    }
    if (stages.contains("sales")) {
      sales(orders).to(output + "-sales", Produced.with(TEXT, NUMBER));
    }
    if (stages.contains("visits")) {
      visits(orders).to(output + "-visits", Produced.with(TEXT, NUMBER));
    }
    if (stages.contains("paid")) {
      paid(orders, builder.stream(input + "-payments", Consumed.with(TEXT, PAYMENT)))
          .to(output + "-paid", Produced.with(TEXT, NUMBER));
    }
    WindowedTotals.run(new KafkaStreams(builder.build(), WindowedTotals.settings(arguments)));
  }
}
