import java.util.*;
import javax.jms.*;
import org.apache.activemq.ActiveMQConnectionFactory;
import org.apache.activemq.broker.BrokerFactory;
import org.apache.activemq.broker.BrokerService;

/**
 * Takes pairs of a directory with an activemq.xml and the URL of a Corriere broker. Starts ActiveMQ
 * with each file, runs the same scenarios against both brokers, and writes what it observes to
 * activemq.txt and corriere.txt.
 * No scenario waits for something not to arrive: queues are browsed, and topics are read up to a
 * marker.
 */
public class Scenarios {
    private static final long TIMEOUT_MILLIS = 60_000;

    private final List<String> observations = new ArrayList<>();
    private final ActiveMQConnectionFactory factory;
    private Connection connection;
    private Session session;

    public static void main(String[] arguments) {
        try {
            for (int i = 0; i < arguments.length; i += 2) {
                compare(arguments[i], arguments[i + 1]);
            }
        } catch (Exception e) {
            e.printStackTrace();
            System.exit(1);
        }
        System.exit(0);
    }

    private static void compare(String directory, String corriere) throws Exception {
        System.setProperty("activemq.conf", directory);
        System.setProperty("activemq.base", directory);
        System.setProperty("activemq.data", directory + "/data");
        System.setProperty("java.security.auth.login.config", directory + "/login.config");
        BrokerService broker = BrokerFactory.createBroker("xbean:file:" + directory + "/activemq.xml", true);
        broker.waitUntilStarted();
        int port = broker.getTransportConnectors().get(0).getConnectUri().getPort();
        new Scenarios("tcp://127.0.0.1:" + port).run(directory + "/activemq.txt");
        broker.stop();
        broker.waitUntilStopped();
        new Scenarios(corriere).run(directory + "/corriere.txt");
    }

    private Scenarios(String url) {
        factory = new ActiveMQConnectionFactory(url);
        factory.setAlwaysSyncSend(true);
        factory.getRedeliveryPolicy().setMaximumRedeliveries(0);
    }

    private void run(String file) throws Exception {
        connection = factory.createConnection("system", "manager");
        connection.start();
        session = connection.createSession(false, Session.AUTO_ACKNOWLEDGE);
        compositeDestinations();
        virtualTopics();
        mirroredQueue();
        retroactiveConsumer();
        deadLetters("work.normal");
        deadLetters("work.urgent");
        permissions();
        connection.close();
        java.nio.file.Files.write(java.nio.file.Path.of(file), observations);
    }

    private void compositeDestinations() throws JMSException {
        MessageConsumer prices = session.createConsumer(session.createTopic("prices"));
        for (int total : new int[] {50, 500}) {
            send(session.createQueue("orders"), "order", total);
            send(session.createQueue("returns"), "return", total);
            send(session.createTopic("prices"), "price", total);
        }
        browse("orders", "returns", "billing", "review", "bargains");
        readToMarker(prices, "prices");
    }

    private void virtualTopics() throws JMSException {
        // Without a prefetch, the messages stay in the queues for the browser.
        String pull = "?consumer.prefetchSize=0";
        session.createConsumer(session.createQueue("Consumer.a.VirtualTopic.sales" + pull), "total > 100");
        session.createConsumer(session.createQueue("Subscriber.large.events.sales" + pull), "total > 100");
        session.createConsumer(session.createQueue("Subscriber.all.events.sales" + pull));
        for (int total : new int[] {50, 500}) {
            send(session.createTopic("VirtualTopic.sales"), "sale", total);
            send(session.createTopic("events.sales"), "event", total);
        }
        browse("Consumer.a.VirtualTopic.sales", "Consumer.early.VirtualTopic.sales");
        browse("Subscriber.large.events.sales", "Subscriber.all.events.sales");
    }

    private void mirroredQueue() throws JMSException {
        MessageConsumer mirror = session.createConsumer(session.createTopic("mirror.parcels.copy"));
        send(session.createQueue("parcels"), "parcel", 1);
        browse("parcels");
        readToMarker(mirror, "mirror.parcels.copy");
    }

    private void retroactiveConsumer() throws JMSException {
        for (int number = 1; number <= 3; number++) {
            send(session.createTopic("news"), "news", number);
        }
        readToMarker(session.createConsumer(session.createTopic("news?consumer.retroactive=true")), "news");
    }

    private void deadLetters(String queue) throws JMSException {
        String candidates = "ActiveMQ.DLQ,DLQ." + queue + ",ActiveMQ.DLQ.Queue." + queue;
        send(session.createQueue(queue), "poison", 1);
        Session transacted = connection.createSession(true, Session.SESSION_TRANSACTED);
        Objects.requireNonNull(transacted.createConsumer(session.createQueue(queue)).receive(TIMEOUT_MILLIS));
        transacted.rollback();
        for (long end = System.currentTimeMillis() + TIMEOUT_MILLIS; System.currentTimeMillis() < end; ) {
            for (String candidate : candidates.split(",")) {
                MessageConsumer consumer = session.createConsumer(session.createQueue(candidate));
                Message letter = consumer.receive(50);
                consumer.close();
                if (letter != null) {
                    observations.add("dead letter of " + queue + ": " + candidate);
                    transacted.close();
                    return;
                }
            }
        }
        throw new JMSException("no dead letter of " + queue);
    }

    private void permissions() throws JMSException {
        List<Destination> destinations = new ArrayList<>();
        for (String name : List.of("USERS", "USERS.Q", "USERS.a.b", "GUEST.Q", "GUEST.a.b", "TEST.Q", "other")) {
            destinations.add(session.createQueue(name));
            destinations.add(session.createTopic(name));
        }
        // Who may create a destination is a known difference.
        for (Destination destination : destinations) {
            session.createConsumer(destination).close();
        }
        String[][] logins = {{"user", "password"}, {"guest", "password"}, {"user", "wrong"}, {null, null}};
        for (String[] login : logins) {
            Connection client = factory.createConnection(login[0], login[1]);
            if (attempt(login[0] + " logs in with " + login[1], client::start)) {
                Session own = client.createSession(false, Session.AUTO_ACKNOWLEDGE);
                for (Destination it : destinations) {
                    attempt(login[0] + " writes " + it, () -> own.createProducer(it).send(own.createMessage()));
                    attempt(login[0] + " reads " + it, () -> own.createConsumer(it).close());
                }
            }
            try {
                client.close();
            } catch (JMSException e) {
                // The broker has already closed a connection that it refused.
            }
        }
    }

    private interface Action {
        void run() throws JMSException;
    }

    private boolean attempt(String description, Action action) throws JMSException {
        try {
            action.run();
            observations.add(description + ": allowed");
            return true;
        } catch (JMSSecurityException e) {
            observations.add(description + ": denied");
            return false;
        }
    }

    private void send(Destination destination, String text, int total) throws JMSException {
        Message message = session.createTextMessage(text + " " + total);
        message.setIntProperty("total", total);
        MessageProducer producer = session.createProducer(destination);
        producer.send(message);
        producer.close();
    }

    private void browse(String... queues) throws JMSException {
        for (String queue : queues) {
            List<String> texts = new ArrayList<>();
            QueueBrowser browser = session.createBrowser(session.createQueue(queue));
            for (Enumeration<?> messages = browser.getEnumeration(); messages.hasMoreElements(); ) {
                texts.add(((TextMessage) messages.nextElement()).getText());
            }
            browser.close();
            observations.add("queue " + queue + ": " + texts);
        }
    }

    private void readToMarker(MessageConsumer consumer, String topic) throws JMSException {
        send(session.createTopic(topic), "marker", 100);
        List<String> texts = new ArrayList<>();
        while (true) {
            String text = ((TextMessage) consumer.receive(TIMEOUT_MILLIS)).getText();
            if (text.startsWith("marker")) {
                break;
            }
            texts.add(text);
        }
        consumer.close();
        observations.add("topic " + topic + ": " + texts);
    }
}
