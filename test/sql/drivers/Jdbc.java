import java.sql.DriverManager;
import java.sql.SQLException;
import java.sql.SQLWarning;

/** JDBC through the SQL port. ../drivers.test.ts explains the output. */
public class Jdbc {
  static void print(SQLWarning warning) {
    for (; warning != null; warning = warning.getNextWarning()) System.out.println("INFO:  " + warning.getMessage());
  }

  public static void main(String[] args) throws SQLException {
    try (var session = DriverManager.getConnection(args[0], args[1], args[2])) {
      var statement = session.createStatement();
      statement.execute("call greet()");
      print(statement.getWarnings());

      // The driver prepares a statement on the server at its fifth use.
      var insert = session.prepareStatement("insert into docs (id) values (?)");
      for (int number = 0; number < 6; number++) {
        insert.setString(1, "prepared " + number);
        insert.executeUpdate();
        print(insert.getWarnings());
      }
      System.out.println("committed prepared");
      var prepared = statement.executeQuery("select from pg_prepared_statements where statement like 'insert%'");
      System.out.println("prepared on the server: " + prepared.next());

      // The driver sends a long batch in parts, and reads the answers in between.
      session.setAutoCommit(false);
      for (int number = 0; number < 300; number++) {
        insert.setString(1, "batch " + number);
        insert.addBatch();
      }
      insert.executeBatch();
      print(insert.getWarnings());
      session.commit();
      System.out.println("committed batch");

      statement.setFetchSize(7);
      var rows = statement.executeQuery("insert into docs (id) select 'fetch ' || generate_series(1, 30) returning id");
      int count = 0;
      while (rows.next()) count++;
      print(statement.getWarnings());
      print(rows.getWarnings());
      System.out.println("read " + count);
      session.commit();
      System.out.println("committed fetch");
      print(session.getWarnings());
    }
  }
}
