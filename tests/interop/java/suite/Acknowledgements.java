package suite;

import static suite.TestContext.assertDeliveryCount;
import static suite.TestContext.assertEquals;
import static suite.TestContext.receiveNext;
import static suite.TestContext.receiveText;
import static suite.TestContext.expectTexts;

import jakarta.jms.Connection;
import jakarta.jms.Message;
import jakarta.jms.MessageConsumer;
import jakarta.jms.MessageProducer;
import jakarta.jms.Session;
import java.util.List;
import java.util.concurrent.CountDownLatch;
import java.util.concurrent.TimeUnit;
import org.apache.activemq.ActiveMQConnection;
import org.apache.activemq.ActiveMQSession;
import org.apache.activemq.transport.TransportFilter;

/** Tests of acknowledgement modes and of unacknowledged messages. */
final class Acknowledgements {
    private Acknowledgements() {}

    static void addTo(Suite suite) {
        suite.add("auto_ack_on_receive", Acknowledgements::auto);
        suite.add("auto_ack_after_listener", Acknowledgements::listener);
        suite.add("client_ack_is_cumulative", Acknowledgements::client);
        suite.add("client_ack_in_listener", Acknowledgements::clientListener);
        suite.add("recover_redelivers", Acknowledgements::recovers);
        suite.add("dups_ok_acks_on_close", Acknowledgements::dupsOk);
        suite.add("optimized_acknowledgement", Acknowledgements::optimized);
        suite.add("optimized_ack_with_listener", Acknowledgements::optimizedListener);
        suite.add("optimized_ack_on_topic", Acknowledgements::optimizedTopic);
        suite.add("optimized_ack_flushes_on_timer", Acknowledgements::optimizedTimer);
        suite.add("dups_ok_topic_survives_listener_failures", Acknowledgements::dupsOkTopic);
        suite.add("auto_ack_with_priority_reordering", Acknowledgements::byPriority);
        suite.add("individual_ack_settles_one_message", Acknowledgements::individual);
        suite.add("unacked_messages_can_exceed_prefetch", Acknowledgements::manyUnacknowledged);
        suite.add("connection_close_requeues_unacked", Acknowledgements::closes);
        suite.add("consumer_close_releases_prefetch", Acknowledgements::closesConsumer);
        suite.add("abrupt_disconnect_requeues_unacked", Acknowledgements::abruptDisconnect);
    }

    private static MessageConsumer consumer(Session session, TestContext context) throws Exception {
        return session.createConsumer(session.createQueue(context.name()));
    }

    private static void auto(TestContext context) throws Exception {
        context.send(context.name(), "a", "b", "c");
        Connection connection = context.connect();
        MessageConsumer consumer =
                consumer(connection.createSession(false, Session.AUTO_ACKNOWLEDGE), context);
        expectTexts(consumer, "a", "b");
        connection.close();
        List<Message> remaining = context.drain(context.name());
        assertEquals(1, remaining.size(), "remaining count");
        assertEquals("c", TestContext.text(remaining.get(0)), "remaining message");
        assertDeliveryCount(remaining.get(0), 1);
    }

    private static void listener(TestContext context) throws Exception {
        context.send(context.name(), "a", "b", "c");
        Connection connection = context.connect();
        CountDownLatch seen = new CountDownLatch(3);
        consumer(connection.createSession(false, Session.AUTO_ACKNOWLEDGE), context)
                .setMessageListener(message -> seen.countDown());
        TestContext.assertTrue(seen.await(TestContext.TIMEOUT_MS, TimeUnit.MILLISECONDS), "the listener was not called");
        connection.close();
        context.assertEmpty(context.name());
    }

    private static void client(TestContext context) throws Exception {
        context.send(context.name(), "a", "b", "c", "d");
        Connection connection = context.connect();
        MessageConsumer consumer =
                consumer(connection.createSession(false, Session.CLIENT_ACKNOWLEDGE), context);
        expectTexts(consumer, "a", "b");
        Message third = receiveNext(consumer);
        third.acknowledge();
        expectTexts(consumer, "d");
        connection.close();
        List<Message> remaining = context.drain(context.name());
        assertEquals(1, remaining.size(), "remaining count");
        assertEquals("d", TestContext.text(remaining.get(0)), "remaining message");
        assertDeliveryCount(remaining.get(0), 2);
    }

    private static void clientListener(TestContext context) throws Exception {
        context.send(context.name(), "a", "b", "c");
        Connection connection = context.connect();
        CountDownLatch seen = new CountDownLatch(3);
        consumer(connection.createSession(false, Session.CLIENT_ACKNOWLEDGE), context)
                .setMessageListener(message -> {
                    try {
                        message.acknowledge();
                        seen.countDown();
                    } catch (Exception error) {
                        error.printStackTrace();
                    }
                });
        TestContext.assertTrue(seen.await(TestContext.TIMEOUT_MS, TimeUnit.MILLISECONDS), "the listener was not called");
        connection.close();
        context.assertEmpty(context.name());
    }

    private static void recovers(TestContext context) throws Exception {
        context.send(context.name(), "a", "b", "c");
        String policy = "jms.redeliveryPolicy.initialRedeliveryDelay=0&jms.redeliveryPolicy.redeliveryDelay=0";
        Session session = context.connect(policy).createSession(false, Session.CLIENT_ACKNOWLEDGE);
        MessageConsumer consumer = consumer(session, context);
        for (int delivery = 1; delivery <= 3; delivery++) {
            for (String text : new String[] {"a", "b"}) {
                Message message = receiveNext(consumer);
                assertEquals(text, TestContext.text(message), "delivery " + delivery);
                assertDeliveryCount(message, delivery);
            }
            session.recover();
        }
        expectTexts(consumer, "a", "b");
        Message last = receiveNext(consumer);
        assertDeliveryCount(last, 1);
        last.acknowledge();
        session.close();
        context.assertEmpty(context.name());
    }

    private static void dupsOk(TestContext context) throws Exception {
        String[] texts = numbered(60);
        context.send(context.name(), texts);
        Connection connection = context.connect();
        expectTexts(consumer(connection.createSession(false, Session.DUPS_OK_ACKNOWLEDGE), context), texts);
        connection.close();
        context.assertEmpty(context.name());
    }

    private static void optimized(TestContext context) throws Exception {
        String[] texts = numbered(200);
        context.send(context.name(), texts);
        Connection connection =
                context.connect("jms.optimizeAcknowledge=true&jms.prefetchPolicy.queuePrefetch=20");
        expectTexts(consumer(connection.createSession(false, Session.AUTO_ACKNOWLEDGE), context), texts);
        connection.close();
        context.assertEmpty(context.name());
    }

    private static final String OPTIMIZED = "jms.optimizeAcknowledge=true&jms.prefetchPolicy.all=20";

    private static void optimizedListener(TestContext context) throws Exception {
        String[] texts = numbered(100);
        context.send(context.name(), texts);
        Connection connection = context.connect(OPTIMIZED);
        CountDownLatch seen = new CountDownLatch(texts.length);
        consumer(connection.createSession(false, Session.AUTO_ACKNOWLEDGE), context)
                .setMessageListener(message -> seen.countDown());
        TestContext.assertTrue(seen.await(TestContext.TIMEOUT_MS, TimeUnit.MILLISECONDS), seen.getCount() + " messages were not received");
        connection.close();
        context.assertEmpty(context.name());
    }

    private static void optimizedTopic(TestContext context) throws Exception {
        Session session = context.connect(OPTIMIZED).createSession(false, Session.AUTO_ACKNOWLEDGE);
        MessageConsumer consumer = session.createConsumer(session.createTopic(context.name()));
        publish(context, numbered(200));
        expectTexts(consumer, numbered(200));
    }

    /** The client flushes batched acks on a timer. */
    private static void optimizedTimer(TestContext context) throws Exception {
        context.send(context.name(), "a", "b", "c");
        ActiveMQConnection connection = (ActiveMQConnection)
                context.connect(OPTIMIZED + "&jms.optimizedAckScheduledAckInterval=20");
        expectTexts(consumer(connection.createSession(false, Session.AUTO_ACKNOWLEDGE), context), "a", "b", "c");
        Session session = context.session();
        MessageConsumer other = consumer(session, context);
        TestContext.waitUntil("all three acks", () -> context.browse(context.name()) == 0);
        connection.getTransport().narrow(TransportFilter.class).stop();
        context.send(context.name(), "d");
        expectTexts(other, "d");
    }

    private static void publish(TestContext context, String... texts) throws Exception {
        Session session = context.session();
        MessageProducer producer = session.createProducer(session.createTopic(context.name()));
        for (String text : texts) {
            producer.send(session.createTextMessage(text));
        }
    }

    /**
     * The client neither acks nor counts a message whose listener failed. On ActiveMQ, each such
     * message permanently uses up a prefetch slot.
     */
    private static void dupsOkTopic(TestContext context) throws Exception {
        int count = context.broker.isActiveMq ? 50 : 200;
        Session session = context.connect("jms.prefetchPolicy.all=10")
                .createSession(false, Session.DUPS_OK_ACKNOWLEDGE);
        MessageConsumer consumer = session.createConsumer(session.createTopic(context.name()));
        CountDownLatch seen = new CountDownLatch(count);
        consumer.setMessageListener(message -> {
            seen.countDown();
            if (seen.getCount() % 7 == 0) {
                throw new IllegalStateException("simulated failure");
            }
        });
        publish(context, numbered(count));
        TestContext.assertTrue(seen.await(TestContext.TIMEOUT_MS, TimeUnit.MILLISECONDS), seen.getCount() + " messages were not received");
    }

    private static void byPriority(TestContext context) throws Exception {
        Session senderSession = context.session();
        MessageProducer producer = senderSession.createProducer(senderSession.createQueue(context.name()));
        String[] texts = numbered(60);
        for (int number = 0; number < texts.length; number++) {
            producer.setPriority(number % 10);
            producer.send(senderSession.createTextMessage(texts[number]));
        }
        Session session =
                context.connect("jms.messagePrioritySupported=true&jms.prefetchPolicy.queuePrefetch=8")
                        .createSession(false, Session.AUTO_ACKNOWLEDGE);
        MessageConsumer consumer = consumer(session, context);
        for (int number = 0; number < texts.length; number++) {
            receiveNext(consumer);
        }
        session.close();
        context.assertEmpty(context.name());
    }

    private static void individual(TestContext context) throws Exception {
        context.send(context.name(), "a", "b", "c");
        Connection connection = context.connect();
        MessageConsumer consumer =
                consumer(connection.createSession(false, ActiveMQSession.INDIVIDUAL_ACKNOWLEDGE), context);
        expectTexts(consumer, "a");
        receiveNext(consumer).acknowledge();
        expectTexts(consumer, "c");
        connection.close();
        List<Message> remaining = context.drain(context.name());
        assertEquals(2, remaining.size(), "remaining count");
        assertEquals("a", TestContext.text(remaining.get(0)), "first remaining message");
        assertEquals("c", TestContext.text(remaining.get(1)), "second remaining message");
        for (Message message : remaining) {
            assertDeliveryCount(message, 2);
        }
    }

    /** The client sends DELIVERED acks to extend its prefetch window. */
    private static void manyUnacknowledged(TestContext context) throws Exception {
        String[] texts = numbered(100);
        context.send(context.name(), texts);
        Session session = context.connect("jms.prefetchPolicy.queuePrefetch=10")
                .createSession(false, Session.CLIENT_ACKNOWLEDGE);
        MessageConsumer consumer = consumer(session, context);
        for (int number = 0; number < 99; number++) {
            assertEquals(texts[number], receiveText(consumer), "the next text");
        }
        receiveNext(consumer).acknowledge();
        session.close();
        context.assertEmpty(context.name());
    }

    private static void closes(TestContext context) throws Exception {
        context.send(context.name(), "a", "b", "c", "d");
        Connection connection = context.connect();
        expectTexts(consumer(connection.createSession(false, Session.CLIENT_ACKNOWLEDGE), context), "a", "b");
        connection.close();
        List<Message> remaining = context.drain(context.name());
        StringBuilder order = new StringBuilder();
        for (Message message : remaining) {
            order.append(TestContext.text(message)).append(message.getIntProperty("JMSXDeliveryCount"));
        }
        assertEquals("a2b2c1d1", order.toString(), "remaining messages with delivery counts");
    }

    private static void closesConsumer(TestContext context) throws Exception {
        context.send(context.name(), "a", "b", "c");
        Session session = context.session();
        MessageConsumer prefetching = consumer(session, context);
        expectTexts(prefetching, "a");
        MessageConsumer waiting = consumer(session, context);
        prefetching.close();
        expectTexts(waiting, "b", "c");
    }

    private static void abruptDisconnect(TestContext context) throws Exception {
        context.send(context.name(), "a", "b", "c");
        ActiveMQConnection connection = (ActiveMQConnection) context.connect();
        expectTexts(consumer(connection.createSession(false, Session.CLIENT_ACKNOWLEDGE), context), "a", "b");
        Session session = context.session();
        MessageConsumer other = consumer(session, context);
        // Close the socket without notifying the broker.
        connection.getTransport().narrow(TransportFilter.class).stop();
        expectTexts(other, "a", "b", "c");
    }

    static String[] numbered(int count) {
        String[] texts = new String[count];
        for (int number = 0; number < count; number++) {
            texts[number] = "number " + number;
        }
        return texts;
    }
}
