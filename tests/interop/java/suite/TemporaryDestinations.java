package suite;

import static suite.TestContext.assertTrue;
import static suite.TestContext.assertThrows;
import static suite.TestContext.assertEquals;
import static suite.TestContext.receiveNext;
import static suite.TestContext.receiveText;
import static suite.TestContext.expectTexts;

import jakarta.jms.Connection;
import jakarta.jms.Destination;
import jakarta.jms.InvalidDestinationException;
import jakarta.jms.JMSException;
import jakarta.jms.Message;
import jakarta.jms.MessageConsumer;
import jakarta.jms.MessageProducer;
import jakarta.jms.Session;
import jakarta.jms.TemporaryQueue;
import jakarta.jms.TemporaryTopic;
import java.util.concurrent.TimeUnit;
import org.apache.activemq.DestinationDoesNotExistException;
import org.apache.activemq.command.ActiveMQTempQueue;

/** Tests of temporary queues and topics. */
final class TemporaryDestinations {
    private TemporaryDestinations() {}

    static void addTo(Suite suite) {
        suite.add("request_reply_via_temporary_queue", context -> replies(context, false, ""));
        suite.add("request_reply_via_temporary_topic", context -> replies(context, true, ""));
        suite.add("request_reply_without_advisories",
                context -> replies(context, false, "jms.watchTopicAdvisories=false"));
        suite.add("temporary_queue_rejects_other_consumers", TemporaryDestinations::ownerOnly);
        suite.add("temporary_queue_in_use_cannot_be_deleted", TemporaryDestinations::deleteInUse);
        suite.add("deleted_temporary_queue_rejects_sends", TemporaryDestinations::deleted);
        suite.add("temporary_queue_is_deleted_on_close", TemporaryDestinations::endsWithConnection);
        suite.add("unknown_temporary_queue_rejects_sends", TemporaryDestinations::unknownQueue);
    }

    private static void replies(TestContext context, boolean isTopic, String options) throws Exception {
        Session replier = context.connect(options).createSession(false, Session.AUTO_ACKNOWLEDGE);
        MessageProducer replyProducer = replier.createProducer(null);
        replier.createConsumer(replier.createQueue(context.name())).setMessageListener(request -> {
            try {
                Message reply = replier.createTextMessage("re:" + TestContext.text(request));
                reply.setJMSCorrelationID(request.getJMSMessageID());
                replyProducer.send(request.getJMSReplyTo(), reply);
            } catch (Exception error) {
                error.printStackTrace();
            }
        });
        Session session = context.connect(options).createSession(false, Session.AUTO_ACKNOWLEDGE);
        Destination replies = isTopic ? session.createTemporaryTopic() : session.createTemporaryQueue();
        MessageConsumer consumer = session.createConsumer(replies);
        MessageProducer producer = session.createProducer(session.createQueue(context.name()));
        for (String text : Acknowledgements.numbered(20)) {
            Message request = session.createTextMessage(text);
            request.setJMSReplyTo(replies);
            producer.send(request);
            Message reply = receiveNext(consumer);
            assertEquals("re:" + text, TestContext.text(reply), "the reply");
            assertEquals(request.getJMSMessageID(), reply.getJMSCorrelationID(), "the reply's JMSCorrelationID");
            assertEquals(replies, reply.getJMSDestination(), "the reply's JMSDestination");
        }
        consumer.close();
        if (isTopic) {
            ((TemporaryTopic) replies).delete();
        } else {
            ((TemporaryQueue) replies).delete();
        }
    }

    private static void ownerOnly(TestContext context) throws Exception {
        TemporaryQueue queue = context.session().createTemporaryQueue();
        Session other = context.session();
        assertThrows(JMSException.class, "consuming from another connection's temporary queue", () -> other.createConsumer(queue));
    }

    private static void deleteInUse(TestContext context) throws Exception {
        Session session = context.session();
        TemporaryQueue queue = session.createTemporaryQueue();
        MessageConsumer consumer = session.createConsumer(queue);
        assertThrows(JMSException.class, "deleting a temporary queue with a consumer", queue::delete);
        session.createProducer(queue).send(session.createTextMessage("a"));
        expectTexts(consumer, "a");
        consumer.close();
        queue.delete();
    }

    private static void deleted(TestContext context) throws Exception {
        Session session = context.session();
        TemporaryQueue queue = session.createTemporaryQueue();
        Session other = context.session();
        MessageProducer producer = other.createProducer(queue);
        eventuallySucceeds(() -> producer.send(other.createTextMessage("a")));
        queue.delete();
        eventuallyFails(context, () -> producer.send(other.createTextMessage("b")));
        assertThrows(InvalidDestinationException.class, "consuming from a deleted temporary queue",
                () -> session.createConsumer(queue));
    }

    private static void endsWithConnection(TestContext context) throws Exception {
        Connection connection = context.connect();
        TemporaryQueue queue = connection.createSession(false, Session.AUTO_ACKNOWLEDGE).createTemporaryQueue();
        Session other = context.session();
        MessageProducer producer = other.createProducer(queue);
        eventuallySucceeds(() -> producer.send(other.createTextMessage("a")));
        connection.close();
        eventuallyFails(context, () -> producer.send(other.createTextMessage("b")));
    }

    /**
     * Retries a send, because a client rejects it until the queue's creation advisory has arrived.
     */
    private static void eventuallySucceeds(TestContext.Call send) throws Exception {
        long deadline = System.nanoTime() + TimeUnit.MILLISECONDS.toNanos(TestContext.TIMEOUT_MS);
        while (true) {
            try {
                send.run();
                return;
            } catch (InvalidDestinationException error) {
                if (System.nanoTime() >= deadline) {
                    throw error;
                }
            }
            Thread.sleep(5);
        }
    }

    /**
     * Sends until a send fails. The client rejects sends once the deletion advisory has arrived.
     * Before that the broker rejects them, and ActiveMQ uses its own exception class to do so.
     */
    private static void eventuallyFails(TestContext context, TestContext.Call send) throws Exception {
        long deadline = System.nanoTime() + TimeUnit.MILLISECONDS.toNanos(TestContext.TIMEOUT_MS);
        while (System.nanoTime() < deadline) {
            try {
                send.run();
            } catch (InvalidDestinationException expected) {
                return;
            } catch (DestinationDoesNotExistException error) {
                assertTrue(context.broker.isActiveMq, "expected an InvalidDestinationException, not " + error);
                return;
            }
            Thread.sleep(5);
        }
        throw new Failure("sends to a deleted temporary queue keep succeeding");
    }

    private static void unknownQueue(TestContext context) throws Exception {
        Session session = context.session();
        ActiveMQTempQueue queue = new ActiveMQTempQueue("ID:unknown-1-1-1:1:1");
        assertThrows(JMSException.class, "sending to an unknown temporary queue",
                () -> session.createProducer(queue).send(session.createTextMessage("a")));
        // The connection is still usable.
        context.send(context.name(), "b");
        assertTrue(receiveText(session.createConsumer(session.createQueue(context.name()))).equals("b"), "unexpected message");
    }
}
