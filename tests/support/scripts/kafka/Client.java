import static java.nio.charset.StandardCharsets.UTF_8;

import com.fasterxml.jackson.databind.JsonNode;
import com.fasterxml.jackson.databind.ObjectMapper;
import com.fasterxml.jackson.databind.node.ArrayNode;
import com.fasterxml.jackson.databind.node.ObjectNode;
import java.io.IOException;
import java.net.InetAddress;
import java.net.ServerSocket;
import java.net.Socket;
import java.time.Duration;
import java.util.*;
import org.apache.kafka.clients.admin.*;
import org.apache.kafka.clients.consumer.KafkaConsumer;
import org.apache.kafka.clients.producer.internals.BuiltInPartitioner;
import org.apache.kafka.common.*;
import org.apache.kafka.common.acl.*;
import org.apache.kafka.common.config.ConfigResource;
import org.apache.kafka.common.quota.*;
import org.apache.kafka.common.resource.*;
import org.apache.kafka.common.serialization.ByteArrayDeserializer;

/**
 * Makes Kafka's Java client available to the tests. Each TCP connection carries one JSON request,
 * which is answered with {"ok": result} or {"error": text}. Bytes are in Base64.
 *
 * <p>Usage: Client PORT BROKERS
 */
public final class Client {
    private static final ObjectMapper JSON = new ObjectMapper();
    private static final Duration TIMEOUT = Duration.ofSeconds(60);

    private final Map<String, Object> settings;
    private final Admin admin;

    private Client(String brokers) {
        settings = Map.of(
            "bootstrap.servers", brokers,
            "default.api.timeout.ms", (int) TIMEOUT.toMillis(),
            // Moves on from a paused broker.
            "request.timeout.ms", 10_000,
            "enable.metrics.push", false,
            "metric.reporters", "");
        admin = Admin.create(settings);
    }

    public static void main(String[] args) throws IOException {
        var client = new Client(args[1]);
        var loopback = InetAddress.getByName("127.0.0.1");
        try (var listener = new ServerSocket(Integer.parseInt(args[0]), 128, loopback)) {
            while (true) {
                var socket = listener.accept();
                new Thread(() -> client.serve(socket)).start();
            }
        }
    }

    private void serve(Socket socket) {
        try (socket) {
            var request = JSON.readTree(socket.getInputStream().readAllBytes());
            var response = JSON.createObjectNode();
            try {
                response.putPOJO("ok", handle(request));
            } catch (Exception error) {
                response.put("error", error.toString());
            }
            socket.getOutputStream().write(JSON.writeValueAsBytes(response));
        } catch (IOException error) {
            System.err.println("the test stopped waiting: " + error);
        }
    }

    private Object handle(JsonNode request) throws Exception {
        String topic = request.path("topic").asText();
        int partitions = request.path("partitions").asInt();
        return switch (request.path("op").asText()) {
            case "brokers" -> admin.describeCluster().nodes().get().size();
            case "create" -> {
                short replicas = request.get("replicas").shortValue();
                var created = new NewTopic(topic, partitions, replicas).configs(config(request));
                yield admin.createTopics(List.of(created)).all().get();
            }
            case "assign" -> {
                var replicas = new HashMap<Integer, List<Integer>>();
                for (var brokers : request.get("replicas")) {
                    replicas.put(replicas.size(), List.of(JSON.treeToValue(brokers, Integer[].class)));
                }
                yield admin.createTopics(List.of(new NewTopic(topic, replicas).configs(config(request)))).all().get();
            }
            case "quota" -> {
                var client = new ClientQuotaEntity(Map.of("client-id", request.get("client").asText()));
                var rate = new ClientQuotaAlteration.Op("producer_byte_rate", request.get("rate").asDouble());
                yield admin.alterClientQuotas(List.of(new ClientQuotaAlteration(client, List.of(rate)))).all().get();
            }
            case "grow" -> admin.createPartitions(Map.of(topic, NewPartitions.increaseTo(partitions))).all().get();
            case "delete" -> admin.deleteTopics(List.of(topic)).all().get();
            case "configure" -> configure(topic, config(request));
            case "describe" -> describe(topic).stream()
                .map(partition -> Map.of(
                    "leader", partition.leader() == null ? -1 : partition.leader().id(),
                    "in_sync", partition.isr().size()))
                .toList();
            case "count" -> count(topic);
            case "read" -> read(topic);
            case "deny" -> admin.createAcls(List.of(denial(request))).all().get();
            case "allow" -> admin.deleteAcls(List.of(denial(request).toFilter())).all().get().size();
            case "partition" -> {
                var result = new ArrayList<Integer>();
                for (var key : request.get("keys")) {
                    byte[] bytes = key.asText().getBytes(UTF_8);
                    result.add(BuiltInPartitioner.partitionForKey(bytes, partitions));
                }
                yield result;
            }
            default -> throw new IllegalArgumentException("unknown request: " + request);
        };
    }

    private static Map<String, String> config(JsonNode request) {
        var config = new HashMap<String, String>();
        request.get("config").forEach(pair -> config.put(pair.get(0).asText(), pair.get(1).asText()));
        return config;
    }

    private Void configure(String topic, Map<String, String> config) throws Exception {
        var changes = new ArrayList<AlterConfigOp>();
        config.forEach((name, value) ->
            changes.add(new AlterConfigOp(new ConfigEntry(name, value), AlterConfigOp.OpType.SET)));
        var resource = new ConfigResource(ConfigResource.Type.TOPIC, topic);
        return admin.incrementalAlterConfigs(Map.of(resource, changes)).all().get();
    }

    /** A topic with any ACL is closed to everything that no ACL allows, so one denial is enough. */
    private static AclBinding denial(JsonNode request) {
        String topic = request.get("topic").asText();
        return new AclBinding(
            new ResourcePattern(ResourceType.TOPIC, topic, PatternType.LITERAL),
            new AccessControlEntry("User:*", "*", AclOperation.ALL, AclPermissionType.DENY));
    }

    private List<TopicPartitionInfo> describe(String topic) throws Exception {
        return admin.describeTopics(List.of(topic)).allTopicNames().get().get(topic).partitions();
    }

    private List<TopicPartition> partitions(String topic) throws Exception {
        return describe(topic).stream().map(info -> new TopicPartition(topic, info.partition())).toList();
    }

    private long count(String topic) throws Exception {
        var latest = new HashMap<TopicPartition, OffsetSpec>();
        partitions(topic).forEach(partition -> latest.put(partition, OffsetSpec.latest()));
        return admin.listOffsets(latest).all().get().values().stream().mapToLong(end -> end.offset()).sum();
    }

    private ArrayNode read(String topic) throws Exception {
        var config = new HashMap<>(settings);
        // Closing waits for the last fetch.
        config.put("fetch.max.wait.ms", 10);
        var bytes = new ByteArrayDeserializer();
        var records = JSON.createArrayNode();
        try (var consumer = new KafkaConsumer<>(config, bytes, bytes)) {
            var partitions = partitions(topic);
            consumer.assign(partitions);
            consumer.seekToBeginning(partitions);
            var ends = consumer.endOffsets(partitions);
            long deadline = System.nanoTime() + TIMEOUT.toNanos();
            while (partitions.stream().anyMatch(each -> consumer.position(each) < ends.get(each))) {
                if (System.nanoTime() > deadline) {
                    throw new IllegalStateException("could not read up to " + ends);
                }
                for (var record : consumer.poll(Duration.ofMillis(100))) {
                    ObjectNode json = records.addObject()
                        .put("partition", record.partition())
                        .put("offset", record.offset())
                        .put("timestamp", record.timestamp())
                        .put("key", record.key())
                        .put("body", record.value());
                    var headers = json.putArray("headers");
                    record.headers().forEach(header -> headers.addArray().add(header.key()).add(header.value()));
                }
            }
        }
        return records;
    }
}
