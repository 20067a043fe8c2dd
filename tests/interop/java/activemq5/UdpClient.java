import javax.jms.*;
import org.apache.activemq.ActiveMQConnection;
import org.apache.activemq.ActiveMQConnectionFactory;
import org.apache.activemq.transport.reliable.ReliableTransport;

/** Uses ActiveMQ's UDP transport. Arguments: the broker URL. Prints one line per completed step. */
@SuppressWarnings("deprecation")
public class UdpClient {
    /** Every tenth body needs 25 datagrams. */
    static String body(int number) {
        return number + "x".repeat(number % 10 == 0 ? 100_000 : 10);
    }

    /** The default request timeout of two seconds is too short for a loaded machine. */
    static Connection connect(ConnectionFactory factory) throws JMSException {
        ActiveMQConnection connection = (ActiveMQConnection) factory.createConnection();
        connection.getTransport().narrow(ReliableTransport.class).setRequestTimeout(60_000);
        return connection;
    }

    static String receive(MessageConsumer consumer) throws JMSException {
        return ((TextMessage) consumer.receive(60_000)).getText();
    }

    public static void main(String[] arguments) throws Exception {
        ActiveMQConnectionFactory factory = new ActiveMQConnectionFactory(arguments[0]);
        Connection connection = connect(factory);
        connection.start();
        Session session = connection.createSession(false, Session.CLIENT_ACKNOWLEDGE);
        Queue orders = session.createQueue("orders");
        MessageProducer producer = session.createProducer(orders);
        for (int number = 0; number < 200; number++) {
            producer.send(session.createTextMessage(body(number)));
        }
        System.out.println("sent 200");

        MessageConsumer consumer = session.createConsumer(orders);
        for (int number = 0; number < 200; number++) {
            TextMessage message = (TextMessage) consumer.receive(60_000);
            if (!message.getText().equals(body(number))) {
                throw new AssertionError("message " + number + " differs");
            }
            if (number % 50 == 49) {
                message.acknowledge();
            }
        }
        System.out.println("received 200");
        System.out.println("large " + receive(session.createConsumer(session.createQueue("large"))).length());
        connection.close();

        // An error response arrives even if the broker then ends the connection.
        Connection first = connect(factory);
        first.setClientID("udp");
        Connection second = connect(factory);
        try {
            second.setClientID("udp");
        } catch (InvalidClientIDException expected) {
            System.out.println("rejected");
        }
        first.close();
        System.exit(0);
    }
}
