import io.confluent.connect.avro.AvroConverter;
import io.confluent.connect.json.JsonSchemaConverter;
import io.confluent.connect.protobuf.ProtobufConverter;
import io.confluent.kafka.schemaregistry.ParsedSchema;
import io.confluent.kafka.schemaregistry.SchemaProvider;
import io.confluent.kafka.schemaregistry.avro.AvroSchemaProvider;
import io.confluent.kafka.schemaregistry.client.MockSchemaRegistryClient;
import io.confluent.kafka.schemaregistry.json.JsonSchemaProvider;
import io.confluent.kafka.schemaregistry.protobuf.ProtobufSchemaProvider;
import java.math.BigDecimal;
import java.nio.ByteBuffer;
import java.util.Base64;
import java.util.Date;
import java.util.HashMap;
import java.util.LinkedHashMap;
import java.util.List;
import java.util.Map;
import java.util.function.Supplier;
import org.apache.kafka.connect.data.Decimal;
import org.apache.kafka.connect.data.Schema;
import org.apache.kafka.connect.data.SchemaBuilder;
import org.apache.kafka.connect.data.Struct;
import org.apache.kafka.connect.data.Time;
import org.apache.kafka.connect.data.Timestamp;
import org.apache.kafka.connect.storage.Converter;

/**
 * Prints what Kafka Connect's converters write for each type that Connect has.
 *
 * <p>A line has the converter, the type, where the value stands, and in base64 the schema and the
 * data. values.tsv has the lines, so that no test needs this program. To write them anew, compile
 * and run it with Confluent's kafka-connect-avro-converter, kafka-connect-json-schema-converter and
 * kafka-connect-protobuf-converter, and all that these need: {@code java -cp 'jars/*' Written.java >
 * values.tsv}.
 */
public final class Written {
    private static final long NOON = 1_782_907_200_123L;
    private static final long DAY = 86_400_000L;
    private static final Map<String, Supplier<SchemaBuilder>> TYPES = new LinkedHashMap<>();
    private static final Map<String, Object> VALUES = new LinkedHashMap<>();

    private static void type(String name, Supplier<SchemaBuilder> schema, Object value) {
        TYPES.put(name, schema);
        VALUES.put(name, value);
    }

    static {
        type("int8", SchemaBuilder::int8, (byte) -8);
        type("int16", SchemaBuilder::int16, (short) -16);
        type("int32", SchemaBuilder::int32, -32);
        type("int64", SchemaBuilder::int64, Long.MIN_VALUE);
        type("float32", SchemaBuilder::float32, 0.5f);
        type("float64", SchemaBuilder::float64, 0.1);
        type("boolean", SchemaBuilder::bool, true);
        type("string", SchemaBuilder::string, "ä");
        type("bytes", SchemaBuilder::bytes, ByteBuffer.wrap(new byte[] {-1, 0, 5}));
        type("decimal", () -> Decimal.builder(2), new BigDecimal("-19.99"));
        type("oracle", () -> Decimal.builder(127), new BigDecimal("5").setScale(127));
        type("date", org.apache.kafka.connect.data.Date::builder, new Date(NOON / DAY * DAY));
        type("time", Time::builder, new Date(NOON % DAY));
        type("timestamp", Timestamp::builder, new Date(NOON));
        type("array", () -> SchemaBuilder.array(Schema.INT32_SCHEMA), List.of(1, 2));
        Schema note = Schema.OPTIONAL_STRING_SCHEMA;
        type("map", () -> SchemaBuilder.map(Schema.STRING_SCHEMA, note), Map.of("a", "b"));
        type("numbers", () -> SchemaBuilder.map(Schema.INT32_SCHEMA, note), Map.of(7, "b"));
        Supplier<SchemaBuilder> line =
                () -> SchemaBuilder.struct().name("shop.Line").field("count", Schema.INT64_SCHEMA);
        type("struct", line, new Struct(line.get().build()).put("count", 3L));
    }

    private static void print(
            Converter converter, MockSchemaRegistryClient client, String kind, String... options)
            throws Exception {
        Map<String, Object> settings = new HashMap<>(Map.of("schema.registry.url", "mock://written"));
        for (String option : options) {
            settings.put(option, true);
        }
        converter.configure(settings, false);
        for (String name : TYPES.keySet()) {
            SchemaBuilder own = TYPES.get(name).get();
            SchemaBuilder optional = TYPES.get(name).get().optional();
            Object value = VALUES.get(name);
            Schema whole = own.build();
            Schema row = SchemaBuilder.struct().name("Row")
                    .field("own", whole).field("given", optional.build())
                    .field("absent", optional.build())
                    .field("usual", withDefault(TYPES.get(name).get(), value)).build();
            Struct full = new Struct(row);
            for (String field : List.of("own", "given", "usual")) {
                full.put(field, of(row.field(field).schema(), value));
            }
            for (Map.Entry<String, Object[]> each : Map.of(
                    "whole", new Object[] {whole, of(whole, value)},
                    "fields", new Object[] {row, full}).entrySet()) {
                String topic = kind + name + each.getKey();
                Object[] pair = each.getValue();
                if (kind.startsWith("PROTOBUF") && pair[0] == whole && !standsAlone(whole)) {
                    continue;
                }
                byte[] data = converter.fromConnectData(topic, (Schema) pair[0], pair[1]);
                ParsedSchema schema = client.getSchemaById(ByteBuffer.wrap(data, 1, 4).getInt());
                System.out.println(String.join("\t", kind, name, each.getKey(),
                        text(schema.canonicalString().getBytes("UTF-8")),
                        text(java.util.Arrays.copyOfRange(data, 5, data.length))));
            }
        }
    }

    /** Return whether the converter for Protobuf takes a value that is in no record. */
    private static boolean standsAlone(Schema schema) {
        return schema.type() == Schema.Type.STRUCT
                || schema.type().isPrimitive() && schema.name() == null;
    }

    /** Return a value for a schema: a struct belongs to one, and bytes are read once. */
    private static Object of(Schema schema, Object value) {
        if (value instanceof ByteBuffer) {
            return ((ByteBuffer) value).duplicate();
        }
        return value instanceof Struct ? new Struct(schema).put("count", 3L) : value;
    }

    private static Schema withDefault(SchemaBuilder schema, Object value) {
        return schema.type() == Schema.Type.STRUCT ? schema.build() : schema.defaultValue(of(null, value)).build();
    }

    private static String text(byte[] content) {
        return Base64.getEncoder().encodeToString(content);
    }

    public static void main(String[] arguments) throws Exception {
        List<SchemaProvider> known = List.of(
                new AvroSchemaProvider(), new JsonSchemaProvider(), new ProtobufSchemaProvider());
        MockSchemaRegistryClient client = new MockSchemaRegistryClient(known);
        print(new AvroConverter(client), client, "AVRO");
        print(new JsonSchemaConverter(client), client, "JSON");
        print(new ProtobufConverter(client), client, "PROTOBUF");
        print(new ProtobufConverter(client), client, "PROTOBUF optional", "optional.for.nullables");
        print(new ProtobufConverter(client), client, "PROTOBUF wrapped", "wrapper.for.nullables");
    }
}
