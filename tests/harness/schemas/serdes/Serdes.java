import com.fasterxml.jackson.databind.JsonNode;
import com.fasterxml.jackson.databind.ObjectMapper;
import com.google.protobuf.DescriptorProtos.FileDescriptorProto;
import com.google.protobuf.Descriptors.Descriptor;
import com.google.protobuf.Descriptors.FileDescriptor;
import com.google.protobuf.DynamicMessage;
import com.google.protobuf.Message;
import com.google.protobuf.util.JsonFormat;
import io.apicurio.registry.serde.avro.AvroKafkaDeserializer;
import io.apicurio.registry.serde.avro.AvroKafkaSerializer;
import io.apicurio.registry.serde.jsonschema.JsonSchemaKafkaDeserializer;
import io.apicurio.registry.serde.jsonschema.JsonSchemaKafkaSerializer;
import io.apicurio.registry.serde.protobuf.ProtobufKafkaDeserializer;
import io.apicurio.registry.serde.protobuf.ProtobufKafkaSerializer;
import java.io.BufferedReader;
import java.io.IOException;
import java.io.InputStream;
import java.io.InputStreamReader;
import java.io.PrintStream;
import java.nio.charset.StandardCharsets;
import java.util.Base64;
import java.util.HashMap;
import java.util.Map;
import org.apache.avro.Schema;
import org.apache.avro.generic.GenericDatumReader;
import org.apache.avro.io.DecoderFactory;
import org.apache.kafka.common.serialization.Deserializer;
import org.apache.kafka.common.serialization.Serializer;

/**
 * Writes and reads values with the serializers of Java, in the format of Confluent's.
 *
 * <p>Each line of the input is a question: write or read, the format, the topic, and in base64 the
 * schema of the program, and the value as JSON or the bytes to read. Each line of the output is an
 * answer.
 */
public final class Serdes {
    private static final ObjectMapper JSON = new ObjectMapper();
    private final Map<String, Object> settings = new HashMap<>();

    private Serdes(String url) {
        settings.put("apicurio.registry.url", url);
        settings.put("apicurio.registry.find-latest", "true");
        // It takes the label of a field that a descriptor spells out for a change of the schema.
        settings.put("apicurio.registry.serde.validation-enabled", "false");
        settings.put("apicurio.registry.serde.send-indexes", "true");
        settings.put("apicurio.registry.serde.read-indexes", "true");
        settings.put("apicurio.registry.serde.send-type-ref", "false");
        settings.put("apicurio.registry.serde.read-type-ref", "false");
    }

    public static void main(String[] arguments) throws Exception {
        // Libraries log to the standard output.
        PrintStream out = System.out;
        System.setOut(System.err);
        Serdes serdes = new Serdes(arguments[0]);
        BufferedReader in =
                new BufferedReader(new InputStreamReader(System.in, StandardCharsets.UTF_8));
        for (String line = in.readLine(); line != null; line = in.readLine()) {
            String answer;
            try {
                answer = "ok\t" + text(serdes.answer(line.split("\t")));
            } catch (Exception error) {
                error.printStackTrace();
                answer = "error\t" + text(error.toString().getBytes(StandardCharsets.UTF_8));
            }
            out.println(answer);
            out.flush();
        }
    }

    private byte[] answer(String[] question) throws Exception {
        String kind = question[1];
        String topic = question[2];
        byte[] first = Base64.getDecoder().decode(question[3]);
        byte[] second = Base64.getDecoder().decode(question[4]);
        if (question[0].equals("read")) {
            return read(kind, topic, first, second).getBytes(StandardCharsets.UTF_8);
        }
        return write(kind, topic, first, new String(second, StandardCharsets.UTF_8));
    }

    private byte[] write(String kind, String topic, byte[] schema, String value) throws Exception {
        switch (kind) {
            case "avro":
                Schema parsed =
                        new Schema.Parser().parse(new String(schema, StandardCharsets.UTF_8));
                Object datum =
                        new GenericDatumReader<Object>(parsed)
                                .read(null, DecoderFactory.get().jsonDecoder(parsed, value));
                return written(new AvroKafkaSerializer<Object>(), topic, datum);
            case "protobuf":
                DynamicMessage.Builder message = DynamicMessage.newBuilder(first(schema));
                JsonFormat.parser().merge(value, message);
                return written(new ProtobufKafkaSerializer<Message>(), topic, message.build());
            default:
                return written(
                        new JsonSchemaKafkaSerializer<JsonNode>(), topic, JSON.readTree(value));
        }
    }

    private <T> byte[] written(Serializer<T> serializer, String topic, T value) {
        try (serializer) {
            serializer.configure(settings, false);
            return serializer.serialize(topic, value);
        }
    }

    private String read(String kind, String topic, byte[] schema, byte[] value) throws Exception {
        switch (kind) {
            case "avro":
                return value(new AvroKafkaDeserializer<Object>(), topic, value).toString();
            case "protobuf":
                Generated.descriptor = first(schema);
                return JsonFormat.printer()
                        .preservingProtoFieldNames()
                        .print(value(new ProtobufKafkaDeserializer<Message>(), topic, value));
            default:
                return JSON.writeValueAsString(
                        value(new JsonSchemaKafkaDeserializer<JsonNode>(), topic, value));
        }
    }

    private <T> T value(Deserializer<T> deserializer, String topic, byte[] value) {
        Map<String, Object> reading = new HashMap<>(settings);
        if (deserializer instanceof ProtobufKafkaDeserializer) {
            reading.put(
                    "apicurio.registry.deserializer.value.return-class", Generated.class.getName());
        }
        try (deserializer) {
            deserializer.configure(reading, false);
            return deserializer.deserialize(topic, value);
        }
    }

    /** Return the first message of a schema, given as its descriptor. */
    private static Descriptor first(byte[] schema) throws Exception {
        FileDescriptorProto file = FileDescriptorProto.parseFrom(schema);
        return FileDescriptor.buildFrom(file, new FileDescriptor[0]).getMessageTypes().get(0);
    }

    /** Does what the deserializer wants of a class that protoc generates. */
    public static final class Generated {
        private static Descriptor descriptor;

        public static Message parseFrom(InputStream in) throws IOException {
            return DynamicMessage.parseFrom(descriptor, in);
        }
    }

    private static String text(byte[] content) {
        return Base64.getEncoder().encodeToString(content);
    }
}
