import kafka.Kafka;
import kafka.tools.StorageTool;

/**
 * Formats the data directory if it is new, then runs the broker. Kafka's own scripts would start a
 * JVM for each step.
 *
 * <p>Usage: Broker PROPERTIES USER PASSWORD
 */
public final class Broker {
    private static final String CLUSTER_ID = "dG9hLW91dGJveC10ZXN0cw";

    public static void main(String[] args) {
        String login = "=[name=" + args[1] + ",password=" + args[2] + "]";
        String[] format = {
            "format", "--ignore-formatted", "--cluster-id", CLUSTER_ID, "--config", args[0],
            "--add-scram", "SCRAM-SHA-256" + login, "--add-scram", "SCRAM-SHA-512" + login,
        };
        int status = StorageTool.execute(format, System.out);
        if (status != 0) {
            System.exit(status);
        }
        Kafka.main(new String[] {args[0]});
    }
}
