import jakarta.jms.Connection;
import jakarta.jms.MessageConsumer;
import jakarta.jms.Session;
import jakarta.jms.TextMessage;
import org.apache.activemq.ActiveMQConnectionFactory;

/**
 * Prints {@code waiting} when its consumer is open, and then {@code received TEXT} or {@code timed
 * out}.
 *
 * <p>Usage: {@code java ReceiveOne URL QUEUE}.
 */
public final class ReceiveOne {
    public static void main(String[] arguments) throws Exception {
        Connection connection = new ActiveMQConnectionFactory(arguments[0]).createConnection();
        connection.start();
        Session session = connection.createSession(false, Session.AUTO_ACKNOWLEDGE);
        MessageConsumer consumer = session.createConsumer(session.createQueue(arguments[1]));
        System.out.println("waiting");
        TextMessage message = (TextMessage) consumer.receive(120_000);
        System.out.println(message == null ? "timed out" : "received " + message.getText());
        // Closing the connection would block while no broker is available.
        Runtime.getRuntime().halt(0);
    }
}
