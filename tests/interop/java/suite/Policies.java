package suite;

import static suite.TestContext.assertEquals;
import static suite.TestContext.assertTrue;
import static suite.TestContext.expectTexts;

import jakarta.jms.Message;
import jakarta.jms.MessageProducer;
import jakarta.jms.Session;
import java.util.ArrayList;
import java.util.List;

/**
 * Tests of destination policies. {@code Broker.java} and {@code policies.toml} configure the queues
 * of these cases.
 */
final class Policies {
    private static final long DEAD_LETTER_EXPIRATION_MS = 3_600_000;

    private Policies() {}

    static void addTo(Suite suite) {
        suite.add("dlq_name_and_expiration", Policies::deadLetters);
        suite.add("last_value_queue", Policies::lastValues);
    }

    private static void deadLetters(TestContext context) throws Exception {
        long start = System.currentTimeMillis();
        context.send(context.name(), "poison");
        Session session = context.connect("jms.redeliveryPolicy.maximumRedeliveries=0")
                .createSession(true, Session.SESSION_TRANSACTED);
        expectTexts(session.createConsumer(session.createQueue(context.name())), "poison");
        session.rollback();
        long timeToLive = context.deadLetter("failed." + context.name(), "poison").getJMSExpiration() - start;
        assertTrue(Math.abs(timeToLive - DEAD_LETTER_EXPIRATION_MS) < DEAD_LETTER_EXPIRATION_MS / 10,
                "the dead letter expires after " + timeToLive + " ms");
    }

    /** ActiveMQ Classic has no last-value queues, so it delivers every message. */
    private static void lastValues(TestContext context) throws Exception {
        Session session = context.session();
        MessageProducer producer = session.createProducer(session.createQueue(context.name()));
        List<String> sent = List.of("a1", "b1", "a2", "c1", "a3");
        for (String text : sent) {
            Message message = session.createTextMessage(text);
            message.setStringProperty("symbol", text.substring(0, 1));
            producer.send(message);
        }
        List<String> received = new ArrayList<>();
        for (Message message : context.drain(context.name())) {
            received.add(TestContext.text(message));
        }
        assertEquals(context.broker.isActiveMq ? sent : List.of("b1", "c1", "a3"), received, "the delivered values");
    }
}
