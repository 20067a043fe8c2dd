import javax.jms.QueueRequestor;
import javax.jms.Session;
import javax.jms.TextMessage;
import org.apache.activemq.ActiveMQConnectionFactory;

/** Places an order over OpenWire with ActiveMQ's JMS client. Usage: java Order.java [HOST:PORT] */
public class Order {
    public static void main(String[] args) throws Exception {
        var address = args.length > 0 ? args[0] : "127.0.0.1:61616";
        var connection = new ActiveMQConnectionFactory("tcp://" + address).createQueueConnection();
        try {
            connection.start();
            var session = connection.createQueueSession(false, Session.AUTO_ACKNOWLEDGE);
            var orders = new QueueRequestor(session, session.createQueue("orders"));
            var reply = orders.request(session.createTextMessage("{\"customer\": \"java\", \"quantity\": 2}"));
            System.out.println(((TextMessage) reply).getText());
        } finally {
            connection.close();
        }
    }
}
