package suite;

import static suite.TestContext.assertTrue;
import static suite.TestContext.assertDeliveryCount;
import static suite.TestContext.assertEquals;
import static suite.TestContext.receiveNext;
import static suite.TestContext.expectTexts;

import jakarta.jms.Connection;
import jakarta.jms.JMSException;
import jakarta.jms.Message;
import jakarta.jms.MessageConsumer;
import jakarta.jms.MessageProducer;
import jakarta.jms.Session;
import java.util.HashSet;
import java.util.List;
import java.util.Set;
import java.util.concurrent.CountDownLatch;
import java.util.concurrent.TimeUnit;

/** Tests of local transactions. */
final class Transactions {
    private static final String NO_REDELIVERY_DELAY =
            "jms.redeliveryPolicy.initialRedeliveryDelay=0&jms.redeliveryPolicy.redeliveryDelay=0";

    private Transactions() {}

    static void addTo(Suite suite) {
        suite.add("commit_publishes_sends", Transactions::commitsSends);
        suite.add("rollback_discards_sends", Transactions::rollsSendsBack);
        suite.add("commit_acknowledges_receives", Transactions::commitsReceives);
        suite.add("rollback_redelivers_in_order", Transactions::rollsReceivesBack);
        suite.add("receive_and_send_are_atomic", Transactions::receivesAndSends);
        suite.add("close_rolls_back_transaction", Transactions::closes);
        suite.add("large_transaction", Transactions::large);
        suite.add("transaction_exceeds_prefetch", Transactions::beyondPrefetch);
        suite.add("transaction_spans_destinations", Transactions::multipleDestinations);
        suite.add("consumer_close_within_transaction", Transactions::closesConsumer);
        suite.add("transacted_listener_forwards_messages", Transactions::listens);
        suite.add("transaction_with_priority_reordering", Transactions::byPriority);
    }

    private static void commitsSends(TestContext context) throws Exception {
        Session session = context.connect().createSession(true, Session.SESSION_TRANSACTED);
        MessageProducer producer = session.createProducer(session.createQueue(context.name()));
        producer.send(session.createTextMessage("a"));
        producer.send(session.createTextMessage("b"));
        context.assertEmpty(context.name());
        session.commit();
        producer.send(session.createTextMessage("c"));
        assertEquals(2, context.drain(context.name()).size(), "count after first commit");
        session.commit();
        assertEquals(1, context.drain(context.name()).size(), "count after second commit");
    }

    private static void rollsSendsBack(TestContext context) throws Exception {
        Session session = context.connect().createSession(true, Session.SESSION_TRANSACTED);
        MessageProducer producer = session.createProducer(session.createQueue(context.name()));
        producer.send(session.createTextMessage("a"));
        session.rollback();
        producer.send(session.createTextMessage("b"));
        session.commit();
        expectTexts(session.createConsumer(session.createQueue(context.name())), "b");
        session.commit();
        context.assertEmpty(context.name());
    }

    private static void commitsReceives(TestContext context) throws Exception {
        context.send(context.name(), "a", "b", "c");
        Connection connection = context.connect();
        Session session = connection.createSession(true, Session.SESSION_TRANSACTED);
        expectTexts(session.createConsumer(session.createQueue(context.name())), "a", "b");
        session.commit();
        connection.close();
        assertEquals(1, context.drain(context.name()).size(), "remaining count");
    }

    private static void rollsReceivesBack(TestContext context) throws Exception {
        context.send(context.name(), "a", "b", "c", "d");
        Session session = context.connect(NO_REDELIVERY_DELAY).createSession(true, Session.SESSION_TRANSACTED);
        MessageConsumer consumer = session.createConsumer(session.createQueue(context.name()));
        for (int delivery = 1; delivery <= 3; delivery++) {
            for (String text : new String[] {"a", "b", "c"}) {
                Message message = receiveNext(consumer);
                assertEquals(text, TestContext.text(message), "delivery " + delivery);
                assertDeliveryCount(message, delivery);
            }
            session.rollback();
        }
        expectTexts(consumer, "a", "b", "c", "d");
        session.commit();
        session.close();
        context.assertEmpty(context.name());
    }

    private static void receivesAndSends(TestContext context) throws Exception {
        String out = context.name("out");
        context.send(context.name(), "in");
        Session session = context.connect(NO_REDELIVERY_DELAY).createSession(true, Session.SESSION_TRANSACTED);
        MessageConsumer consumer = session.createConsumer(session.createQueue(context.name()));
        MessageProducer producer = session.createProducer(session.createQueue(out));
        for (boolean commit : new boolean[] {false, true}) {
            expectTexts(consumer, "in");
            producer.send(session.createTextMessage("out"));
            context.assertEmpty(out);
            if (commit) {
                session.commit();
            } else {
                session.rollback();
            }
        }
        session.close();
        assertEquals(1, context.drain(out).size(), "forwarded count");
        context.assertEmpty(context.name());
    }

    private static void closes(TestContext context) throws Exception {
        context.send(context.name(), "a");
        Connection connection = context.connect();
        Session session = connection.createSession(true, Session.SESSION_TRANSACTED);
        expectTexts(session.createConsumer(session.createQueue(context.name())), "a");
        session.createProducer(session.createQueue(context.name("out"))).send(session.createTextMessage("b"));
        connection.close();
        assertEquals(1, context.drain(context.name()).size(), "requeued count");
        context.assertEmpty(context.name("out"));
    }

    private static void large(TestContext context) throws Exception {
        // ActiveMQ dispatches a transaction's first 200 messages immediately and the rest after
        // 30 s.
        String[] texts = Acknowledgements.numbered(context.broker.isActiveMq ? 200 : 2_000);
        Session session = context.connect().createSession(true, Session.SESSION_TRANSACTED);
        MessageProducer producer = session.createProducer(session.createQueue(context.name()));
        for (String text : texts) {
            producer.send(session.createTextMessage(text));
        }
        session.commit();
        MessageConsumer consumer = session.createConsumer(session.createQueue(context.name()));
        expectTexts(consumer, texts);
        session.commit();
        session.close();
        context.assertEmpty(context.name());
    }

    private static void beyondPrefetch(TestContext context) throws Exception {
        String[] texts = Acknowledgements.numbered(100);
        context.send(context.name(), texts);
        Session session = context.connect("jms.prefetchPolicy.queuePrefetch=5")
                .createSession(true, Session.SESSION_TRANSACTED);
        expectTexts(session.createConsumer(session.createQueue(context.name())), texts);
        session.commit();
        session.close();
        context.assertEmpty(context.name());
    }

    /** Receives from two queues and sends to a queue and a topic in one transaction. */
    private static void multipleDestinations(TestContext context) throws Exception {
        String second = context.name("second");
        String out = context.name("out");
        context.send(context.name(), "a1", "a2");
        context.send(second, "b1", "b2");
        Session listening = context.session();
        MessageConsumer published = listening.createConsumer(listening.createTopic(out));
        Session session = context.connect(NO_REDELIVERY_DELAY).createSession(true, Session.SESSION_TRANSACTED);
        MessageConsumer one = session.createConsumer(session.createQueue(context.name()));
        MessageConsumer other = session.createConsumer(session.createQueue(second));
        MessageProducer producer = session.createProducer(null);
        for (boolean commit : new boolean[] {false, true}) {
            expectTexts(one, "a1");
            expectTexts(other, "b1", "b2");
            producer.send(session.createQueue(out), session.createTextMessage("queued " + commit));
            producer.send(session.createTopic(out), session.createTextMessage("published " + commit));
            if (commit) {
                session.commit();
            } else {
                session.rollback();
            }
        }
        expectTexts(published, "published true");
        session.close();
        assertEquals(1, context.drain(out).size(), "forwarded count");
        assertEquals(1, context.drain(context.name()).size(), "remaining count in first queue");
        context.assertEmpty(second);
    }

    /** Messages received by a closed consumer remain part of the transaction. */
    private static void closesConsumer(TestContext context) throws Exception {
        context.send(context.name(), "a", "b", "c", "d");
        Session session = context.connect(NO_REDELIVERY_DELAY).createSession(true, Session.SESSION_TRANSACTED);
        MessageConsumer consumer = session.createConsumer(session.createQueue(context.name()));
        expectTexts(consumer, "a");
        consumer.close();
        session.commit();
        consumer = session.createConsumer(session.createQueue(context.name()));
        expectTexts(consumer, "b", "c");
        consumer.close();
        session.rollback();
        consumer = session.createConsumer(session.createQueue(context.name()));
        expectTexts(consumer, "b", "c", "d");
        session.commit();
        session.close();
        context.assertEmpty(context.name());
    }

    private static void listens(TestContext context) throws Exception {
        String out = context.name("out");
        String[] texts = Acknowledgements.numbered(20);
        context.send(context.name(), texts);
        Connection connection = context.connect(NO_REDELIVERY_DELAY);
        Session session = connection.createSession(true, Session.SESSION_TRANSACTED);
        MessageProducer producer = session.createProducer(session.createQueue(out));
        CountDownLatch all = new CountDownLatch(texts.length);
        session.createConsumer(session.createQueue(context.name())).setMessageListener(message -> {
            try {
                producer.send(session.createTextMessage(TestContext.text(message)));
                // Every third message fails once.
                if (message.getIntProperty("JMSXDeliveryCount") == 1 && all.getCount() % 3 == 0) {
                    session.rollback();
                } else {
                    session.commit();
                    all.countDown();
                }
            } catch (JMSException error) {
                error.printStackTrace();
            }
        });
        assertTrue(all.await(TestContext.TIMEOUT_MS, TimeUnit.MILLISECONDS), all.getCount() + " messages were not received");
        connection.close();
        List<Message> sent = context.drain(out);
        assertEquals(texts.length, sent.size(), "forwarded count");
        for (int number = 0; number < texts.length; number++) {
            assertEquals(texts[number], TestContext.text(sent.get(number)), "forwarded message");
        }
        context.assertEmpty(context.name());
    }

    /** A client that reorders by priority acknowledges individually and out of dispatch order. */
    private static void byPriority(TestContext context) throws Exception {
        String[] texts = Acknowledgements.numbered(60);
        Session senderSession = context.session();
        MessageProducer producer = senderSession.createProducer(senderSession.createQueue(context.name()));
        for (int number = 0; number < texts.length; number++) {
            producer.setPriority(number % 10);
            producer.send(senderSession.createTextMessage(texts[number]));
        }
        String options = NO_REDELIVERY_DELAY + "&jms.messagePrioritySupported=true&jms.prefetchPolicy.queuePrefetch=8";
        Session session = context.connect(options).createSession(true, Session.SESSION_TRANSACTED);
        MessageConsumer consumer = session.createConsumer(session.createQueue(context.name()));
        Set<String> received = new HashSet<>();
        for (int begin = 0; begin < texts.length; begin += 6) {
            Set<String> batch = new HashSet<>();
            for (int number = 0; number < 6; number++) {
                batch.add(TestContext.receiveText(consumer));
            }
            if (begin % 12 == 0) {
                session.rollback();
                batch.clear();
                for (int number = 0; number < 6; number++) {
                    batch.add(TestContext.receiveText(consumer));
                }
            }
            session.commit();
            received.addAll(batch);
        }
        assertEquals(texts.length, received.size(), "distinct message count");
        session.close();
        context.assertEmpty(context.name());
    }
}
