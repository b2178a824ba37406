import static com.mongodb.client.model.Filters.eq;
import static com.mongodb.client.model.Updates.combine;
import static com.mongodb.client.model.Updates.inc;
import static com.mongodb.client.model.Updates.setOnInsert;
import static java.nio.charset.StandardCharsets.UTF_8;

import com.mongodb.client.ClientSession;
import com.mongodb.client.MongoClients;
import com.mongodb.client.MongoDatabase;
import com.mongodb.client.model.FindOneAndUpdateOptions;
import com.mongodb.client.model.ReturnDocument;
import java.math.BigDecimal;
import java.util.UUID;
import java.util.concurrent.ThreadLocalRandom;
import java.util.regex.Pattern;
import org.bson.BsonBinary;
import org.bson.Document;
import org.bson.RawBsonDocument;

/**
 * Saves an order and its event in one MongoDB transaction.
 *
 * <pre>
 * toa-outbox init --store 'mongodb://localhost/shop?replicaSet=rs0' --ordered orders_outbox
 * mvn compile dependency:copy-dependencies
 * java -cp 'target/classes:target/dependency/*' MongoWriter 'mongodb://localhost/?replicaSet=rs0' shop 7
 * </pre>
 */
public final class MongoWriter {
  private static final String OUTBOX = "orders_outbox";
  private static final Pattern VALID_NAME = Pattern.compile("[^\\p{Z}\\p{Cc}*/]{1,128}");

  /**
   * Writes an event in the session's transaction. Events with the same key are numbered in commit
   * order. The key may be null.
   */
  static void emit(
      ClientSession session, MongoDatabase db, String name, String key, Object payload) {
    if (!session.hasActiveTransaction()) {
      throw new IllegalStateException("emit: no transaction: call it inside withTransaction");
    }
    if (!VALID_NAME.matcher(name).matches()) {
      throw new IllegalArgumentException(
          "emit: name must be 1 to 128 characters without whitespace, * or /: " + name);
    }
    if (key != null && (key.isEmpty() || key.getBytes(UTF_8).length > 255)) {
      throw new IllegalArgumentException("emit: key must be null or 1 to 255 bytes");
    }
    // Encode first, so that an invalid payload does not use up a sequence number.
    var fields = new Document("name", name).append("payload", payload).append("key", key);
    var event = new RawBsonDocument(fields, db.getCodecRegistry().get(Document.class));
    var row =
        new Document("_id", new BsonBinary(uuid7()))
            .append("lane", ThreadLocalRandom.current().nextInt(128))
            .append("published", false)
            .append("pending", System.currentTimeMillis())
            .append("event", event);
    if (key != null) {
      // Concurrent transactions conflict on the counter, and withTransaction retries the loser.
      // All rows of a key share the counter's lane, so that one relay delivers them.
      var keys = db.getCollection(OUTBOX + "_keys");
      var next = combine(inc("seq", 1L), setOnInsert("lane", row.get("lane")));
      var upsert = new FindOneAndUpdateOptions().upsert(true).returnDocument(ReturnDocument.AFTER);
      var counter = keys.findOneAndUpdate(session, eq("_id", key), next, upsert);
      row.append("key", key).append("seq", counter.get("seq")).append("lane", counter.get("lane"));
    }
    db.getCollection(OUTBOX).insertOne(session, row);
  }

  /** Returns a UUIDv7 (RFC 9562): a random UUID that starts with the time and the version. */
  private static UUID uuid7() {
    var random = UUID.randomUUID();
    long prefix = (System.currentTimeMillis() << 16) | 0x7000;
    return new UUID(
        prefix | (random.getMostSignificantBits() & 0xfff), random.getLeastSignificantBits());
  }

  static void place(ClientSession session, MongoDatabase db, Document order) {
    session.withTransaction(
        () -> {
          db.getCollection("orders").insertOne(session, order);
          emit(session, db, "placed", order.get("_id").toString(), order);
          return null;
        });
  }

  public static void main(String[] args) {
    if (args.length != 3) {
      throw new IllegalArgumentException("usage: MongoWriter URI DATABASE ORDER_ID");
    }
    var order =
        new Document("_id", Long.parseLong(args[2]))
            .append("item", "Thé vert 🍵")
            .append("total", new BigDecimal("19.90"));
    try (var client = MongoClients.create(args[0]);
        var session = client.startSession()) {
      place(session, client.getDatabase(args[1]), order);
    }
  }
}
