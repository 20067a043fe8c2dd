package suite;

import static suite.TestContext.expectTexts;

import jakarta.jms.Connection;
import jakarta.jms.DeliveryMode;
import jakarta.jms.MessageConsumer;
import jakarta.jms.MessageProducer;
import jakarta.jms.Session;
import jakarta.jms.Topic;
import java.util.ArrayList;
import java.util.List;

/** Tests of non-durable topic subscriptions. */
final class Topics {
    private Topics() {}

    static void addTo(Suite suite) {
        suite.add("topic_reaches_all_subscribers", Topics::fanOut);
        suite.add("no_local_skips_own_messages", Topics::noLocal);
        suite.add("late_subscriber_misses_earlier_messages", Topics::late);
        suite.add("client_ack_topic_exceeds_prefetch", Topics::clientAcknowledged);
    }

    private static void fanOut(TestContext context) throws Exception {
        List<MessageConsumer> consumers = new ArrayList<>();
        for (int number = 0; number < 5; number++) {
            Session session = context.session();
            consumers.add(session.createConsumer(session.createTopic(context.name())));
        }
        Session session = context.session();
        MessageProducer producer = session.createProducer(session.createTopic(context.name()));
        String[] texts = Acknowledgements.numbered(50);
        for (String text : texts) {
            producer.send(session.createTextMessage(text));
        }
        producer.setDeliveryMode(DeliveryMode.NON_PERSISTENT);
        producer.send(session.createTextMessage("light"));
        for (MessageConsumer consumer : consumers) {
            expectTexts(consumer, texts);
            expectTexts(consumer, "light");
        }
    }

    private static void noLocal(TestContext context) throws Exception {
        Connection connection = context.connect();
        Session own = connection.createSession(false, Session.AUTO_ACKNOWLEDGE);
        Topic topic = own.createTopic(context.name());
        MessageConsumer noLocalConsumer = own.createConsumer(topic, null, true);
        MessageConsumer plainConsumer = own.createConsumer(topic);
        own.createProducer(topic).send(own.createTextMessage("own"));
        Session other = context.session();
        other.createProducer(topic).send(other.createTextMessage("another's"));
        expectTexts(plainConsumer, "own", "another's");
        expectTexts(noLocalConsumer, "another's");
    }

    private static void late(TestContext context) throws Exception {
        Session session = context.session();
        Topic topic = session.createTopic(context.name());
        MessageProducer producer = session.createProducer(topic);
        producer.send(session.createTextMessage("early"));
        MessageConsumer consumer = session.createConsumer(topic);
        producer.send(session.createTextMessage("late"));
        expectTexts(consumer, "late");
    }

    private static void clientAcknowledged(TestContext context) throws Exception {
        Session session = context.connect("jms.prefetchPolicy.topicPrefetch=10")
                .createSession(false, Session.CLIENT_ACKNOWLEDGE);
        Topic topic = session.createTopic(context.name());
        MessageConsumer consumer = session.createConsumer(topic);
        Session senderSession = context.session();
        MessageProducer producer = senderSession.createProducer(topic);
        String[] texts = Acknowledgements.numbered(100);
        for (String text : texts) {
            producer.send(senderSession.createTextMessage(text));
        }
        expectTexts(consumer, texts);
    }
}
