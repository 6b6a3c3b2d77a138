import com.fasterxml.jackson.annotation.*;
import com.fasterxml.jackson.databind.*;
import com.sun.net.httpserver.*;
import java.io.IOException;
import java.net.InetSocketAddress;
import java.nio.ByteBuffer;
import java.util.*;
import java.util.concurrent.Executors;
import org.apache.iceberg.*;
import org.apache.iceberg.catalog.*;
import org.apache.iceberg.data.*;
import org.apache.iceberg.data.Record;
import org.apache.iceberg.data.parquet.*;
import org.apache.iceberg.exceptions.*;
import org.apache.iceberg.expressions.Expressions;
import org.apache.iceberg.inmemory.InMemoryCatalog;
import org.apache.iceberg.io.*;
import org.apache.iceberg.parquet.Parquet;
import org.apache.iceberg.rest.*;
import org.apache.iceberg.rest.RESTCatalogProperties.SnapshotMode;
import org.apache.iceberg.rest.requests.*;
import org.apache.iceberg.types.Comparators;
import org.apache.iceberg.util.*;

/**
 * A REST catalog with the namespace "tests", and a client of it that reads and maintains tables.
 *
 * <p>The arguments are the port, and the client's properties as JSON. The catalog is served under
 * /v1, and the client under /client/ACTION/TABLE.
 */
public class Lake {
  static final Namespace TESTS = Namespace.of("tests");
  static final InMemoryCatalog catalog = new InMemoryCatalog();
  static final RESTCatalog client = new RESTCatalog();
  static final ObjectMapper json = new ObjectMapper();

  interface Route {
    Object answer(String[] path, String query, byte[] body) throws IOException;
  }

  public static void main(String[] arguments) throws IOException {
    json.setVisibility(PropertyAccessor.FIELD, JsonAutoDetect.Visibility.ANY);
    json.setPropertyNamingStrategy(PropertyNamingStrategies.KEBAB_CASE);
    json.disable(DeserializationFeature.FAIL_ON_UNKNOWN_PROPERTIES);
    RESTSerializers.registerAll(json);
    catalog.initialize("lake", Map.of("warehouse", "s3://lake"));
    catalog.createNamespace(TESTS);
    var address = new InetSocketAddress("127.0.0.1", Integer.parseInt(arguments[0]));
    var server = HttpServer.create(address, 0);
    server.setExecutor(Executors.newCachedThreadPool());
    server.createContext("/v1/", exchange -> respond(exchange, Lake::serveCatalog));
    server.createContext("/client/", exchange -> respond(exchange, Lake::serveClient));
    server.start();
    client.initialize("client", json.readValue(arguments[1], Map.class));
    System.out.println("lake ready");
  }

  static void respond(HttpExchange exchange, Route route) throws IOException {
    var uri = exchange.getRequestURI();
    var body = exchange.getRequestBody().readAllBytes();
    int status = 200;
    Object answer;
    try {
      answer = route.answer(uri.getPath().split("/"), uri.getQuery(), body);
    } catch (Throwable error) {
      status = error instanceof CommitFailedException ? 409
          : error instanceof AlreadyExistsException ? 409
          : error instanceof NoSuchTableException ? 404 : 500;
      if (status == 500) error.printStackTrace();
      var type = error.getClass().getSimpleName();
      answer = Map.of("error", Map.of("code", status, "type", type, "message", error.toString()));
    }
    try (exchange) {
      var bytes = json.writeValueAsBytes(answer);
      exchange.sendResponseHeaders(status, bytes.length);
      exchange.getResponseBody().write(bytes);
    }
  }

  static Object serveCatalog(String[] path, String query, byte[] body) throws IOException {
    if (path[2].equals("config")) return Map.of("defaults", Map.of(), "overrides", Map.of());
    if (path.length == 5) {
      var request = json.readValue(body, CreateTableRequest.class);
      return CatalogHandlers.createTable(catalog, TESTS, request);
    }
    var name = TableIdentifier.of(path[3], path[5]);
    if (body.length > 0) {
      var request = json.readValue(body, UpdateTableRequest.class);
      return CatalogHandlers.updateTable(catalog, name, request);
    }
    var mode = "snapshots=refs".equals(query) ? SnapshotMode.REFS : SnapshotMode.ALL;
    return CatalogHandlers.loadTable(catalog, name, mode);
  }

  static Object serveClient(String[] path, String query, byte[] body) throws IOException {
    var table = client.loadTable(TableIdentifier.of(TESTS, path[3]));
    return switch (path[2]) {
      case "read" -> toPlain(toList(IcebergGenerics.read(table).select(query.split(",")).build()));
      case "audit" -> audit(table);
      case "compact" -> compact(table);
      default -> throw new IllegalArgumentException(path[2]);
    };
  }

  /** Reports rows in a wrong partition, and values whose file a filtered scan would skip. */
  static List<String> audit(Table table) throws IOException {
    var problems = new ArrayList<String>();
    var columns = table.schema().columns();
    for (var task : toList(table.newScan().planFiles())) {
      var key = new PartitionKey(task.spec(), table.schema());
      var order = Comparators.forType(task.spec().partitionType());
      for (var record : readFile(table, task.file())) {
        var row = new InternalRecordWrapper(table.schema().asStruct()).wrap(record);
        key.partition(row);
        if (order.compare(key, task.partition()) != 0) {
          problems.add("a row of " + key + " is in " + task.partition());
        }
        for (int at = 0; at < columns.size(); at++) {
          var column = columns.get(at);
          var value = row.get(at, Object.class);
          if (column.type().isPrimitiveType() && !isPlanned(table, task, column.name(), value)) {
            problems.add("a scan misses " + column.name() + " = " + value);
          }
        }
      }
    }
    return problems;
  }

  static boolean isPlanned(Table table, FileScanTask task, String column, Object value)
      throws IOException {
    var filter = value == null ? Expressions.isNull(column)
        : NaNUtil.isNaN(value) ? Expressions.isNaN(column) : Expressions.equal(column, value);
    return toList(table.newScan().filter(filter).planFiles()).stream()
        .anyMatch(each -> each.file().location().equals(task.file().location()));
  }

  /** Rewrites each partition as one file, and expires all snapshots but the newest. */
  static Map<String, Integer> compact(Table table) throws IOException {
    var tasks = toList(table.newScan().planFiles());
    var rewrite = table.newRewrite().validateFromSnapshot(table.currentSnapshot().snapshotId());
    StructLikeMap<List<Record>> partitions = StructLikeMap.create(table.spec().partitionType());
    for (var task : tasks) {
      var rows = partitions.computeIfAbsent(task.partition(), key -> new ArrayList<>());
      rows.addAll(readFile(table, task.file()));
      rewrite.deleteFile(task.file());
    }
    for (var partition : partitions.entrySet()) {
      var location = table.locationProvider().newDataLocation(UUID.randomUUID() + ".parquet");
      DataWriter<Record> writer = Parquet.writeData(table.io().newOutputFile(location))
          .forTable(table)
          .withPartition(partition.getKey())
          .createWriterFunc(type -> GenericParquetWriter.create(table.schema(), type))
          .build();
      try (writer) {
        for (var row : partition.getValue()) writer.write(row);
      }
      rewrite.addFile(writer.toDataFile());
    }
    rewrite.commit();
    var expiry = table.expireSnapshots().expireOlderThan(Long.MAX_VALUE).retainLast(1);
    int expired = expiry.apply().size();
    expiry.commit();
    return Map.of("rewritten", tasks.size(), "expired", expired);
  }

  static List<Record> readFile(Table table, DataFile file) throws IOException {
    return toList(Parquet.read(table.io().newInputFile(file))
        .project(table.schema())
        .createReaderFunc(type -> GenericParquetReaders.buildReader(table.schema(), type))
        .build());
  }

  static <T> List<T> toList(CloseableIterable<T> items) throws IOException {
    try (items) {
      var list = new ArrayList<T>();
      items.forEach(list::add);
      return list;
    }
  }

  /** Converts a value for JSON: bytes become hexadecimal, and types that JSON lacks become text. */
  static Object toPlain(Object value) {
    var members = new LinkedHashMap<Object, Object>();
    if (value instanceof Record row) {
      for (var field : row.struct().fields()) members.put(field.name(), row.getField(field.name()));
      return toPlain(members);
    }
    if (value instanceof Map<?, ?> map) {
      map.forEach((key, each) -> members.put(toPlain(key), toPlain(each)));
      return members;
    }
    if (value instanceof List<?> list) return list.stream().map(Lake::toPlain).toList();
    if (value instanceof ByteBuffer buffer) return toPlain(ByteBuffers.toByteArray(buffer));
    if (value instanceof byte[] bytes) return HexFormat.of().formatHex(bytes);
    if (value instanceof java.math.BigDecimal decimal) return decimal.toPlainString();
    boolean isJson = value == null || value instanceof Number || value instanceof Boolean;
    return isJson ? value : value.toString();
  }
}
