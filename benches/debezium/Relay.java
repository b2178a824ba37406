import com.rabbitmq.client.AMQP;
import com.rabbitmq.client.ConnectionFactory;
import io.debezium.engine.ChangeEvent;
import io.debezium.engine.DebeziumEngine;
import io.debezium.engine.format.Json;
import java.nio.charset.StandardCharsets;
import java.util.Properties;

/**
 * Relays an outbox to RabbitMQ with embedded Debezium and its outbox event router. Prints the
 * number of messages published in each batch.
 */
public class Relay {
    /** Arguments: RabbitMQ URI, exchange, offsets file, and settings as {@code name=value}. */
    public static void main(String[] args) throws Exception {
        Properties settings = new Properties();
        String[][] all = {
            {"name", "relay"},
            {"topic.prefix", "bench"},
            {"skipped.operations", "u,d,t"},
            {"offset.storage", "org.apache.kafka.connect.storage.FileOffsetBackingStore"},
            {"offset.storage.file.filename", args[2]},
            {"offset.flush.interval.ms", "1000"},
            {"max.batch.size", "2048"},
            {"max.queue.size", "8192"},
            {"poll.interval.ms", "5"},
            {"transforms", "outbox"},
            {"key.converter.schemas.enable", "false"},
            {"value.converter.schemas.enable", "false"},
        };
        for (String[] setting : all) {
            settings.setProperty(setting[0], setting[1]);
        }
        for (int index = 3; index < args.length; index++) {
            String[] setting = args[index].split("=", 2);
            settings.setProperty(setting[0], setting[1]);
        }
        ConnectionFactory factory = new ConnectionFactory();
        factory.setUri(args[0]);
        // The benchmark may suspend this process.
        factory.setRequestedHeartbeat(0);
        var channel = factory.newConnection().createChannel();
        channel.confirmSelect();
        var properties = new AMQP.BasicProperties.Builder().deliveryMode(2).contentType("application/json").build();
        var engine = DebeziumEngine.create(Json.class)
            .using(settings)
            .using((DebeziumEngine.CompletionCallback) (success, message, error) -> System.err.println(message))
            .notifying((batch, committer) -> {
                int published = 0;
                for (ChangeEvent<String, String> event : batch) {
                    if (event.value() != null) {
                        byte[] body = event.value().getBytes(StandardCharsets.UTF_8);
                        try {
                            channel.basicPublish(args[1], "", properties, body);
                        } catch (java.io.IOException error) {
                            throw new RuntimeException(error);
                        }
                        published++;
                    }
                    committer.markProcessed(event);
                }
                try {
                    channel.waitForConfirmsOrDie(60000);
                } catch (java.io.IOException | java.util.concurrent.TimeoutException error) {
                    throw new RuntimeException(error);
                }
                committer.markBatchFinished();
                System.out.println("published " + published);
            })
            .build();
        engine.run();
        // The RabbitMQ connection would keep the process alive after a failure.
        System.exit(1);
    }
}
