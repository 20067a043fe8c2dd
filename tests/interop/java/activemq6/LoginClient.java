import jakarta.jms.Connection;
import jakarta.jms.JMSException;

/**
 * Logs in once for each group of arguments, sends and receives a message, and prints each outcome
 * on one line.
 *
 * <p>Usage: {@code java LoginClient CA_PEM (URL USER PASSWORD CLIENT_PEM)...}. All but URL may be
 * empty.
 */
public final class LoginClient {
    public static void main(String[] arguments) throws Exception {
        for (int i = 1; i < arguments.length; i += 4) {
            try {
                Connection connection = SecureClient.factory(arguments[i], arguments[0], arguments[i + 3])
                        .createConnection(arguments[i + 1], arguments[i + 2]);
                System.out.println(SecureClient.roundTrip(connection, "orders"));
            } catch (JMSException error) {
                System.out.println(error);
            }
        }
        // Failed connections leave threads behind.
        System.exit(0);
    }
}
