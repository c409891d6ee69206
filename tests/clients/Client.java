import java.sql.SQLException;
import javax.sql.DataSource;

/** An application on JDBC. tests/src/applications/mod.rs describes its arguments and output. */
final class Client {
    private final DataSource pool;
    private final String name;

    private Client(DataSource pool, String name) {
        this.pool = pool;
        this.name = name;
    }

    static void run(DataSource pool, String[] arguments) {
        var client = new Client(pool, arguments[0]);
        for (int position = 1; position < arguments.length; position++) {
            int worker = position - 1;
            double silence = Double.parseDouble(arguments[position]);
            new Thread(() -> client.work(worker, silence)).start();
        }
    }

    private void work(int worker, double silence) {
        for (int number = 0; ; number++) {
            try {
                transact(worker, number, silence);
                report("committed", worker, number, "");
            } catch (SQLException error) {
                report("failed", worker, number, error.toString().replace('\n', ' '));
            }
            try {
                Thread.sleep(100);
            } catch (InterruptedException interrupted) {
                return;
            }
        }
    }

    private void transact(int worker, int number, double silence) throws SQLException {
        try (var connection = pool.getConnection();
             var insert = connection.prepareStatement("INSERT INTO commits VALUES (?, ?, ?)");
             var sleep = connection.prepareStatement("SELECT pg_sleep(?)")) {
            connection.setAutoCommit(false);
            insert.setString(1, name);
            insert.setInt(2, worker);
            insert.setInt(3, number);
            insert.execute();
            sleep.setDouble(1, silence);
            sleep.execute();
            connection.commit();
        }
    }

    private static void report(String outcome, int worker, int number, String detail) {
        System.out.println(outcome + " " + worker + " " + number + " " + System.currentTimeMillis() + " " + detail);
    }
}
