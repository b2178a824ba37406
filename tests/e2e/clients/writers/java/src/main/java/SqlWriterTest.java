import java.sql.DriverManager;
import java.sql.SQLException;

/** Writes the events that writers.rs expects. Argument: JDBC_URL. */
final class SqlWriterTest {
  public static void main(String[] args) throws Exception {
    try (var connection = DriverManager.getConnection(args[0])) {
      Checks.assertRefused("no transaction", () -> SqlWriter.emit(connection, "a", null, null));

      connection.setAutoCommit(false);
      SqlWriter.emit(connection, "aborted", "clé", null);
      connection.rollback();

      Checks.assertRefused("name", () -> SqlWriter.emit(connection, "a\u00a0b", null, null));
      SqlWriter.emit(connection, "unkeyed", null, null);
      connection.commit();
    }
    for (int step = 1; step <= 10; step++) {
      commit(args[0], "stepped", "clé", step);
    }
    Checks.race(() -> commit(args[0], "raced", "hot", null));
  }

  private static void commit(String url, String name, String key, Object payload)
      throws SQLException {
    try (var connection = DriverManager.getConnection(url)) {
      connection.setAutoCommit(false);
      SqlWriter.emit(connection, name, key, payload);
      connection.commit();
    }
  }
}
