import com.rabbitmq.client.AMQP;
import com.rabbitmq.client.Channel;
import com.rabbitmq.client.ConnectionFactory;
import io.debezium.embedded.Connect;
import io.debezium.engine.DebeziumEngine;
import java.io.IOException;
import java.nio.charset.StandardCharsets;
import java.util.Date;
import java.util.Map;
import java.util.Properties;
import org.apache.kafka.connect.json.JsonConverter;
import org.apache.kafka.connect.source.SourceRecord;

/**
 * Relays an outbox to RabbitMQ with embedded Debezium and its outbox event router.
 *
 * <p>Like the RabbitMQ sink of Debezium Server, it publishes a batch and then waits for the
 * confirms. A payload that the router yields as text is sent as it is, without a converter.
 */
public class Relay {
    static final JsonConverter CONVERTER = new JsonConverter();

    /** Arguments: RabbitMQ URI, component, offsets file, and settings as {@code name=value}. */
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
        ConnectionFactory factory = new ConnectionFactory();
        factory.setUri(args[0]);
        factory.setRequestedHeartbeat(0);
        var channel = factory.newConnection().createChannel();
        channel.confirmSelect();
        var engine = DebeziumEngine.create(Connect.class)
            .using(settings)
            .using((DebeziumEngine.CompletionCallback) (success, message, error) -> System.err.println(message))
            .notifying((batch, committer) -> {
                try {
                    for (var event : batch) {
                        publish(channel, args[1], event.value());
                        committer.markProcessed(event);
                    }
                    channel.waitForConfirmsOrDie();
                } catch (IOException error) {
                    throw new RuntimeException(error);
                }
                committer.markBatchFinished();
            })
            .build();
        engine.run();
        // The RabbitMQ connection would keep the process alive after a failure.
        System.exit(1);
    }

    /** Publishes to the exchange for the event's name, with the same properties as toa-outbox. */
    static void publish(Channel channel, String component, SourceRecord record) throws IOException {
        var id = record.headers().lastWithName("id");
        // A heartbeat has no id.
        if (id == null) {
            return;
        }
        var properties = new AMQP.BasicProperties.Builder()
            .deliveryMode(2)
            .contentType("application/json")
            .messageId(id.value().toString())
            .type(record.topic())
            .appId(component)
            .timestamp(new Date())
            .build();
        byte[] body = record.value() instanceof String text
            ? text.getBytes(StandardCharsets.UTF_8)
            : CONVERTER.fromConnectData(record.topic(), record.valueSchema(), record.value());
        channel.basicPublish(component + "." + record.topic(), "", true, properties, body);
    }
}
