import com.mongodb.client.MongoClient;
import com.mongodb.client.MongoClients;
import com.mongodb.client.MongoDatabase;

/** Writes the events that writers.rs expects. Arguments: URI DATABASE. */
final class MongoWriterTest {
  public static void main(String[] args) throws Exception {
    try (var client = MongoClients.create(args[0]);
        var session = client.startSession()) {
      var db = client.getDatabase(args[1]);
      Checks.Action emit = () -> MongoWriter.emit(session, db, "refused", null, null);
      Checks.assertRefused("no transaction", emit);

      session.startTransaction();
      MongoWriter.emit(session, db, "aborted", "clé", null);
      session.abortTransaction();
      Checks.assertRefused("no transaction", emit);

      session.startTransaction();
      Checks.assertRefused("name", () -> MongoWriter.emit(session, db, "a\u00a0b", null, null));
      Checks.assertRefused("key", () -> MongoWriter.emit(session, db, "a", "é".repeat(128), null));
      Checks.assertRefused("codec", () -> MongoWriter.emit(session, db, "a", "clé", new Object()));
      MongoWriter.emit(session, db, "unkeyed", null, null);
      session.commitTransaction();
      Checks.assertRefused("no transaction", emit);

      for (int step = 1; step <= 10; step++) {
        commit(client, db, "stepped", "clé", step);
      }
      Checks.race(() -> commit(client, db, "raced", "hot", null));
    }
  }

  private static void commit(
      MongoClient client, MongoDatabase db, String name, String key, Object payload) {
    try (var session = client.startSession()) {
      session.withTransaction(
          () -> {
            MongoWriter.emit(session, db, name, key, payload);
            return null;
          });
    }
  }
}
