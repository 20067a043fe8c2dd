package suite;

import static suite.TestContext.assertTrue;
import static suite.TestContext.assertThrows;
import static suite.TestContext.assertEquals;
import static suite.TestContext.expectTexts;

import jakarta.jms.Connection;
import jakarta.jms.DeliveryMode;
import jakarta.jms.InvalidClientIDException;
import jakarta.jms.Message;
import jakarta.jms.MessageConsumer;
import jakarta.jms.MessageProducer;
import jakarta.jms.Session;
import java.util.ArrayList;
import java.util.List;
import java.util.Set;
import java.util.concurrent.ConcurrentHashMap;
import java.util.concurrent.ExecutorService;
import java.util.concurrent.Executors;
import java.util.concurrent.Future;
import java.util.concurrent.TimeUnit;
import java.util.concurrent.atomic.AtomicInteger;
import org.apache.activemq.ActiveMQConnection;
import org.apache.activemq.ActiveMQConnectionFactory;

/** Tests of concurrent connections and connection options. */
final class Connections {
    private Connections() {}

    static void addTo(Suite suite) {
        suite.add("concurrent_connections_share_queue", Connections::concurrent);
        suite.add("short_lived_connections", Connections::shortLived);
        suite.add("client_id_is_exclusive", Connections::clientId);
        suite.add("credentials_are_accepted_without_configured_users", Connections::credentials);
        suite.add("connection_is_reusable_after_cleanup", Connections::cleanup);
        suite.add("producer_window", Connections::window);
        suite.add("asynchronous_sends", Connections::asynchronous);
        suite.add("idle_connection_stays_open", Connections::idle);
        suite.add("failover_url", Connections::failover);
        suite.add("minimal_wire_format_options", Connections::plain);
    }

    /**
     * All 64 connections send to and receive from one queue. Each message must arrive exactly once.
     */
    private static void concurrent(TestContext context) throws Exception {
        int connections = 64;
        int perConnection = 50;
        Set<String> seen = ConcurrentHashMap.newKeySet();
        AtomicInteger received = new AtomicInteger();
        ExecutorService threads = Executors.newFixedThreadPool(connections);
        List<Future<Void>> results = new ArrayList<>();
        for (int number = 0; number < connections; number++) {
            int senderId = number;
            results.add(threads.submit(() -> {
                Session session = context.connect("jms.prefetchPolicy.queuePrefetch=5")
                        .createSession(false, Session.AUTO_ACKNOWLEDGE);
                MessageProducer producer = session.createProducer(session.createQueue(context.name()));
                MessageConsumer consumer = session.createConsumer(session.createQueue(context.name()));
                for (int index = 0; index < perConnection; index++) {
                    producer.send(session.createTextMessage(senderId + "/" + index));
                }
                while (received.get() < connections * perConnection) {
                    Message message = consumer.receive(20);
                    if (message != null) {
                        assertTrue(seen.add(TestContext.text(message)), "duplicate: " + TestContext.text(message));
                        received.incrementAndGet();
                    }
                }
                return null;
            }));
        }
        for (Future<Void> result : results) {
            result.get(TestContext.TIMEOUT_MS, TimeUnit.MILLISECONDS);
        }
        threads.shutdown();
        assertEquals(connections * perConnection, seen.size(), "the number of messages");
    }

    private static void shortLived(TestContext context) throws Exception {
        for (String text : Acknowledgements.numbered(50)) {
            context.send(context.name(), text);
        }
        assertEquals(50, context.drain(context.name()).size(), "the number of messages");
    }

    private static void clientId(TestContext context) throws Exception {
        Connection first = context.track(context.factory("").createConnection());
        first.setClientID(context.name());
        Connection second = context.track(context.factory("").createConnection());
        assertThrows(InvalidClientIDException.class, "using a duplicate client id", () -> {
            second.setClientID(context.name());
            second.start();
        });
        first.close();
        Connection third = context.track(context.factory("").createConnection());
        third.setClientID(context.name());
        third.start();
    }

    private static void credentials(TestContext context) throws Exception {
        Connection connection = context.track(context.factory("").createConnection("ada", "secret"));
        Session session = connection.createSession(false, Session.AUTO_ACKNOWLEDGE);
        session.createProducer(session.createQueue(context.name())).send(session.createTextMessage("one"));
        assertEquals(null, context.drain(context.name()).get(0).getStringProperty("JMSXUserID"), "JMSXUserID");
    }

    private static void cleanup(TestContext context) throws Exception {
        ActiveMQConnection connection = (ActiveMQConnection) context.connect();
        for (String text : new String[] {"one", "two", "three"}) {
            Session session = connection.createSession(true, Session.SESSION_TRANSACTED);
            connection.start();
            jakarta.jms.Queue queue = session.createTemporaryQueue();
            session.createProducer(queue).send(session.createTextMessage(text));
            session.commit();
            expectTexts(session.createConsumer(queue), text);
            session.commit();
            connection.doCleanup(true);
        }
    }

    private static void window(TestContext context) throws Exception {
        flow(context, "jms.useAsyncSend=true&jms.producerWindowSize=1024");
    }

    private static void asynchronous(TestContext context) throws Exception {
        flow(context, "jms.useAsyncSend=true");
    }

    private static void flow(TestContext context, String options) throws Exception {
        String[] texts = Acknowledgements.numbered(2_000);
        Session session = context.connect(options).createSession(false, Session.AUTO_ACKNOWLEDGE);
        MessageProducer producer = session.createProducer(session.createQueue(context.name()));
        producer.setDeliveryMode(DeliveryMode.NON_PERSISTENT);
        for (String text : texts) {
            producer.send(session.createTextMessage(text));
        }
        Session receiverSession = context.session();
        expectTexts(receiverSession.createConsumer(receiverSession.createQueue(context.name())), texts);
    }

    /** Keep-alives in both directions prevent an inactivity timeout. */
    private static void idle(TestContext context) throws Exception {
        Connection connection =
                context.connect("wireFormat.maxInactivityDuration=300&wireFormat.maxInactivityDurationInitalDelay=300");
        Session session = connection.createSession(false, Session.AUTO_ACKNOWLEDGE);
        MessageConsumer consumer = session.createConsumer(session.createQueue(context.name()));
        assertEquals(null, consumer.receive(1_500), "message from empty queue");
        context.send(context.name(), "a");
        expectTexts(consumer, "a");
    }

    private static void failover(TestContext context) throws Exception {
        ActiveMQConnectionFactory factory = new ActiveMQConnectionFactory("failover:(" + context.broker.url + ")");
        Connection connection = context.track(factory.createConnection());
        connection.start();
        Session session = connection.createSession(true, Session.SESSION_TRANSACTED);
        session.createProducer(session.createQueue(context.name())).send(session.createTextMessage("a"));
        session.commit();
        expectTexts(session.createConsumer(session.createQueue(context.name())), "a");
        session.commit();
    }

    private static void plain(TestContext context) throws Exception {
        Connection connection = context.connect("wireFormat.tightEncodingEnabled=false&wireFormat.cacheEnabled=false"
                + "&wireFormat.stackTraceEnabled=false&wireFormat.version=10&jms.watchTopicAdvisories=false");
        Session session = connection.createSession(false, Session.AUTO_ACKNOWLEDGE);
        session.createProducer(session.createQueue(context.name())).send(session.createTextMessage("a"));
        expectTexts(session.createConsumer(session.createQueue(context.name())), "a");
    }
}
