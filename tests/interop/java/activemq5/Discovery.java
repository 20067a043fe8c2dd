import java.net.URI;
import javax.jms.Connection;
import javax.jms.Session;
import org.apache.activemq.ActiveMQConnectionFactory;
import org.apache.activemq.broker.BrokerService;
import org.apache.activemq.broker.TransportConnector;

/**
 * Runs an ActiveMQ broker that announces itself to the group {@code activemq} and updates its
 * failover clients.
 * Meanwhile, a client discovers a broker of the group {@code corriere} and sends it a message.
 * Exits when standard input is closed. It uses multicast, so run it only in a network namespace.
 */
public final class Discovery {
    public static void main(String[] arguments) throws Exception {
        BrokerService broker = new BrokerService();
        broker.setBrokerName("activemq");
        broker.setPersistent(false);
        broker.setUseJmx(false);
        broker.setUseShutdownHook(false);
        TransportConnector connector = broker.addConnector("tcp://127.0.0.1:61616");
        connector.setDiscoveryUri(new URI("multicast://default?group=activemq"));
        connector.setUpdateClusterClients(true);
        broker.start();
        // As if another broker had joined the network.
        connector.getPeerBrokers().add(arguments[0]);

        String url = "discovery:(multicast://default?group=corriere)";
        Connection connection = new ActiveMQConnectionFactory(url).createConnection();
        Session session = connection.createSession(false, Session.AUTO_ACKNOWLEDGE);
        session.createProducer(session.createQueue("found")).send(session.createTextMessage("from Java"));
        connection.close();
        System.out.println("sent");

        while (System.in.read() != -1) {
            // Wait for end of input.
        }
        Runtime.getRuntime().halt(0);
    }
}
