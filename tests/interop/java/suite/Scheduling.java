package suite;

import static org.apache.activemq.ScheduledMessage.*;
import static suite.TestContext.assertEquals;
import static suite.TestContext.assertThrows;
import static suite.TestContext.assertTrue;
import static suite.TestContext.expectTexts;
import static suite.TestContext.receiveNext;

import jakarta.jms.JMSException;
import jakarta.jms.Message;
import jakarta.jms.MessageConsumer;
import jakarta.jms.MessageFormatException;
import jakarta.jms.Queue;
import jakarta.jms.Session;
import java.util.HashMap;
import java.util.HashSet;
import java.util.Map;
import java.util.Set;
import org.apache.activemq.command.ActiveMQMessage;

/** Tests of the properties that control whether and when the broker delivers a message. */
final class Scheduling {
    private static final long HOUR_MS = 3_600_000;

    private Scheduling() {}

    static void addTo(Suite suite) {
        suite.add("scheduled_message_repeats_after_its_delay", Scheduling::repeats);
        suite.add("rollback_discards_schedule", Scheduling::transacted);
        suite.add("misspelled_schedule_fails_send", Scheduling::invalid);
        suite.add("scheduler_lists_and_removes_jobs", Scheduling::management);
        suite.add("duplicate_id_drops_second_send", Scheduling::duplicateId);
    }

    private static void repeats(TestContext context) throws Exception {
        Session session = context.session();
        MessageConsumer consumer = session.createConsumer(session.createQueue(context.name()));
        Message sent = send(context, session, "tick",
                Map.of(AMQ_SCHEDULED_DELAY, 200L, AMQ_SCHEDULED_PERIOD, "100", AMQ_SCHEDULED_REPEAT, 2));
        Set<String> ids = new HashSet<>();
        for (int number = 0; number < 3; number++) {
            Message message = receiveNext(consumer);
            assertTrue(ids.add(message.getJMSMessageID()), "each delivery has its own id");
            // ActiveMQ generates its own job ids, so a sender cannot cancel a job without listing
            // it first.
            String job = message.getStringProperty(AMQ_SCHEDULED_ID);
            assertTrue(context.broker.isActiveMq ? job != null : sent.getJMSMessageID().equals(job), "job id " + job);
        }
        TestContext.waitUntil("the schedule ends", () -> jobs(context).isEmpty());
    }

    private static void transacted(TestContext context) throws Exception {
        Session session = context.connect().createSession(true, Session.SESSION_TRANSACTED);
        send(context, session, "rolled back", Map.of(AMQ_SCHEDULED_DELAY, 1L));
        session.rollback();
        send(context, session, "later", Map.of(AMQ_SCHEDULED_DELAY, HOUR_MS));
        send(context, session, "committed", Map.of(AMQ_SCHEDULED_DELAY, 100L));
        session.commit();
        expectTexts(session.createConsumer(session.createQueue(context.name())), "committed");
        session.commit();
    }

    private static void invalid(TestContext context) throws Exception {
        Session session = context.session();
        // The client validates the values of known properties itself. ActiveMQ ignores an unknown
        // property.
        TestContext.Call send = () -> send(context, session, "m", Map.of("AMQ_SCHEDULED_DEALY", HOUR_MS));
        if (context.broker.isActiveMq) {
            send.run();
        } else {
            assertThrows(MessageFormatException.class, "the send", send);
        }
    }

    private static void management(TestContext context) throws Exception {
        Session session = context.session();
        send(context, session, "cron", Map.of(AMQ_SCHEDULED_CRON, "0 3 * * *"));
        send(context, session, "soon", Map.of(AMQ_SCHEDULED_DELAY, HOUR_MS));
        send(context, session, "late", Map.of(AMQ_SCHEDULED_DELAY, 3 * HOUR_MS));
        assertEquals(Set.of("cron", "soon", "late"), jobs(context).keySet(), "the jobs");
        String cron = jobs(context).get("cron");
        request(session, null, Map.of(AMQ_SCHEDULER_ACTION, AMQ_SCHEDULER_ACTION_REMOVE, AMQ_SCHEDULED_ID, cron));
        assertEquals(Set.of("soon", "late"), jobs(context).keySet(), "the jobs after REMOVE");
        request(session, null, Map.of(
                AMQ_SCHEDULER_ACTION, AMQ_SCHEDULER_ACTION_REMOVEALL,
                AMQ_SCHEDULER_ACTION_START_TIME, "0",
                AMQ_SCHEDULER_ACTION_END_TIME, Long.toString(System.currentTimeMillis() + 2 * HOUR_MS)));
        assertEquals(Set.of("late"), jobs(context).keySet(), "the jobs after REMOVEALL with a time range");
        request(session, null, Map.of(AMQ_SCHEDULER_ACTION, AMQ_SCHEDULER_ACTION_REMOVEALL));
        assertEquals(Set.of(), jobs(context).keySet(), "the jobs after REMOVEALL");
    }

    private static void duplicateId(TestContext context) throws Exception {
        for (int attempt = 0; attempt < 2; attempt++) {
            send(context, context.session(), "order", Map.of("_AMQ_DUPL_ID", "order-17"));
        }
        // The property comes from Artemis. ActiveMQ Classic ignores it.
        assertEquals(context.broker.isActiveMq ? 2 : 1, context.browse(context.name()), "the number of messages");
    }

    /** Returns the ids of the jobs for this case's queue, by message text. */
    private static Map<String, String> jobs(TestContext context) throws JMSException {
        Session session = context.session();
        Queue replies = session.createTemporaryQueue();
        MessageConsumer consumer = session.createConsumer(replies);
        request(session, replies, Map.of(AMQ_SCHEDULER_ACTION, AMQ_SCHEDULER_ACTION_BROWSE));
        session.createProducer(replies).send(session.createMessage());
        Map<String, String> ids = new HashMap<>();
        for (Message job = receiveNext(consumer); job.propertyExists(AMQ_SCHEDULED_ID); job = receiveNext(consumer)) {
            if (((ActiveMQMessage) job).getOriginalDestination().getPhysicalName().equals(context.name())) {
                ids.put(TestContext.text(job), job.getStringProperty(AMQ_SCHEDULED_ID));
            }
        }
        return ids;
    }

    private static Message send(TestContext context, Session session, String text, Map<String, Object> properties)
            throws JMSException {
        Message message = withProperties(session.createTextMessage(text), properties);
        session.createProducer(session.createQueue(context.name())).send(message);
        return message;
    }

    private static void request(Session session, Queue replies, Map<String, Object> properties) throws JMSException {
        Message message = withProperties(session.createMessage(), properties);
        message.setJMSReplyTo(replies);
        session.createProducer(session.createTopic(AMQ_SCHEDULER_MANAGEMENT_DESTINATION)).send(message);
    }

    private static Message withProperties(Message message, Map<String, Object> properties) throws JMSException {
        for (Map.Entry<String, Object> property : properties.entrySet()) {
            message.setObjectProperty(property.getKey(), property.getValue());
        }
        return message;
    }
}
