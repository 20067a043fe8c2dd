import jakarta.jms.Connection;
import jakarta.jms.Destination;
import jakarta.jms.JMSException;
import jakarta.jms.MessageProducer;
import jakarta.jms.Session;
import jakarta.jms.TextMessage;
import org.apache.activemq.ActiveMQConnectionFactory;

/**
 * Sends one text message with a property, then closes the connection without closing the session
 * first.
 *
 * <p>Usage: {@code java PlainProducer URL QUEUE}.
 */
public final class PlainProducer {
    public static void main(String[] arguments) throws JMSException {
        ActiveMQConnectionFactory connectionFactory = new ActiveMQConnectionFactory(arguments[0]);
        Connection connection = connectionFactory.createConnection();
        Session session = connection.createSession(false, Session.AUTO_ACKNOWLEDGE);
        Destination destination = session.createQueue(arguments[1]);
        MessageProducer producer = session.createProducer(destination);
        TextMessage message = session.createTextMessage("the expected body");
        message.setStringProperty("headname", "remoteB");
        producer.send(message);
        connection.close();
        System.out.println("sent " + message.getJMSMessageID());
    }
}
