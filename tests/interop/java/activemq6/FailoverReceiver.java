import jakarta.jms.Connection;
import jakarta.jms.JMSException;
import jakarta.jms.MessageConsumer;
import jakarta.jms.Session;
import jakarta.jms.TextMessage;
import jakarta.jms.TransactionRolledBackException;
import org.apache.activemq.ActiveMQConnectionFactory;

/**
 * Receives COUNT text messages over a failover transport, one per transaction.
 *
 * <p>Prints {@code committed TEXT}, {@code rolled back TEXT} or {@code failed TEXT ERROR} for each
 * commit, and {@code exception ERROR} for each call of the exception listener.
 *
 * <p>Usage: {@code java FailoverReceiver URL QUEUE COUNT}.
 */
public final class FailoverReceiver {
    public static void main(String[] arguments) throws Exception {
        int count = Integer.parseInt(arguments[2]);
        Connection connection = new ActiveMQConnectionFactory(arguments[0]).createConnection();
        connection.setExceptionListener(exception -> print("exception " + exception));
        connection.start();
        Session session = connection.createSession(true, Session.SESSION_TRANSACTED);
        MessageConsumer consumer = session.createConsumer(session.createQueue(arguments[1]));
        int committed = 0;
        // An in-doubt commit may have succeeded, so also stop when the queue stays empty.
        int emptyPolls = 0;
        while (committed < count && emptyPolls < 4) {
            TextMessage message = (TextMessage) consumer.receive(5_000);
            if (message == null) {
                emptyPolls++;
                continue;
            }
            emptyPolls = 0;
            Thread.sleep(4);
            try {
                session.commit();
                committed++;
                print("committed " + message.getText());
            } catch (TransactionRolledBackException exception) {
                print("rolled back " + message.getText());
            } catch (JMSException exception) {
                print("failed " + message.getText() + " " + exception);
            }
        }
        connection.close();
    }

    private static void print(String line) {
        synchronized (System.out) {
            System.out.println(line);
            System.out.flush();
        }
    }
}
