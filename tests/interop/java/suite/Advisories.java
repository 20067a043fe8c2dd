package suite;

import static suite.TestContext.assertEquals;
import static suite.TestContext.assertTrue;
import static suite.TestContext.receiveNext;
import static suite.TestContext.waitUntil;

import jakarta.jms.Message;
import jakarta.jms.MessageConsumer;
import jakarta.jms.Queue;
import jakarta.jms.Session;
import jakarta.jms.TemporaryQueue;
import java.util.List;
import java.util.concurrent.CopyOnWriteArrayList;
import org.apache.activemq.ActiveMQConnection;
import org.apache.activemq.advisory.AdvisorySupport;
import org.apache.activemq.advisory.ConsumerEventSource;
import org.apache.activemq.advisory.DestinationSource;
import org.apache.activemq.advisory.ProducerEventSource;
import org.apache.activemq.command.ActiveMQMessage;
import org.apache.activemq.command.ActiveMQQueue;
import org.apache.activemq.command.ActiveMQTopic;
import org.apache.activemq.command.ConnectionInfo;

/** Tests of the ActiveMQ client's advisory helpers. */
final class Advisories {
    private Advisories() {}

    static void addTo(Suite suite) {
        suite.add("destination_source_tracks_destinations", Advisories::destinationSource);
        suite.add("event_sources_count_consumers_and_producers", Advisories::eventSources);
        suite.add("connection_advisory_has_client_id", Advisories::connections);
        suite.add("dead_letter_advisory_identifies_message", Advisories::deadLetter);
    }

    private static void destinationSource(TestContext context) throws Exception {
        ActiveMQQueue existing = new ActiveMQQueue(context.name());
        context.send(context.name(), "one");
        ActiveMQConnection connection = (ActiveMQConnection) context.connect();
        DestinationSource source = connection.getDestinationSource();
        waitUntil("the existing queue", () -> source.getQueues().contains(existing));
        Session session = context.session();
        ActiveMQTopic topic = new ActiveMQTopic(context.name());
        session.createConsumer(topic);
        TemporaryQueue temporary = session.createTemporaryQueue();
        waitUntil("the new topic", () -> source.getTopics().contains(topic));
        waitUntil("the temporary queue", () -> source.getTemporaryQueues().contains(temporary));
        connection.destroyDestination(existing);
        waitUntil("the deletion", () -> !source.getQueues().contains(existing));
    }

    private static void eventSources(TestContext context) throws Exception {
        Queue queue = new ActiveMQQueue(context.name());
        Session session = context.session();
        session.createConsumer(queue);
        session.createProducer(queue);
        List<Integer> consumerCounts = new CopyOnWriteArrayList<>();
        List<Integer> producerCounts = new CopyOnWriteArrayList<>();
        ConsumerEventSource consumers = new ConsumerEventSource(context.connect(), queue);
        consumers.setConsumerListener(event -> consumerCounts.add(event.getConsumerCount()));
        consumers.start();
        ProducerEventSource producers = new ProducerEventSource(context.connect(), queue);
        producers.setProducerListener(event -> producerCounts.add(event.getProducerCount()));
        producers.start();
        session.createConsumer(queue).close();
        session.createProducer(queue).close();
        session.close();
        waitUntil("all events", () -> consumerCounts.size() + producerCounts.size() >= 8);
        assertEquals(List.of(1, 2, 1, 0), consumerCounts, "the consumer counts");
        assertEquals(List.of(1, 2, 1, 0), producerCounts, "the producer counts");
    }

    private static void connections(TestContext context) throws Exception {
        MessageConsumer advisories = context.session().createConsumer(AdvisorySupport.getConnectionAdvisoryTopic());
        context.connectAs(context.name(), "jms.userName=user&jms.password=secret");
        waitUntil("the connection", () -> {
            ActiveMQMessage advisory = (ActiveMQMessage) receiveNext(advisories);
            assertTrue(advisory.propertyExists("originBrokerName"), "the advisory has no originBrokerName");
            return advisory.getDataStructure() instanceof ConnectionInfo info
                    && context.name().equals(info.getClientId()) && !"secret".equals(info.getPassword());
        });
    }

    private static void deadLetter(TestContext context) throws Exception {
        ActiveMQQueue queue = new ActiveMQQueue(context.name());
        MessageConsumer advisories = context.session().createConsumer(AdvisorySupport.getMessageDLQdAdvisoryTopic(queue));
        context.send(context.name(), context.name());
        Session session = context.connect("jms.redeliveryPolicy.maximumRedeliveries=0")
                .createSession(true, Session.SESSION_TRANSACTED);
        String id = receiveNext(session.createConsumer(queue)).getJMSMessageID();
        session.rollback();
        Message original = (Message) ((ActiveMQMessage) receiveNext(advisories)).getDataStructure();
        assertEquals(id, original.getJMSMessageID(), "the id of the dead letter");
        context.deadLetter(context.broker.deadLetterQueue(context.name()), context.name());
    }
}
