package suite;

import static suite.TestContext.assertTrue;
import static suite.TestContext.assertDeliveryCount;
import static suite.TestContext.assertEquals;
import static suite.TestContext.receiveNext;
import static suite.TestContext.text;

import jakarta.jms.Connection;
import jakarta.jms.JMSException;
import jakarta.jms.Message;
import jakarta.jms.MessageConsumer;
import jakarta.jms.MessageProducer;
import jakarta.jms.Session;
import java.util.ArrayList;
import java.util.Collections;
import java.util.List;
import java.util.Locale;
import java.util.concurrent.CountDownLatch;
import java.util.concurrent.TimeUnit;
import org.apache.activemq.ActiveMQSession;

/**
 * Tests every combination of ack mode, receive style and destination kind. Each case receives seven
 * messages, acknowledges five (all of them in the automatic modes) and closes the connection.
 */
final class AckModeMatrix {
    private static final String[] TEXTS = {"m1", "m2", "m3", "m4", "m5", "m6", "m7"};
    private static final int SETTLED = 5;
    /**
     * A prefetch below the unacknowledged count, which forces the client to send DELIVERED acks.
     */
    private static final String SMALL_PREFETCH = "jms.prefetchPolicy.all=4";

    enum Mode {
        AUTO(Session.AUTO_ACKNOWLEDGE),
        CLIENT(Session.CLIENT_ACKNOWLEDGE),
        DUPS_OK(Session.DUPS_OK_ACKNOWLEDGE),
        INDIVIDUAL(ActiveMQSession.INDIVIDUAL_ACKNOWLEDGE),
        TRANSACTED(Session.SESSION_TRANSACTED);

        private final int number;

        Mode(int number) {
            this.number = number;
        }

        Session open(Connection connection) throws JMSException {
            return connection.createSession(this == TRANSACTED, number);
        }

        boolean isAutomatic() {
            return this == AUTO || this == DUPS_OK;
        }

        /**
         * Acknowledges or commits as this mode requires in order to settle the first five messages.
         */
        void settle(Session session, Message message, int count) throws JMSException {
            if (this == INDIVIDUAL && count <= SETTLED || this == CLIENT && count == SETTLED) {
                message.acknowledge();
            } else if (this == TRANSACTED && count == SETTLED) {
                session.commit();
            }
        }
    }

    enum Kind {
        QUEUE, TOPIC, DURABLE
    }

    private AckModeMatrix() {}

    static void addTo(Suite suite) {
        for (Mode mode : Mode.values()) {
            for (Kind kind : Kind.values()) {
                String suffix = "_from_" + kind.name().toLowerCase(Locale.ROOT);
                String prefix = mode.name().toLowerCase(Locale.ROOT);
                suite.add(prefix + "_receive" + suffix, context -> runCase(context, mode, kind, false));
                suite.add(prefix + "_listener" + suffix, context -> runCase(context, mode, kind, true));
            }
        }
    }

    private static Connection connect(TestContext context, Kind kind) throws JMSException {
        return kind == Kind.DURABLE ? context.connectAs(context.name("client"), SMALL_PREFETCH) : context.connect(SMALL_PREFETCH);
    }

    private static MessageConsumer consumer(TestContext context, Session session, Kind kind) throws JMSException {
        switch (kind) {
            case QUEUE:
                return session.createConsumer(session.createQueue(context.name()));
            case TOPIC:
                return session.createConsumer(session.createTopic(context.name()));
            default:
                return session.createDurableSubscriber(session.createTopic(context.name()), "name");
        }
    }

    private static void runCase(TestContext context, Mode mode, Kind kind, boolean useListener) throws Exception {
        Connection connection = connect(context, kind);
        Session session = mode.open(connection);
        MessageConsumer consumer = consumer(context, session, kind);
        Session senderSession = context.session();
        MessageProducer producer = senderSession.createProducer(
                kind == Kind.QUEUE ? senderSession.createQueue(context.name()) : senderSession.createTopic(context.name()));
        for (String text : TEXTS) {
            producer.send(senderSession.createTextMessage(text));
        }
        List<String> received = useListener ? listen(mode, session, consumer) : receive(mode, session, consumer);
        assertEquals(List.of(TEXTS), received, "received messages");
        connection.close();
        if (kind == Kind.TOPIC) {
            return;
        }
        int remaining = mode.isAutomatic() ? 0 : TEXTS.length - SETTLED;
        connection = connect(context, kind);
        session = connection.createSession(false, Session.CLIENT_ACKNOWLEDGE);
        consumer = consumer(context, session, kind);
        // A sentinel message proves that no other messages remain.
        producer.send(senderSession.createTextMessage("last"));
        for (int number = TEXTS.length - remaining; number < TEXTS.length; number++) {
            Message message = receiveNext(consumer);
            assertEquals(TEXTS[number], text(message), "redelivered message");
            assertDeliveryCount(message, 2);
        }
        Message last = receiveNext(consumer);
        assertEquals("last", text(last), "sentinel message");
        assertDeliveryCount(last, 1);
        last.acknowledge();
        consumer.close();
        if (kind == Kind.DURABLE) {
            session.unsubscribe("name");
        }
        connection.close();
    }

    private static List<String> receive(Mode mode, Session session, MessageConsumer consumer) throws Exception {
        List<String> received = new ArrayList<>();
        for (int count = 1; count <= TEXTS.length; count++) {
            Message message = receiveNext(consumer);
            received.add(text(message));
            mode.settle(session, message, count);
        }
        return received;
    }

    private static List<String> listen(Mode mode, Session session, MessageConsumer consumer) throws Exception {
        List<String> received = Collections.synchronizedList(new ArrayList<>());
        CountDownLatch all = new CountDownLatch(TEXTS.length);
        consumer.setMessageListener(message -> {
            try {
                received.add(text(message));
                mode.settle(session, message, received.size());
            } catch (Exception error) {
                error.printStackTrace();
            }
            all.countDown();
        });
        assertTrue(all.await(TestContext.TIMEOUT_MS, TimeUnit.MILLISECONDS), "timed out after receiving " + received);
        return new ArrayList<>(received);
    }
}
