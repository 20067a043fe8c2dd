package suite;

import static suite.TestContext.assertEquals;
import static suite.TestContext.assertThrows;
import static suite.TestContext.expectTexts;
import static suite.TestContext.receiveNext;
import static suite.TestContext.text;

import jakarta.jms.BytesMessage;
import jakarta.jms.InvalidDestinationException;
import jakarta.jms.JMSException;
import jakarta.jms.Message;
import jakarta.jms.MessageConsumer;
import jakarta.jms.MessageProducer;
import jakarta.jms.Queue;
import jakarta.jms.Session;
import jakarta.jms.Topic;

/** Tests of wildcards, composite destinations, virtual topics and retroactive consumers. */
final class Routing {
    private Routing() {}

    static void addTo(Suite suite) {
        suite.add("wildcard_topics", Routing::wildcardTopics);
        suite.add("wildcard_and_composite_queues", Routing::wildcardQueues);
        suite.add("wildcard_durable_subscription", Routing::wildcardDurable);
        suite.add("wildcard_send", Routing::wildcardSend);
        suite.add("composite_send", Routing::compositeSend);
        suite.add("virtual_topic", Routing::virtualTopic);
        suite.add("retained_message", Routing::retained);
    }

    private static void publish(Session session, String topic, String text) throws JMSException {
        session.createProducer(session.createTopic(topic)).send(session.createTextMessage(text));
    }

    private static void wildcardTopics(TestContext context) throws Exception {
        Session session = context.session();
        MessageConsumer oneLevel = session.createConsumer(session.createTopic(context.name("*")));
        MessageConsumer allLevels = session.createConsumer(session.createTopic(context.name(">")));
        publish(session, context.name(), "root");
        publish(session, context.name("eu.de"), "de");
        publish(session, context.name("us"), "us");
        assertEquals(session.createTopic(context.name("us")), receiveNext(oneLevel).getJMSDestination(), "the topic");
        expectTexts(allLevels, "root", "de", "us");
    }

    private static void wildcardQueues(TestContext context) throws Exception {
        context.send(context.name("a.old"), "existing");
        Session session = context.connect().createSession(false, Session.CLIENT_ACKNOWLEDGE);
        String sources = context.name("a.*") + "," + context.name("b");
        MessageConsumer consumer = session.createConsumer(session.createQueue(sources));
        expectTexts(consumer, "existing");
        context.send(context.name("a.too.deep"), "unmatched");
        context.send(context.name("a.new"), "created later");
        expectTexts(consumer, "created later");
        context.send(context.name("b"), "listed");
        receiveNext(consumer).acknowledge();
        session.close();
        context.assertEmpty(sources);
    }

    private static void wildcardDurable(TestContext context) throws Exception {
        Session session = context.connectAs(context.name(), "").createSession(false, Session.AUTO_ACKNOWLEDGE);
        Topic pattern = session.createTopic(context.name("*"));
        session.createDurableSubscriber(pattern, "s").close();
        publish(session, context.name("a"), "offline");
        expectTexts(session.createDurableSubscriber(pattern, "s"), "offline");
    }

    /**
     * ActiveMQ accepts a send to a wildcard. Corriere rejects it, so that no destination has such a
     * name.
     */
    private static void wildcardSend(TestContext context) throws Exception {
        if (context.broker.isActiveMq) {
            context.send(context.name("*"), "m");
        } else {
            assertThrows(InvalidDestinationException.class, "the send", () -> context.send(context.name("*"), "m"));
        }
    }

    private static void compositeSend(TestContext context) throws Exception {
        Session receiver = context.session();
        MessageConsumer subscriber = receiver.createConsumer(receiver.createTopic(context.name("t")));
        Session session = context.connect().createSession(true, Session.SESSION_TRANSACTED);
        String members = context.name("a") + "," + context.name("b") + ",topic://" + context.name("t");
        MessageProducer producer = session.createProducer(session.createQueue(members));
        producer.send(session.createTextMessage("rolled back"));
        session.rollback();
        Message sent = session.createTextMessage("committed");
        producer.send(sent);
        session.commit();
        expectTexts(subscriber, "committed");
        for (String name : new String[] {"a", "b"}) {
            Queue queue = receiver.createQueue(context.name(name));
            Message copy = receiveNext(receiver.createConsumer(queue));
            assertEquals(sent.getJMSMessageID(), copy.getJMSMessageID(), "the id of the copy");
            assertEquals(queue, copy.getJMSDestination(), "the destination of the copy");
        }
    }

    private static void virtualTopic(TestContext context) throws Exception {
        Session session = context.session();
        String topic = "VirtualTopic." + context.name("t");
        Queue offline = session.createQueue("Consumer.offline." + topic);
        publish(session, topic, "too early");
        session.createConsumer(offline).close();
        MessageConsumer wildcard =
                session.createConsumer(session.createQueue("Consumer.all.VirtualTopic." + context.name(">")));
        MessageConsumer subscriber = session.createConsumer(session.createTopic(topic));
        publish(session, topic, "one");
        publish(session, topic, "two");
        expectTexts(subscriber, "one", "two");
        expectTexts(wildcard, "one", "two");
        Message copy = receiveNext(session.createConsumer(offline));
        assertEquals("one", text(copy), "the first text");
        assertEquals(offline, copy.getJMSDestination(), "the destination of the copy");
        assertEquals(
                session.createTopic(topic),
                ((org.apache.activemq.command.ActiveMQMessage) copy).getOriginalDestination(),
                "the original destination of the copy");
    }

    private static void retained(TestContext context) throws Exception {
        Session session = context.session();
        Topic retroactive = session.createTopic(context.name() + "?consumer.retroactive=true");
        MessageProducer producer = session.createProducer(session.createTopic(context.name()));
        for (String text : new String[] {"replaced", "latest"}) {
            Message message = session.createTextMessage(text);
            message.setBooleanProperty("ActiveMQ.Retain", true);
            producer.send(message);
        }
        producer.send(session.createTextMessage("not retained"));
        Message replayed = receiveNext(session.createConsumer(retroactive));
        assertEquals("latest", text(replayed), "the retained text");
        assertEquals(true, replayed.getBooleanProperty("ActiveMQ.Retained"), "ActiveMQ.Retained");

        BytesMessage empty = session.createBytesMessage();
        // ActiveMQ throws a NullPointerException unless the body has been written.
        empty.writeBytes(new byte[0]);
        empty.setBooleanProperty("ActiveMQ.Retain", true);
        producer.send(empty);
        MessageConsumer consumer = session.createConsumer(retroactive);
        producer.send(session.createTextMessage("live"));
        expectTexts(consumer, "live");
    }
}
