package suite;

import static suite.TestContext.assertTrue;
import static suite.TestContext.assertDeliveryCount;
import static suite.TestContext.assertEquals;
import static suite.TestContext.receiveNext;

import jakarta.jms.Connection;
import jakarta.jms.DeliveryMode;
import jakarta.jms.Destination;
import jakarta.jms.JMSException;
import jakarta.jms.Message;
import jakarta.jms.MessageConsumer;
import jakarta.jms.MessageListener;
import jakarta.jms.MessageProducer;
import jakarta.jms.Session;
import java.util.ArrayList;
import java.util.Collections;
import java.util.List;
import java.util.concurrent.CountDownLatch;
import java.util.concurrent.TimeUnit;
import java.util.concurrent.atomic.AtomicInteger;
import org.apache.activemq.ActiveMQConnection;
import org.apache.activemq.ActiveMQSession;
import org.apache.activemq.command.ActiveMQMessage;
import org.apache.activemq.command.ActiveMQQueue;
import org.apache.activemq.command.ActiveMQTopic;
import org.apache.activemq.transport.TransportFilter;
import org.springframework.jms.connection.JmsTransactionManager;
import org.springframework.jms.listener.DefaultMessageListenerContainer;

/** Tests of redelivery and dead-lettering. */
final class Redelivery {
    private Redelivery() {}

    static void addTo(Suite suite) {
        suite.add("repeated_listener_failure_dead_letters", Redelivery::listener);
        suite.add("repeated_rollback_dead_letters", Redelivery::rollbacks);
        suite.add("redelivery_waits_for_its_delay", Redelivery::delays);
        suite.add("non_blocking_redelivery_lets_others_pass", Redelivery::nonBlocking);
        suite.add("non_persistent_poison_is_dropped_only_with_activemq_defaults", Redelivery::nonPersistent);
        suite.add("delivery_count_accumulates_across_clients", Redelivery::counts);
        suite.add("backoff_grows_to_maximum_delay", Redelivery::backoff);
        suite.add("unlimited_redelivery", Redelivery::unlimited);
        suite.add("zero_redeliveries", Redelivery::zeroRedeliveries);
        suite.add("exhausted_transaction_dead_letters_all_messages", Redelivery::poisonedTogether);
        suite.add("repeated_recover_dead_letters", Redelivery::recovers);
        suite.add("individual_ack_listener_failure_redelivers", Redelivery::individual);
        suite.add("dups_ok_listener_failure_redelivers", Redelivery::dupsOk);
        suite.add("client_ack_listener_continues_after_failure", Redelivery::clientListener);
        suite.add("listener_rollback_dead_letters", Redelivery::transactedListener);
        suite.add("non_blocking_redelivery_dead_letters", Redelivery::nonBlockingPoison);
        for (boolean durable : new boolean[] {false, true}) {
            String kind = durable ? "durable_" : "queue_";
            suite.add(kind + "rollback_and_close_counts_one_attempt", context -> rollbackAndClose(context, durable));
            suite.add(kind + "lost_connection_flags_unacked_messages", context -> lostConnection(context, durable));
            suite.add(kind + "dead_letter_keeps_its_origin", context -> poisonOrigin(context, durable));
        }
        suite.add("expired_dead_letter_keeps_its_origin", Redelivery::expiredOrigin);
        suite.add("spring_transaction_manager_gets_every_attempt", Redelivery::springRollbacks);
        suite.add("poison_message_in_a_dlq_is_parked", Redelivery::parked);
    }

    private static String policy(int maximum, int delay) {
        return "jms.redeliveryPolicy.maximumRedeliveries=" + maximum
                + "&jms.redeliveryPolicy.initialRedeliveryDelay=" + delay
                + "&jms.redeliveryPolicy.redeliveryDelay=" + delay;
    }

    private static void listener(TestContext context) throws Exception {
        context.send(context.name(), "poison of a listener", "good");
        Connection connection = context.connect(policy(2, 10));
        Session session = connection.createSession(false, Session.AUTO_ACKNOWLEDGE);
        List<Integer> counts = Collections.synchronizedList(new ArrayList<>());
        CountDownLatch good = new CountDownLatch(1);
        session.createConsumer(session.createQueue(context.name())).setMessageListener(message -> {
            try {
                if (TestContext.text(message).equals("good")) {
                    good.countDown();
                    return;
                }
                counts.add(message.getIntProperty("JMSXDeliveryCount"));
            } catch (Exception error) {
                error.printStackTrace();
            }
            throw new IllegalStateException("simulated failure");
        });
        assertTrue(good.await(TestContext.TIMEOUT_MS, TimeUnit.MILLISECONDS), "message after the poison message was not received");
        assertEquals(List.of(1, 2, 3), counts, "delivery counts");
        assertDeadLetter(context, "poison of a listener");
        connection.close();
        context.assertEmpty(context.name());
    }

    /** Receives the dead letter with the given text and checks its DLQ properties. */
    private static void assertDeadLetter(TestContext context, String text) throws Exception {
        Message deadLetter = context.deadLetter(context.broker.deadLetterQueue(context.name()), text);
        String cause = deadLetter.getStringProperty("dlqDeliveryFailureCause");
        assertTrue(cause != null && !cause.isEmpty(), "dead letter has no failure cause");
        if (!context.broker.isActiveMq) {
            assertEquals("queue://" + context.name(), deadLetter.getStringProperty("dlqOriginalDestination"),
                    "dlqOriginalDestination");
        }
    }

    private static void rollbacks(TestContext context) throws Exception {
        context.send(context.name(), "poison", "good");
        Session session = context.connect(policy(1, 0)).createSession(true, Session.SESSION_TRANSACTED);
        MessageConsumer consumer = session.createConsumer(session.createQueue(context.name()));
        for (int delivery = 1; delivery <= 2; delivery++) {
            Message message = receiveNext(consumer);
            assertEquals("poison", TestContext.text(message), "delivery " + delivery);
            assertDeliveryCount(message, delivery);
            session.rollback();
        }
        TestContext.expectTexts(consumer, "good");
        session.commit();
        session.close();
        assertDeadLetter(context, "poison");
        context.assertEmpty(context.name());
    }

    private static void delays(TestContext context) throws Exception {
        context.send(context.name(), "slow");
        Session session = context.connect(policy(5, 300)).createSession(true, Session.SESSION_TRANSACTED);
        MessageConsumer consumer = session.createConsumer(session.createQueue(context.name()));
        receiveNext(consumer);
        long failed = System.nanoTime();
        session.rollback();
        assertDeliveryCount(receiveNext(consumer), 2);
        long waited = TimeUnit.NANOSECONDS.toMillis(System.nanoTime() - failed);
        assertTrue(waited >= 290, "redelivered after " + waited + " ms; expected at least 300");
        session.commit();
        session.close();
        context.assertEmpty(context.name());
    }

    private static void nonBlocking(TestContext context) throws Exception {
        context.send(context.name(), "late", "early");
        Connection connection = context.connect(policy(5, 1_000) + "&jms.nonBlockingRedelivery=true");
        Session session = connection.createSession(true, Session.SESSION_TRANSACTED);
        MessageConsumer consumer = session.createConsumer(session.createQueue(context.name()));
        TestContext.expectTexts(consumer, "late");
        session.rollback();
        TestContext.expectTexts(consumer, "early");
        session.commit();
        assertDeliveryCount(receiveNext(consumer), 2);
        session.commit();
        connection.close();
        context.assertEmpty(context.name());
    }

    private static void nonPersistent(TestContext context) throws Exception {
        Connection connection = context.connect(policy(0, 0));
        Session session = connection.createSession(true, Session.SESSION_TRANSACTED);
        MessageProducer producer = session.createProducer(session.createQueue(context.name()));
        producer.setDeliveryMode(DeliveryMode.NON_PERSISTENT);
        producer.send(session.createTextMessage("light poison"));
        session.commit();
        MessageConsumer consumer = session.createConsumer(session.createQueue(context.name()));
        receiveNext(consumer);
        session.rollback();
        connection.close();
        context.assertEmpty(context.name());
        String dlq = context.broker.deadLetterQueue(context.name());
        // Only ActiveMQ and the `activemq` preset have this shared queue.
        if (!dlq.equals("ActiveMQ.DLQ")) {
            context.deadLetter(dlq, "light poison");
            return;
        }
        for (Message deadLetter : context.drain(dlq)) {
            assertTrue(!"light poison".equals(TestContext.text(deadLetter)), "non-persistent message was dead-lettered");
        }
    }

    /** The broker tracks the delivery count across connections. */
    private static void counts(TestContext context) throws Exception {
        context.send(context.name(), "again");
        AtomicInteger delivery = new AtomicInteger();
        while (delivery.incrementAndGet() <= 3) {
            Connection connection = context.connect();
            Session session = connection.createSession(false, Session.CLIENT_ACKNOWLEDGE);
            Message message = receiveNext(session.createConsumer(session.createQueue(context.name())));
            assertDeliveryCount(message, delivery.get());
            if (delivery.get() == 3) {
                message.acknowledge();
            }
            connection.close();
        }
        context.assertEmpty(context.name());
    }

    private static void backoff(TestContext context) throws Exception {
        context.send(context.name(), "slower and slower");
        String policy = policy(5, 50) + "&jms.redeliveryPolicy.useExponentialBackOff=true"
                + "&jms.redeliveryPolicy.backOffMultiplier=3&jms.redeliveryPolicy.maximumRedeliveryDelay=200";
        Session session = context.connect(policy).createSession(true, Session.SESSION_TRANSACTED);
        MessageConsumer consumer = session.createConsumer(session.createQueue(context.name()));
        receiveNext(consumer);
        for (int expected : new int[] {50, 150, 200, 200}) {
            long failed = System.nanoTime();
            session.rollback();
            receiveNext(consumer);
            long waited = TimeUnit.NANOSECONDS.toMillis(System.nanoTime() - failed);
            assertTrue(waited >= expected - 10, "redelivered after " + waited + " ms; expected " + expected);
        }
        session.commit();
        session.close();
        context.assertEmpty(context.name());
    }

    private static void unlimited(TestContext context) throws Exception {
        context.send(context.name(), "again and again");
        Session session = context.connect(policy(-1, 0)).createSession(true, Session.SESSION_TRANSACTED);
        MessageConsumer consumer = session.createConsumer(session.createQueue(context.name()));
        for (int delivery = 1; delivery <= 20; delivery++) {
            assertDeliveryCount(receiveNext(consumer), delivery);
            session.rollback();
        }
        assertDeliveryCount(receiveNext(consumer), 21);
        session.commit();
        session.close();
        context.assertEmpty(context.name());
    }

    private static void zeroRedeliveries(TestContext context) throws Exception {
        context.send(context.name(), "never again", "good");
        Session session = context.connect(policy(0, 0)).createSession(true, Session.SESSION_TRANSACTED);
        MessageConsumer consumer = session.createConsumer(session.createQueue(context.name()));
        TestContext.expectTexts(consumer, "never again");
        session.rollback();
        TestContext.expectTexts(consumer, "good");
        session.commit();
        session.close();
        assertDeadLetter(context, "never again");
        context.assertEmpty(context.name());
    }

    /** The client applies the last message's redelivery count to the whole transaction. */
    private static void poisonedTogether(TestContext context) throws Exception {
        context.send(context.name(), "poison 1", "poison 2", "poison 3", "good");
        Session session = context.connect(policy(1, 0)).createSession(true, Session.SESSION_TRANSACTED);
        MessageConsumer consumer = session.createConsumer(session.createQueue(context.name()));
        for (int delivery = 1; delivery <= 2; delivery++) {
            TestContext.expectTexts(consumer, "poison 1", "poison 2", "poison 3");
            session.rollback();
        }
        TestContext.expectTexts(consumer, "good");
        session.commit();
        session.close();
        for (int number = 1; number <= 3; number++) {
            assertDeadLetter(context, "poison " + number);
        }
        context.assertEmpty(context.name());
    }

    private static void recovers(TestContext context) throws Exception {
        context.send(context.name(), "poison of a recover", "good");
        Session session = context.connect(policy(2, 0)).createSession(false, Session.CLIENT_ACKNOWLEDGE);
        MessageConsumer consumer = session.createConsumer(session.createQueue(context.name()));
        for (int delivery = 1; delivery <= 3; delivery++) {
            Message message = receiveNext(consumer);
            assertEquals("poison of a recover", TestContext.text(message), "delivery " + delivery);
            assertDeliveryCount(message, delivery);
            session.recover();
        }
        Message good = receiveNext(consumer);
        assertEquals("good", TestContext.text(good), "next message");
        good.acknowledge();
        session.close();
        assertDeadLetter(context, "poison of a recover");
        context.assertEmpty(context.name());
    }

    private static void individual(TestContext context) throws Exception {
        failOnce(context, ActiveMQSession.INDIVIDUAL_ACKNOWLEDGE);
    }

    private static void dupsOk(TestContext context) throws Exception {
        failOnce(context, Session.DUPS_OK_ACKNOWLEDGE);
    }

    /** Runs a listener that fails only on its first delivery. */
    private static void failOnce(TestContext context, int mode) throws Exception {
        context.send(context.name(), "a", "b");
        Connection connection = context.connect(policy(5, 10));
        Session session = connection.createSession(false, mode);
        List<String> seen = Collections.synchronizedList(new ArrayList<>());
        CountDownLatch all = new CountDownLatch(3);
        session.createConsumer(session.createQueue(context.name())).setMessageListener(message -> {
            try {
                seen.add(TestContext.text(message) + message.getIntProperty("JMSXDeliveryCount"));
                all.countDown();
                if (seen.size() > 1 && mode == ActiveMQSession.INDIVIDUAL_ACKNOWLEDGE) {
                    message.acknowledge();
                }
            } catch (JMSException error) {
                error.printStackTrace();
            }
            if (seen.size() == 1) {
                throw new IllegalStateException("simulated failure");
            }
        });
        assertTrue(all.await(TestContext.TIMEOUT_MS, TimeUnit.MILLISECONDS), "timed out after receiving " + seen);
        connection.close();
        assertEquals(List.of("a1", "a2", "b1"), seen, "deliveries");
        context.assertEmpty(context.name());
    }

    /** A failed message stays unacknowledged, and is redelivered only after a recover or close. */
    private static void clientListener(TestContext context) throws Exception {
        context.send(context.name(), "a", "b");
        Connection connection = context.connect(policy(5, 10));
        Session session = connection.createSession(false, Session.CLIENT_ACKNOWLEDGE);
        CountDownLatch both = new CountDownLatch(2);
        session.createConsumer(session.createQueue(context.name())).setMessageListener(message -> {
            both.countDown();
            throw new IllegalStateException("simulated failure");
        });
        assertTrue(both.await(TestContext.TIMEOUT_MS, TimeUnit.MILLISECONDS), "second message was not received");
        connection.close();
        List<Message> remaining = context.drain(context.name());
        assertEquals(2, remaining.size(), "remaining count");
        for (Message message : remaining) {
            assertDeliveryCount(message, 2);
        }
    }

    private static void transactedListener(TestContext context) throws Exception {
        context.send(context.name(), "poison of a rollback", "good");
        Connection connection = context.connect(policy(2, 10));
        Session session = connection.createSession(true, Session.SESSION_TRANSACTED);
        List<Integer> counts = Collections.synchronizedList(new ArrayList<>());
        CountDownLatch good = new CountDownLatch(1);
        session.createConsumer(session.createQueue(context.name())).setMessageListener(message -> {
            try {
                if (TestContext.text(message).equals("good")) {
                    session.commit();
                    good.countDown();
                } else {
                    counts.add(message.getIntProperty("JMSXDeliveryCount"));
                    session.rollback();
                }
            } catch (JMSException error) {
                error.printStackTrace();
            }
        });
        assertTrue(good.await(TestContext.TIMEOUT_MS, TimeUnit.MILLISECONDS), "message after the poison message was not received");
        assertEquals(List.of(1, 2, 3), counts, "delivery counts");
        connection.close();
        assertDeadLetter(context, "poison of a rollback");
        context.assertEmpty(context.name());
    }

    private static void nonBlockingPoison(TestContext context) throws Exception {
        context.send(context.name(), "late poison", "good 1", "good 2");
        Connection connection = context.connect(policy(1, 50) + "&jms.nonBlockingRedelivery=true");
        Session session = connection.createSession(true, Session.SESSION_TRANSACTED);
        MessageConsumer consumer = session.createConsumer(session.createQueue(context.name()));
        int good = 0;
        int poison = 0;
        while (good < 2 || poison < 2) {
            if (TestContext.receiveText(consumer).equals("late poison")) {
                poison++;
                session.rollback();
            } else {
                good++;
                session.commit();
            }
        }
        connection.close();
        assertDeadLetter(context, "late poison");
        context.assertEmpty(context.name());
    }

    private static Destination source(TestContext context, boolean durable) {
        return durable ? new ActiveMQTopic(context.name()) : new ActiveMQQueue(context.name());
    }

    private static MessageConsumer subscribe(TestContext context, Session session, boolean durable) throws JMSException {
        return durable
                ? session.createDurableSubscriber(session.createTopic(context.name()), "subscription")
                : session.createConsumer(source(context, false));
    }

    /**
     * Creates the queue or durable subscription, sends messages whose text is the case's name, and
     * returns the last.
     */
    private static Message fill(TestContext context, boolean durable, int count, long timeToLive) throws JMSException {
        Connection connection = context.connectAs(context.name(), "");
        Session session = connection.createSession(false, Session.AUTO_ACKNOWLEDGE);
        subscribe(context, session, durable).close();
        MessageProducer producer = session.createProducer(source(context, durable));
        producer.setTimeToLive(timeToLive);
        Message message = session.createTextMessage(context.name());
        for (int sent = 0; sent < count; sent++) {
            producer.send(message);
        }
        connection.close();
        return message;
    }

    /**
     * Receives the dead letter of a message from {@link #fill} and checks its current and original
     * destination.
     */
    private static Message checkOrigin(TestContext context, boolean durable) throws JMSException {
        String dlq = context.broker.deadLetterQueue((durable ? "topic." : "") + context.name());
        ActiveMQMessage deadLetter = (ActiveMQMessage) context.deadLetter(dlq, context.name());
        assertEquals(new ActiveMQQueue(dlq), deadLetter.getJMSDestination(), "JMSDestination");
        assertEquals(source(context, durable), deadLetter.getOriginalDestination(), "the original destination");
        assertEquals(0L, deadLetter.getJMSExpiration(), "JMSExpiration");
        return deadLetter;
    }

    private static void rollbackAndClose(TestContext context, boolean durable) throws Exception {
        // The ActiveMQ test broker repeats a delivery count for a durable subscription that is
        // reopened.
        if (durable && context.broker.isActiveMq) {
            return;
        }
        fill(context, durable, 1, 0);
        for (int delivery = 1; delivery <= 7; delivery++) {
            Connection connection = context.connectAs(context.name(), "");
            Session session = connection.createSession(true, Session.SESSION_TRANSACTED);
            assertDeliveryCount(receiveNext(subscribe(context, session, durable)), delivery);
            session.rollback();
            connection.close();
        }
        checkOrigin(context, durable);
    }

    private static void springRollbacks(TestContext context) throws Exception {
        fill(context, false, 1, 0);
        List<Integer> counts = Collections.synchronizedList(new ArrayList<>());
        DefaultMessageListenerContainer container = new DefaultMessageListenerContainer();
        container.setConnectionFactory(context.factory(""));
        container.setTransactionManager(new JmsTransactionManager(container.getConnectionFactory()));
        container.setDestinationName(context.name());
        container.setMessageListener((MessageListener) message -> {
            counts.add(((ActiveMQMessage) message).getRedeliveryCounter() + 1);
            throw new IllegalStateException("poison message");
        });
        container.afterPropertiesSet();
        container.start();
        try {
            checkOrigin(context, false);
        } finally {
            container.shutdown();
        }
        assertEquals(List.of(1, 2, 3, 4, 5, 6, 7), counts, "the delivery counts");
    }

    private static void lostConnection(TestContext context, boolean durable) throws Exception {
        fill(context, durable, 5, 0);
        ActiveMQConnection lost = (ActiveMQConnection) context.connectAs(context.name(), "");
        MessageConsumer consumer = subscribe(context, lost.createSession(false, Session.CLIENT_ACKNOWLEDGE), durable);
        for (int received = 0; received < 3; received++) {
            receiveNext(consumer);
        }
        lost.getTransport().narrow(TransportFilter.class).stop();
        List<Connection> next = new ArrayList<>();
        TestContext.waitUntil("the release of the client id", () -> {
            try {
                return next.add(context.connectAs(context.name(), ""));
            } catch (jakarta.jms.InvalidClientIDException inUse) {
                return false;
            }
        });
        consumer = subscribe(context, next.get(0).createSession(false, Session.AUTO_ACKNOWLEDGE), durable);
        for (int received = 0; received < 3; received++) {
            assertDeliveryCount(receiveNext(consumer), 2);
        }
    }

    private static void poisonOrigin(TestContext context, boolean durable) throws Exception {
        Message sent = fill(context, durable, 1, 3_600_000);
        Session session = context.connectAs(context.name(), policy(0, 0)).createSession(true, Session.SESSION_TRANSACTED);
        receiveNext(subscribe(context, session, durable));
        session.rollback();
        Message deadLetter = checkOrigin(context, durable);
        assertEquals(sent.getJMSExpiration(), deadLetter.getObjectProperty("originalExpiration"), "originalExpiration");
    }

    private static void expiredOrigin(TestContext context) throws Exception {
        long expiration = fill(context, false, 1, 500).getJMSExpiration();
        TestContext.waitUntil("the expiration", () -> System.currentTimeMillis() > expiration);
        context.assertEmpty(context.name());
        assertEquals(expiration, checkOrigin(context, false).getObjectProperty("originalExpiration"), "originalExpiration");
    }

    private static void parked(TestContext context) throws Exception {
        // ActiveMQ does not park messages, and a shared queue also holds the dead letters of other
        // cases.
        if (context.broker.sharesDeadLetters) {
            return;
        }
        String dlq = context.broker.deadLetterQueue(context.name());
        context.send(dlq, "a", "b");
        Connection connection = context.connect(policy(2, 0));
        Session session = connection.createSession(true, Session.SESSION_TRANSACTED);
        MessageConsumer consumer = session.createConsumer(session.createQueue(dlq));
        for (String text : List.of("a", "a", "a", "b", "b", "b")) {
            TestContext.expectTexts(consumer, text);
            session.rollback();
        }
        connection.close();
        context.assertEmpty(dlq);
        assertEquals(2, context.browse(dlq), "the number of parked messages");
    }
}
