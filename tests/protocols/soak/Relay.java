import java.io.FileInputStream;
import java.security.KeyStore;
import java.security.cert.CertificateFactory;
import java.time.LocalTime;
import javax.jms.*;
import javax.net.ssl.SSLContext;
import javax.net.ssl.TrustManagerFactory;
import org.apache.activemq.ActiveMQConnection;
import org.apache.activemq.ActiveMQConnectionFactory;
import org.apache.activemq.transport.reliable.ReliableTransport;

/**
 * Moves messages from LANE-in to LANE-out in transactions, over TLS and over UDP, until its
 * standard input closes.
 * Arguments: the CA certificate, the password, the TLS port and the UDP port.
 */
@SuppressWarnings("deprecation")
public class Relay {
    /** A UDP client does not notice a broker that is down, so silence also makes it reconnect. */
    private static final int TIMEOUT_MILLIS = 5_000;

    public static void main(String[] arguments) throws Exception {
        KeyStore trusted = KeyStore.getInstance(KeyStore.getDefaultType());
        trusted.load(null, null);
        trusted.setCertificateEntry(
                "ca", CertificateFactory.getInstance("X.509").generateCertificate(new FileInputStream(arguments[0])));
        TrustManagerFactory trust = TrustManagerFactory.getInstance(TrustManagerFactory.getDefaultAlgorithm());
        trust.init(trusted);
        SSLContext context = SSLContext.getInstance("TLS");
        context.init(null, trust.getTrustManagers(), null);
        SSLContext.setDefault(context);

        new Thread(() -> run("java", arguments[1], "ssl://127.0.0.1:" + arguments[2])).start();
        new Thread(() -> run("udp", arguments[1], "udp://127.0.0.1:" + arguments[3])).start();
        System.in.read();
        Runtime.getRuntime().halt(0);
    }

    private static void run(String lane, String password, String url) {
        ActiveMQConnectionFactory factory = new ActiveMQConnectionFactory(lane, password, url);
        factory.setAlwaysSyncSend(true);
        factory.setCloseTimeout(1_000);
        factory.getPrefetchPolicy().setAll(10);
        // A dead letter would look lost.
        factory.getRedeliveryPolicy().setMaximumRedeliveries(-1);
        while (true) {
            try {
                Thread.sleep(500);
                relay(lane, (ActiveMQConnection) factory.createConnection());
            } catch (Exception error) {
                System.out.println(LocalTime.now() + " " + lane + ": " + error);
            }
        }
    }

    private static void relay(String lane, ActiveMQConnection connection) throws JMSException {
        try {
            ReliableTransport udp = connection.getTransport().narrow(ReliableTransport.class);
            if (udp != null) {
                udp.setRequestTimeout(TIMEOUT_MILLIS);
            }
            connection.start();
            Session session = connection.createSession(true, Session.SESSION_TRANSACTED);
            MessageConsumer consumer = session.createConsumer(session.createQueue(lane + "-in"));
            MessageProducer producer = session.createProducer(session.createQueue(lane + "-out"));
            for (Message message; (message = consumer.receive(TIMEOUT_MILLIS)) != null; ) {
                producer.send(session.createTextMessage(((TextMessage) message).getText()));
                session.commit();
            }
        } finally {
            connection.close();
        }
    }
}
