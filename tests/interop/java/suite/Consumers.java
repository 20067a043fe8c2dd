package suite;

import static suite.TestContext.assertTrue;
import static suite.TestContext.assertThrows;
import static suite.TestContext.pullQueue;
import static suite.TestContext.assertEquals;
import static suite.TestContext.receiveNext;
import static suite.TestContext.expectTexts;

import jakarta.jms.Connection;
import jakarta.jms.InvalidSelectorException;
import jakarta.jms.JMSException;
import jakarta.jms.Message;
import jakarta.jms.MessageConsumer;
import jakarta.jms.MessageProducer;
import jakarta.jms.QueueBrowser;
import jakarta.jms.Session;
import java.util.Collections;
import java.util.Enumeration;
import java.util.List;
import java.util.concurrent.FutureTask;
import java.util.concurrent.TimeUnit;

/** Tests of synchronous receives, prefetch, browsers and selectors. */
final class Consumers {
    private Consumers() {}

    static void addTo(Suite suite) {
        suite.add("receive_times_out", Consumers::timeouts);
        suite.add("blocking_receive_gets_later_message", Consumers::waits);
        suite.add("prefetch_0_pulls_one_at_a_time", Consumers::pulls);
        suite.add("prefetch_0_waits_for_message", Consumers::pullWaits);
        suite.add("prefetch_1_shares_a_queue", Consumers::shares);
        suite.add("browser_does_not_consume", Consumers::browses);
        suite.add("browser_lists_large_queue", Consumers::browsesMany);
        suite.add("browser_ends_on_empty_queue", Consumers::browsesNothing);
        suite.add("selectors", Consumers::selectors);
        suite.add("invalid_selector_is_rejected", Consumers::invalidSelector);
        suite.add("message_groups", Consumers::groups);
        suite.add("exclusive_consumer", context -> preferredConsumer(context, "consumer.exclusive=true"));
        suite.add("consumer_priority", context -> preferredConsumer(context, "consumer.priority=5"));
        suite.add("rollback_after_consumer_close_keeps_order", Consumers::rollbackAfterClose);
        suite.add("session_close_keeps_order", Consumers::sessionCloseKeepsOrder);
        suite.add("stopped_connection_receives_nothing", Consumers::stops);
    }

    private static void timeouts(TestContext context) throws Exception {
        Session session = context.session();
        for (MessageConsumer consumer : List.of(
                session.createConsumer(session.createQueue(context.name())),
                session.createConsumer(pullQueue(session, context.name("pulled"))))) {
            assertEquals(null, consumer.receiveNoWait(), "receiveNoWait result");
            assertEquals(null, consumer.receive(50), "receive(50) result");
        }
        context.send(context.name(), "a");
        context.send(context.name("pulled"), "b");
        // A timed-out pull must not capture a later message.
        MessageConsumer other = session.createConsumer(pullQueue(session, context.name("pulled")));
        expectTexts(other, "b");
    }

    private static void waits(TestContext context) throws Exception {
        Session session = context.session();
        MessageConsumer consumer = session.createConsumer(session.createQueue(context.name()));
        FutureTask<Message> waiting = new FutureTask<>(() -> consumer.receive());
        new Thread(waiting).start();
        context.send(context.name(), "late");
        Message message = waiting.get(TestContext.TIMEOUT_MS, TimeUnit.MILLISECONDS);
        assertEquals("late", TestContext.text(message), "received message");
    }

    private static void pulls(TestContext context) throws Exception {
        context.send(context.name(), "a", "b", "c", "d");
        Session session = context.session();
        MessageConsumer first = session.createConsumer(pullQueue(session, context.name()));
        MessageConsumer second = session.createConsumer(pullQueue(session, context.name()));
        expectTexts(first, "a");
        expectTexts(second, "b");
        assertEquals("c", TestContext.text(first.receiveNoWait()), "receiveNoWait result");
        expectTexts(second, "d");
        assertEquals(null, first.receiveNoWait(), "message from empty queue");
    }

    private static void pullWaits(TestContext context) throws Exception {
        Session session = context.session();
        MessageConsumer consumer = session.createConsumer(pullQueue(session, context.name()));
        FutureTask<Message> waiting = new FutureTask<>(() -> consumer.receive(TestContext.TIMEOUT_MS));
        new Thread(waiting).start();
        context.send(context.name(), "late", "later");
        assertEquals("late", TestContext.text(waiting.get(TestContext.TIMEOUT_MS, TimeUnit.MILLISECONDS)), "received message");
        expectTexts(consumer, "later");
    }

    private static void shares(TestContext context) throws Exception {
        Connection connection = context.connect("jms.prefetchPolicy.queuePrefetch=1");
        Session session = connection.createSession(false, Session.CLIENT_ACKNOWLEDGE);
        MessageConsumer first = session.createConsumer(session.createQueue(context.name()));
        Session other = context.connect("jms.prefetchPolicy.queuePrefetch=1")
                .createSession(false, Session.CLIENT_ACKNOWLEDGE);
        MessageConsumer second = other.createConsumer(other.createQueue(context.name()));
        context.send(context.name(), "a", "b");
        // With a prefetch of 1 and no acks, each consumer gets one message.
        assertTrue(!TestContext.receiveText(first).equals(TestContext.receiveText(second)), "both consumers received the same message");
    }

    private static void browses(TestContext context) throws Exception {
        context.send(context.name(), "a", "b", "c");
        Session session = context.session();
        QueueBrowser browser = session.createBrowser(session.createQueue(context.name()));
        for (int round = 0; round < 2; round++) {
            StringBuilder seen = new StringBuilder();
            for (Object message : Collections.list((Enumeration<?>) browser.getEnumeration())) {
                seen.append(TestContext.text((Message) message));
                TestContext.assertDeliveryCount((Message) message, 1);
            }
            assertEquals("abc", seen.toString(), "browsed messages");
        }
        browser.close();
        MessageConsumer consumer = session.createConsumer(session.createQueue(context.name()));
        for (String text : new String[] {"a", "b", "c"}) {
            Message message = receiveNext(consumer);
            assertEquals(text, TestContext.text(message), "message received after browsing");
            TestContext.assertDeliveryCount(message, 1);
        }
    }

    /**
     * Exceeds the browser prefetch of 500, except on ActiveMQ, which browses at most 400 messages.
     */
    private static void browsesMany(TestContext context) throws Exception {
        int count = context.broker.isActiveMq ? 400 : 1_200;
        Session senderSession = context.connect().createSession(true, Session.SESSION_TRANSACTED);
        MessageProducer producer = senderSession.createProducer(senderSession.createQueue(context.name()));
        for (int number = 0; number < count; number++) {
            producer.send(senderSession.createTextMessage("number " + number));
        }
        senderSession.commit();
        Session session = context.session();
        QueueBrowser browser = session.createBrowser(session.createQueue(context.name()));
        List<?> seen = Collections.list((Enumeration<?>) browser.getEnumeration());
        assertEquals(count, seen.size(), "browsed count");
        browser.close();
        assertEquals(count, context.drain(context.name()).size(), "remaining count");
    }

    private static void browsesNothing(TestContext context) throws Exception {
        Session session = context.session();
        QueueBrowser browser = session.createBrowser(session.createQueue(context.name()));
        assertTrue(!browser.getEnumeration().hasMoreElements(), "browser found a message in an empty queue");
        browser.close();
    }

    private static void selectors(TestContext context) throws Exception {
        Session session = context.session();
        String selector = "colour = 'red' AND weight > 2";
        MessageProducer producer = session.createProducer(session.createQueue(context.name()));
        for (String colour : new String[] {"white", "red"}) {
            Message message = session.createTextMessage(colour);
            message.setStringProperty("colour", colour);
            message.setIntProperty("weight", 3);
            producer.send(message);
        }
        Enumeration<?> browsed = session.createBrowser(session.createQueue(context.name()), selector).getEnumeration();
        assertEquals(1, Collections.list(browsed).size(), "browsed messages");
        expectTexts(session.createConsumer(session.createQueue(context.name()), selector), "red");
    }

    private static void groups(TestContext context) throws Exception {
        Session session = context.session();
        MessageConsumer first = session.createConsumer(session.createQueue(context.name()));
        MessageConsumer second = session.createConsumer(session.createQueue(context.name()));
        MessageProducer producer = session.createProducer(session.createQueue(context.name()));
        for (String text : new String[] {"a1", "b1", "b2", "a2"}) {
            Message message = session.createTextMessage(text);
            message.setStringProperty("JMSXGroupID", text.substring(0, 1));
            producer.send(message);
        }
        assertTrue(receiveNext(first).getBooleanProperty("JMSXGroupFirstForConsumer"), "first message is not flagged");
        expectTexts(second, "b1", "b2");
        first.close();
        expectTexts(second, "a2");
    }

    private static void preferredConsumer(TestContext context, String option) throws Exception {
        Session session = context.session();
        MessageConsumer other = session.createConsumer(session.createQueue(context.name()));
        MessageConsumer preferred = session.createConsumer(session.createQueue(context.name() + "?" + option));
        context.send(context.name(), "a", "b", "c");
        expectTexts(preferred, "a", "b");
        preferred.close();
        expectTexts(other, "c");
    }

    private static void rollbackAfterClose(TestContext context) throws Exception {
        context.send(context.name(), "m0", "m1", "m2", "m3");
        Session transacted = context.connect().createSession(true, Session.SESSION_TRANSACTED);
        MessageConsumer consumer = transacted.createConsumer(transacted.createQueue(context.name()));
        expectTexts(consumer, "m0", "m1");
        Session session = context.session();
        MessageConsumer waiting = session.createConsumer(session.createQueue(context.name()));
        consumer.close();
        transacted.rollback();
        expectTexts(waiting, "m0", "m1", "m2", "m3");
    }

    private static void sessionCloseKeepsOrder(TestContext context) throws Exception {
        context.send(context.name(), "m0", "m1", "m2");
        Session closing = context.connect().createSession(false, Session.CLIENT_ACKNOWLEDGE);
        expectTexts(closing.createConsumer(closing.createQueue(context.name())), "m0");
        Session session = context.session();
        MessageConsumer waiting = session.createConsumer(session.createQueue(context.name()));
        closing.close();
        expectTexts(waiting, "m0", "m1", "m2");
    }

    private static void invalidSelector(TestContext context) throws Exception {
        // The client validates a consumer's selector itself, but leaves a browser's to the broker.
        Session session = context.session();
        assertThrows(InvalidSelectorException.class, "an invalid consumer selector",
                () -> session.createConsumer(session.createQueue(context.name()), "colour = = 'red'"));
        assertThrows(JMSException.class, "an invalid browser selector", () -> session
                .createBrowser(session.createQueue(context.name()), "colour = = 'red'").getEnumeration());
    }

    private static void stops(TestContext context) throws Exception {
        Connection connection = context.connect();
        Session session = connection.createSession(false, Session.AUTO_ACKNOWLEDGE);
        MessageConsumer consumer = session.createConsumer(session.createQueue(context.name()));
        connection.stop();
        context.send(context.name(), "a");
        assertEquals(null, consumer.receive(50), "message received while stopped");
        connection.start();
        expectTexts(consumer, "a");
    }
}
