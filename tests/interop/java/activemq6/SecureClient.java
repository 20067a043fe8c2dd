import jakarta.jms.Connection;
import jakarta.jms.JMSException;
import jakarta.jms.JMSSecurityException;
import jakarta.jms.Message;
import jakarta.jms.Queue;
import jakarta.jms.Session;
import java.io.InputStream;
import java.nio.file.Files;
import java.nio.file.Path;
import java.security.KeyFactory;
import java.security.KeyStore;
import java.security.PrivateKey;
import java.security.cert.Certificate;
import java.security.cert.CertificateFactory;
import java.security.spec.PKCS8EncodedKeySpec;
import java.util.Base64;
import javax.net.ssl.KeyManagerFactory;
import javax.net.ssl.TrustManagerFactory;
import org.apache.activemq.ActiveMQSslConnectionFactory;

/**
 * Sends and receives a message as the user "ada" once for each group of arguments, and prints each
 * outcome on one line.
 *
 * <p>Usage: {@code java SecureClient TLS_VERSION CA_PEM (URL PASSWORD CLIENT_PEM QUEUE)...}.
 * CLIENT_PEM may be empty.
 */
public final class SecureClient {
    public static void main(String[] arguments) throws Exception {
        System.setProperty("jdk.tls.client.protocols", arguments[0]);
        for (int i = 2; i < arguments.length; i += 4) {
            ActiveMQSslConnectionFactory factory = factory(arguments[i], arguments[1], arguments[i + 2]);
            System.out.println(outcome(factory, arguments[i + 1], arguments[i + 3]));
        }
        // Failed connections leave threads behind.
        System.exit(0);
    }

    private static String outcome(ActiveMQSslConnectionFactory factory, String password, String queue) {
        for (int attempt = 1; ; attempt++) {
            try {
                return roundTrip(factory.createConnection("ada", password), queue);
            } catch (JMSException error) {
                // The client's reader thread races the caller to perform the handshake. If the
                // reader wins, the caller sees only a closed socket instead of the cause.
                boolean hasCause = error instanceof JMSSecurityException || error.toString().contains("SSLHandshakeException");
                if (hasCause || attempt == 20) {
                    return error.toString();
                }
            }
        }
    }

    static String roundTrip(Connection connection, String queueName) throws JMSException {
        connection.start();
        Session session = connection.createSession(false, Session.AUTO_ACKNOWLEDGE);
        Queue queue = session.createQueue(queueName);
        Message message = session.createTextMessage("x".repeat(200_000));
        message.setStringProperty("JMSXUserID", "forged");
        session.createProducer(queue).send(message);
        String sender = session.createConsumer(queue).receive(60_000).getStringProperty("JMSXUserID");
        connection.close();
        return "sent by " + sender;
    }

    static ActiveMQSslConnectionFactory factory(String url, String ca, String identity) throws Exception {
        KeyStore store = KeyStore.getInstance("JKS");
        store.load(null, null);
        store.setCertificateEntry("ca", certificate(ca));
        TrustManagerFactory trust = TrustManagerFactory.getInstance("PKIX");
        trust.init(store);
        if (!identity.isEmpty()) {
            String base64 = Files.readString(Path.of(identity)).split("-----(BEGIN|END) PRIVATE KEY-----")[1];
            PrivateKey key = KeyFactory.getInstance("EC").generatePrivate(new PKCS8EncodedKeySpec(Base64.getMimeDecoder().decode(base64)));
            store.setKeyEntry("client", key, new char[0], new Certificate[] {certificate(identity)});
        }
        KeyManagerFactory keys = KeyManagerFactory.getInstance("SunX509");
        keys.init(store, new char[0]);
        ActiveMQSslConnectionFactory factory = new ActiveMQSslConnectionFactory(url);
        factory.setKeyAndTrustManagers(keys.getKeyManagers(), trust.getTrustManagers(), null);
        return factory;
    }

    private static Certificate certificate(String path) throws Exception {
        try (InputStream input = Files.newInputStream(Path.of(path))) {
            return CertificateFactory.getInstance("X.509").generateCertificate(input);
        }
    }
}
