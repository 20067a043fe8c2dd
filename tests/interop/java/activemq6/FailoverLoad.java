import jakarta.jms.Connection;
import jakarta.jms.JMSException;
import jakarta.jms.MessageProducer;
import jakarta.jms.Queue;
import jakarta.jms.Session;
import jakarta.jms.TextMessage;
import java.util.Set;
import java.util.concurrent.ConcurrentHashMap;
import java.util.concurrent.FutureTask;
import org.apache.activemq.ActiveMQConnectionFactory;

/**
 * Sends and receives persistent messages over a failover transport until standard input is closed.
 * Fails if a message is lost, or if it is received again without {@code JMSRedelivered}.
 *
 * <p>Usage: {@code java FailoverLoad URL}.
 */
public final class FailoverLoad {
    public static void main(String[] arguments) throws Exception {
        Thread.setDefaultUncaughtExceptionHandler((thread, error) -> fail(error));
        ActiveMQConnectionFactory factory = new ActiveMQConnectionFactory(arguments[0]);
        // The client must not hide duplicates, or give up on a message that was in flight during
        // many kills.
        factory.setCheckForDuplicates(false);
        factory.getRedeliveryPolicy().setMaximumRedeliveries(-1);
        Connection connection = factory.createConnection();
        Session session = connection.createSession(false, Session.AUTO_ACKNOWLEDGE);
        Queue queue = session.createQueue("java.load");
        Set<String> received = ConcurrentHashMap.newKeySet();
        connection.createSession(false, Session.AUTO_ACKNOWLEDGE).createConsumer(queue).setMessageListener(message -> {
            try {
                if (!received.add(((TextMessage) message).getText()) && !message.getJMSRedelivered()) {
                    fail("duplicate without JMSRedelivered: " + message);
                }
            } catch (JMSException exception) {
                fail(exception);
            }
        });
        connection.start();
        MessageProducer producer = session.createProducer(queue);
        FutureTask<byte[]> input = new FutureTask<>(System.in::readAllBytes);
        new Thread(input).start();
        System.out.println("started");
        int sent = 0;
        for (; !input.isDone(); sent++) {
            producer.send(session.createTextMessage(Integer.toString(sent)));
            Thread.sleep(2);
        }
        for (int waits = 0; received.size() < sent; waits++) {
            if (waits == 12_000) fail("received " + received.size() + " of " + sent + " messages");
            Thread.sleep(10);
        }
        System.out.println("received all " + sent + " messages");
        connection.close();
    }

    private static void fail(Object reason) {
        System.err.println(reason);
        System.exit(1);
    }
}
