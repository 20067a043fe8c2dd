package suite;

import static suite.TestContext.assertTrue;
import static suite.TestContext.assertDeliveryCount;
import static suite.TestContext.assertThrows;
import static suite.TestContext.assertEquals;
import static suite.TestContext.receiveNext;
import static suite.TestContext.expectTexts;

import jakarta.jms.Connection;
import jakarta.jms.InvalidClientIDException;
import jakarta.jms.InvalidDestinationException;
import jakarta.jms.JMSException;
import jakarta.jms.Message;
import jakarta.jms.MessageConsumer;
import jakarta.jms.MessageProducer;
import jakarta.jms.Session;
import jakarta.jms.Topic;
import org.apache.activemq.ActiveMQConnection;
import org.apache.activemq.transport.TransportFilter;

/** Tests of durable topic subscriptions. */
final class DurableSubscriptions {
    private static final String NO_REDELIVERY_DELAY =
            "jms.redeliveryPolicy.initialRedeliveryDelay=0&jms.redeliveryPolicy.redeliveryDelay=0";

    private DurableSubscriptions() {}

    static void addTo(Suite suite) {
        suite.add("durable_retains_messages_while_offline", DurableSubscriptions::retainsMessages);
        suite.add("durable_resumes_after_reconnect", DurableSubscriptions::resumes);
        suite.add("durable_subscriptions_are_independent", DurableSubscriptions::independent);
        suite.add("durable_is_recreated_when_topic_changes", DurableSubscriptions::topicChange);
        suite.add("unsubscribe_discards_messages", DurableSubscriptions::unsubscribeDiscards);
        suite.add("unsubscribe_rejects_unknown_name", DurableSubscriptions::unknown);
        suite.add("unsubscribe_rejects_active_subscription", DurableSubscriptions::active);
        suite.add("durable_rejects_second_consumer", DurableSubscriptions::inUse);
        suite.add("durable_client_id_is_exclusive", DurableSubscriptions::clientInUse);
        suite.add("durable_requires_client_id", DurableSubscriptions::withoutClient);
        suite.add("durable_no_local", DurableSubscriptions::noLocal);
        suite.add("durable_redelivers_after_abrupt_disconnect", DurableSubscriptions::abruptDisconnect);
        suite.add("durable_transacted", DurableSubscriptions::transacted);
        suite.add("durable_poison_is_dead_lettered", DurableSubscriptions::poison);
    }

    /** A subscriber connection with a client id, and a separate publisher for the topic. */
    private static final class Fixture {
        final TestContext context;
        final Session senderSession;
        final MessageProducer producer;
        Connection connection;
        Session session;

        Fixture(TestContext context) throws JMSException {
            this(context, Session.AUTO_ACKNOWLEDGE, "");
        }

        Fixture(TestContext context, int mode, String options) throws JMSException {
            this.context = context;
            senderSession = context.session();
            producer = senderSession.createProducer(senderSession.createTopic(context.name()));
            connect(mode, options);
        }

        void connect(int mode, String options) throws JMSException {
            connection = context.connectAs(context.name("client"), options);
            session = connection.createSession(mode == Session.SESSION_TRANSACTED, mode);
        }

        void reconnect(int mode) throws JMSException {
            connection.close();
            connect(mode, "");
        }

        Topic topic() throws JMSException {
            return session.createTopic(context.name());
        }

        MessageConsumer subscribe(String name) throws JMSException {
            return session.createDurableSubscriber(topic(), name);
        }

        void closeAndUnsubscribe(MessageConsumer consumer, String name) throws JMSException {
            consumer.close();
            session.unsubscribe(name);
        }

        void publish(String... texts) throws JMSException {
            for (String text : texts) {
                producer.send(senderSession.createTextMessage(text));
            }
        }
    }

    /** Receives the next message and checks its text and delivery count. */
    private static Message expectDelivery(MessageConsumer consumer, int delivery, String text) throws Exception {
        Message message = receiveNext(consumer);
        assertEquals(text, TestContext.text(message), "message text");
        assertDeliveryCount(message, delivery);
        return message;
    }

    private static void retainsMessages(TestContext context) throws Exception {
        Fixture fixture = new Fixture(context);
        fixture.publish("before it was there");
        fixture.subscribe("name").close();
        fixture.publish("a", "b");
        MessageConsumer consumer = fixture.subscribe("name");
        expectDelivery(consumer, 1, "a");
        expectDelivery(consumer, 1, "b");
        fixture.publish("c");
        expectTexts(consumer, "c");
        fixture.closeAndUnsubscribe(consumer, "name");
    }

    private static void resumes(TestContext context) throws Exception {
        Fixture fixture = new Fixture(context, Session.CLIENT_ACKNOWLEDGE, "");
        MessageConsumer consumer = fixture.subscribe("name");
        fixture.publish("a", "b", "c", "d");
        expectTexts(consumer, "a");
        receiveNext(consumer).acknowledge();
        expectTexts(consumer, "c");
        fixture.connection.close();
        fixture.publish("e");
        fixture.connect(Session.CLIENT_ACKNOWLEDGE, "");
        consumer = fixture.subscribe("name");
        expectDelivery(consumer, 2, "c").acknowledge();
        expectDelivery(consumer, 1, "d").acknowledge();
        expectDelivery(consumer, 1, "e").acknowledge();
        fixture.closeAndUnsubscribe(consumer, "name");
    }

    private static void independent(TestContext context) throws Exception {
        Fixture fixture = new Fixture(context);
        MessageConsumer one = fixture.subscribe("one");
        fixture.subscribe("other").close();
        fixture.publish("a", "b");
        expectTexts(one, "a", "b");
        fixture.closeAndUnsubscribe(one, "one");
        MessageConsumer other = fixture.subscribe("other");
        expectTexts(other, "a", "b");
        fixture.closeAndUnsubscribe(other, "other");
    }

    private static void topicChange(TestContext context) throws Exception {
        Fixture fixture = new Fixture(context);
        fixture.subscribe("name").close();
        fixture.publish("of the first topic");
        Topic second = fixture.session.createTopic(context.name("second"));
        MessageConsumer consumer = fixture.session.createDurableSubscriber(second, "name");
        fixture.senderSession.createProducer(second).send(fixture.senderSession.createTextMessage("of the second"));
        expectTexts(consumer, "of the second");
        fixture.closeAndUnsubscribe(consumer, "name");
    }

    private static void unsubscribeDiscards(TestContext context) throws Exception {
        Fixture fixture = new Fixture(context);
        fixture.subscribe("name").close();
        fixture.publish("dropped");
        fixture.session.unsubscribe("name");
        MessageConsumer consumer = fixture.subscribe("name");
        fixture.publish("kept");
        expectTexts(consumer, "kept");
        fixture.closeAndUnsubscribe(consumer, "name");
    }

    private static void unknown(TestContext context) throws Exception {
        Fixture fixture = new Fixture(context);
        assertThrows(InvalidDestinationException.class, "unsubscribing an unknown name", () -> fixture.session.unsubscribe("nothing"));
        fixture.subscribe("name").close();
        fixture.session.unsubscribe("name");
        assertThrows(InvalidDestinationException.class, "unsubscribing twice", () -> fixture.session.unsubscribe("name"));
    }

    private static void active(TestContext context) throws Exception {
        Fixture fixture = new Fixture(context);
        MessageConsumer consumer = fixture.subscribe("name");
        JMSException rejection =
                assertThrows(JMSException.class, "unsubscribing an active subscription", () -> fixture.session.unsubscribe("name"));
        assertTrue(rejection.getMessage().contains("Durable consumer is in use"), rejection.getMessage());
        fixture.publish("a");
        expectTexts(consumer, "a");
        fixture.closeAndUnsubscribe(consumer, "name");
    }

    private static void inUse(TestContext context) throws Exception {
        Fixture fixture = new Fixture(context);
        MessageConsumer consumer = fixture.subscribe("name");
        JMSException rejection = assertThrows(JMSException.class, "a second consumer", () -> fixture.subscribe("name"));
        String expected = "Durable consumer is in use for client: " + context.name("client")
                + " and subscriptionName: name";
        assertTrue(rejection.getMessage().contains(expected), rejection.getMessage());
        fixture.publish("a");
        expectTexts(consumer, "a");
        consumer.close();
        consumer = fixture.subscribe("name");
        fixture.publish("b");
        expectTexts(consumer, "b");
        fixture.closeAndUnsubscribe(consumer, "name");
    }

    private static void clientInUse(TestContext context) throws Exception {
        Fixture fixture = new Fixture(context);
        assertThrows(InvalidClientIDException.class, "a second connection", () -> fixture.connect(1, ""));
        fixture.reconnect(Session.AUTO_ACKNOWLEDGE);
    }

    private static void withoutClient(TestContext context) throws Exception {
        Session session = context.session();
        Topic topic = session.createTopic(context.name());
        assertThrows(JMSException.class, "subscribing without a client id", () -> session.createDurableSubscriber(topic, "name"));
        context.send(context.name(), "a");
        expectTexts(session.createConsumer(session.createQueue(context.name())), "a");
    }

    private static void noLocal(TestContext context) throws Exception {
        Fixture fixture = new Fixture(context);
        MessageConsumer consumer = fixture.session.createDurableSubscriber(fixture.topic(), "name", null, true);
        MessageProducer own = fixture.session.createProducer(fixture.topic());
        own.send(fixture.session.createTextMessage("own"));
        fixture.publish("another's");
        expectTexts(consumer, "another's");
        own.send(fixture.session.createTextMessage("own again"));
        fixture.publish("another's again");
        expectTexts(consumer, "another's again");
        fixture.closeAndUnsubscribe(consumer, "name");
    }

    private static void abruptDisconnect(TestContext context) throws Exception {
        Fixture fixture = new Fixture(context, Session.CLIENT_ACKNOWLEDGE, "");
        MessageConsumer consumer = fixture.subscribe("name");
        fixture.publish("a", "b", "c");
        receiveNext(consumer).acknowledge();
        expectTexts(consumer, "b");
        // Close the socket without notifying the broker.
        ((ActiveMQConnection) fixture.connection).getTransport().narrow(TransportFilter.class).stop();
        long deadline = System.nanoTime() + TestContext.TIMEOUT_MS * 1_000_000;
        while (true) {
            try {
                fixture.connect(Session.CLIENT_ACKNOWLEDGE, "");
                break;
            } catch (InvalidClientIDException early) {
                // The broker has not detected the disconnect yet.
                assertTrue(System.nanoTime() < deadline, "client id was never released");
                Thread.sleep(10);
            }
        }
        consumer = fixture.subscribe("name");
        expectDelivery(consumer, 2, "b");
        receiveNext(consumer).acknowledge();
        fixture.closeAndUnsubscribe(consumer, "name");
    }

    private static void transacted(TestContext context) throws Exception {
        Fixture fixture = new Fixture(context, Session.SESSION_TRANSACTED, NO_REDELIVERY_DELAY);
        MessageConsumer consumer = fixture.subscribe("name");
        fixture.publish("a", "b", "c");
        expectTexts(consumer, "a", "b");
        fixture.session.rollback();
        expectDelivery(consumer, 2, "a");
        expectDelivery(consumer, 2, "b");
        fixture.session.commit();
        expectTexts(consumer, "c");
        fixture.reconnect(Session.AUTO_ACKNOWLEDGE);
        consumer = fixture.subscribe("name");
        expectTexts(consumer, "c");
        fixture.closeAndUnsubscribe(consumer, "name");
    }

    private static void poison(TestContext context) throws Exception {
        String options = NO_REDELIVERY_DELAY + "&jms.redeliveryPolicy.maximumRedeliveries=1";
        Fixture fixture = new Fixture(context, Session.SESSION_TRANSACTED, options);
        MessageConsumer consumer = fixture.subscribe("name");
        fixture.publish("poison of a topic", "good");
        for (int delivery = 1; delivery <= 2; delivery++) {
            expectDelivery(consumer, delivery, "poison of a topic");
            fixture.session.rollback();
        }
        expectTexts(consumer, "good");
        fixture.session.commit();
        fixture.closeAndUnsubscribe(consumer, "name");
        String dlq = context.broker.sharesDeadLetters ? "ActiveMQ.DLQ" : "DLQ.topic." + context.name();
        Message deadLetter = context.deadLetter(dlq, "poison of a topic");
        String cause = deadLetter.getStringProperty("dlqDeliveryFailureCause");
        assertTrue(cause != null && !cause.isEmpty(), "dead letter has no failure cause");
    }
}
