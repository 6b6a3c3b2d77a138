import com.fasterxml.jackson.databind.ObjectMapper;
import io.apicurio.registry.utils.converter.avro.AvroData;
import io.debezium.embedded.Connect;
import io.debezium.engine.DebeziumEngine;
import java.io.ByteArrayOutputStream;
import java.io.IOException;
import java.io.UncheckedIOException;
import java.nio.charset.StandardCharsets;
import java.util.LinkedHashMap;
import java.util.Map;
import java.util.Properties;
import org.apache.avro.generic.GenericDatumWriter;
import org.apache.avro.generic.GenericRecord;
import org.apache.avro.io.EncoderFactory;
import org.apache.kafka.connect.data.Schema;
import org.apache.kafka.connect.json.JsonConverter;
import org.apache.kafka.connect.source.SourceRecord;
import org.apache.kafka.connect.storage.SimpleHeaderConverter;

/** Runs Debezium with the name=value arguments, and prints each record in every format. */
public class Capture {
  static final ObjectMapper MAPPER = new ObjectMapper();
  static final AvroData AVRO = new AvroData(100);
  static final JsonConverter JSON = new JsonConverter();
  static final JsonConverter JSON_WITH_NULLS = new JsonConverter();
  static final SimpleHeaderConverter HEADERS = new SimpleHeaderConverter();

  public static void main(String[] arguments) {
    JSON.configure(Map.of(), false);
    JSON_WITH_NULLS.configure(Map.of("replace.null.with.default", "false"), false);
    Properties settings = new Properties();
    for (String argument : arguments) {
      String[] parts = argument.split("=", 2);
      settings.setProperty(parts[0], parts[1]);
    }
    DebeziumEngine.create(Connect.class)
        .using(settings)
        .using((boolean succeeded, String message, Throwable error) -> {
          new Exception(message, error).printStackTrace();
          System.exit(1);
        })
        .notifying(event -> print(event.value()))
        .build()
        .run();
  }

  static void print(SourceRecord record) {
    try {
      Map<String, String> headers = new LinkedHashMap<>();
      for (var each : record.headers()) {
        headers.put(each.key(), text(
            HEADERS.fromConnectHeader(record.topic(), each.key(), each.schema(), each.value())));
      }
      Map<String, Object> line = new LinkedHashMap<>();
      line.put("topic", record.topic());
      line.put("headers", headers);
      line.put("key", convert(record.keySchema(), record.key()));
      line.put("value", convert(record.valueSchema(), record.value()));
      System.out.write(MAPPER.writeValueAsBytes(line));
      System.out.println();
    } catch (IOException error) {
      throw new UncheckedIOException(error);
    }
  }

  static Map<String, Object> convert(Schema schema, Object value) throws IOException {
    if (value == null) {
      return null;
    }
    GenericRecord record = (GenericRecord) AVRO.fromConnectData(schema, value);
    ByteArrayOutputStream avro = new ByteArrayOutputStream();
    new GenericDatumWriter<GenericRecord>(record.getSchema())
        .write(record, EncoderFactory.get().directBinaryEncoder(avro, null));
    return Map.of(
        "json", text(JSON.fromConnectData("", schema, value)),
        "json_with_nulls", text(JSON_WITH_NULLS.fromConnectData("", schema, value)),
        "avro", avro.toByteArray(),
        "avro_schema", record.getSchema().toString());
  }

  static String text(byte[] bytes) {
    return bytes == null ? "" : new String(bytes, StandardCharsets.UTF_8);
  }
}
