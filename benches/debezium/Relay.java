import static java.nio.charset.StandardCharsets.UTF_8;

import com.rabbitmq.client.AMQP;
import com.rabbitmq.client.Channel;
import com.rabbitmq.client.ConnectionFactory;
import io.debezium.embedded.Connect;
import io.debezium.engine.DebeziumEngine;
import java.io.IOException;
import java.time.Instant;
import java.util.ArrayList;
import java.util.Date;
import java.util.List;
import java.util.Map;
import java.util.Properties;
import java.util.concurrent.ExecutionException;
import java.util.concurrent.Future;
import org.apache.kafka.clients.producer.KafkaProducer;
import org.apache.kafka.clients.producer.ProducerRecord;
import org.apache.kafka.common.serialization.ByteArraySerializer;
import org.apache.kafka.common.serialization.StringSerializer;
import org.apache.kafka.connect.json.JsonConverter;
import org.apache.kafka.connect.source.SourceRecord;

/**
 * Relays an outbox to RabbitMQ or Kafka with embedded Debezium and its outbox event router.
 *
 * <p>Like the RabbitMQ sink of Debezium Server, it sends a batch and then waits for the
 * acknowledgements. A payload that the router yields as text is sent as it is, without a converter.
 */
public class Relay {
    static final JsonConverter CONVERTER = new JsonConverter();

    /** Arguments: RabbitMQ URI or Kafka brokers, component, offsets file, and settings as {@code name=value}. */
    public static void main(String[] args) throws Exception {
        Properties settings = new Properties();
        String[][] all = {
            {"name", "relay"},
            {"topic.prefix", "bench"},
            {"snapshot.mode", "no_data"},
            {"skipped.operations", "u,d,t"},
            {"offset.storage", "org.apache.kafka.connect.storage.FileOffsetBackingStore"},
            {"offset.storage.file.filename", args[2]},
            {"offset.flush.interval.ms", "1000"},
            // The process may be suspended during a flush.
            {"offset.flush.timeout.ms", "3600000"},
            {"poll.interval.ms", "5"},
            // Nothing reads the `__debezium.context` headers.
            {"extended.headers.enabled", "false"},
            {"transforms", "outbox"},
            {"transforms.outbox.route.by.field", "name"},
            {"transforms.outbox.route.topic.replacement", "${routedByValue}"},
        };
        for (String[] setting : all) {
            settings.setProperty(setting[0], setting[1]);
        }
        for (int index = 3; index < args.length; index++) {
            String[] setting = args[index].split("=", 2);
            settings.setProperty(setting[0], setting[1]);
        }
        CONVERTER.configure(Map.of("schemas.enable", "false"), false);
        Sink sink = args[0].startsWith("amqp:") ? new RabbitSink(args[0], args[1]) : new KafkaSink(args[0], args[1]);
        var engine = DebeziumEngine.create(Connect.class)
            .using(settings)
            .using((DebeziumEngine.CompletionCallback) (success, message, error) -> System.err.println(message))
            .notifying((batch, committer) -> {
                try {
                    for (var event : batch) {
                        var id = event.value().headers().lastWithName("id");
                        // A heartbeat has no id.
                        if (id != null) {
                            sink.send(id.value().toString(), event.value());
                        }
                        committer.markProcessed(event);
                    }
                    sink.flush();
                } catch (IOException | ExecutionException error) {
                    throw new RuntimeException(error);
                }
                committer.markBatchFinished();
            })
            .build();
        engine.run();
        // The connection to the broker would keep the process alive after a failure.
        System.exit(1);
    }

    static byte[] body(SourceRecord record) {
        return record.value() instanceof String text
            ? text.getBytes(UTF_8)
            : CONVERTER.fromConnectData(record.topic(), record.valueSchema(), record.value());
    }

    /** Sends the same messages as toa-outbox. The router puts the event's name in a record's topic. */
    interface Sink {
        void send(String id, SourceRecord record) throws IOException;

        /** Waits until the broker has acknowledged all messages. */
        void flush() throws IOException, ExecutionException, InterruptedException;
    }

    static class RabbitSink implements Sink {
        final Channel channel;
        final String component;

        RabbitSink(String uri, String component) throws Exception {
            ConnectionFactory factory = new ConnectionFactory();
            factory.setUri(uri);
            factory.setRequestedHeartbeat(0);
            channel = factory.newConnection().createChannel();
            channel.confirmSelect();
            this.component = component;
        }

        public void send(String id, SourceRecord record) throws IOException {
            var properties = new AMQP.BasicProperties.Builder()
                .deliveryMode(2)
                .contentType("application/json")
                .messageId(id)
                .type(record.topic())
                .appId(component)
                .timestamp(new Date())
                .build();
            channel.basicPublish(component + "." + record.topic(), "", true, properties, body(record));
        }

        public void flush() throws IOException, InterruptedException {
            channel.waitForConfirmsOrDie();
        }
    }

    static class KafkaSink implements Sink {
        final KafkaProducer<String, byte[]> producer;
        final String component;
        final List<Future<?>> acknowledgements = new ArrayList<>();

        KafkaSink(String brokers, String component) {
            Map<String, Object> settings = Map.of(
                "bootstrap.servers", brokers,
                "acks", "all",
                "enable.idempotence", true,
                "linger.ms", 10,
                // The default holds only about a dozen events.
                "batch.size", 256 * 1024,
                // The process may be suspended during a request.
                "request.timeout.ms", 3_600_000,
                "delivery.timeout.ms", 7_200_000);
            producer = new KafkaProducer<>(settings, new StringSerializer(), new ByteArraySerializer());
            this.component = component;
        }

        public void send(String id, SourceRecord record) {
            var message = new ProducerRecord<>(component, record.key().toString(), body(record));
            String time = Instant.ofEpochMilli(System.currentTimeMillis()).toString();
            message.headers()
                .add("content-type", "application/json".getBytes(UTF_8))
                .add("toa-row", id.getBytes(UTF_8))
                .add("toa-label", record.topic().getBytes(UTF_8))
                .add("toa-component", component.getBytes(UTF_8))
                .add("toa-time", time.getBytes(UTF_8));
            acknowledgements.add(producer.send(message));
        }

        public void flush() throws ExecutionException, InterruptedException {
            producer.flush();
            for (var acknowledgement : acknowledgements) {
                acknowledgement.get();
            }
            acknowledgements.clear();
        }
    }
}
