import java.math.BigDecimal;
import java.sql.Connection;
import java.sql.DriverManager;
import java.sql.SQLException;
import java.util.regex.Pattern;
import tools.jackson.databind.json.JsonMapper;

/**
 * Saves an order and its event in one PostgreSQL or MySQL transaction.
 *
 * <pre>
 * toa-outbox init --store postgres://localhost/shop --ordered
 * mvn compile dependency:copy-dependencies
 * java -cp 'target/classes:target/dependency/*' SqlWriter jdbc:postgresql://localhost/shop 7
 * </pre>
 */
public final class SqlWriter {
  private static final JsonMapper JSON = new JsonMapper();
  private static final Pattern VALID_NAME = Pattern.compile("[^\\p{Z}\\p{Cc}*/]{1,128}");

  /**
   * Writes an event in the connection's transaction. In an ordered outbox, a trigger numbers the
   * events of each key. The key may be null.
   */
  static void emit(Connection connection, String name, String key, Object payload)
      throws SQLException {
    if (connection.getAutoCommit()) {
      throw new IllegalStateException("emit: no transaction: call setAutoCommit(false) first");
    }
    if (!VALID_NAME.matcher(name).matches()) {
      throw new IllegalArgumentException(
          "emit: name must be 1 to 128 characters without whitespace, * or /: " + name);
    }
    boolean isPostgres = connection.getMetaData().getDatabaseProductName().equals("PostgreSQL");
    var json = isPostgres ? "?::json" : "?";
    var sql = "INSERT INTO outbox (name, msg_key, payload) VALUES (?, ?, " + json + ")";
    try (var insert = connection.prepareStatement(sql)) {
      insert.setString(1, name);
      insert.setString(2, key);
      insert.setString(3, JSON.writeValueAsString(payload));
      insert.executeUpdate();
    }
  }

  record Order(long id, String item, BigDecimal total) {}

  static void place(Connection connection, Order order) throws SQLException {
    connection.setAutoCommit(false);
    var sql = "INSERT INTO orders (id, item, total) VALUES (?, ?, ?)";
    try (var insert = connection.prepareStatement(sql)) {
      insert.setLong(1, order.id());
      insert.setString(2, order.item());
      insert.setBigDecimal(3, order.total());
      insert.executeUpdate();
      emit(connection, "placed", Long.toString(order.id()), order);
      connection.commit();
    } catch (SQLException | RuntimeException error) {
      connection.rollback();
      throw error;
    }
  }

  public static void main(String[] args) throws SQLException {
    if (args.length != 2) {
      throw new IllegalArgumentException("usage: SqlWriter JDBC_URL ORDER_ID");
    }
    try (var connection = DriverManager.getConnection(args[0]);
        var create = connection.createStatement()) {
      create.execute(
          "CREATE TABLE IF NOT EXISTS orders (id bigint PRIMARY KEY, item text, total decimal(12, 2))");
      place(connection, new Order(Long.parseLong(args[1]), "Thé vert 🍵", new BigDecimal("19.90")));
    }
  }
}
