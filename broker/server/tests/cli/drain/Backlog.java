import java.io.BufferedReader;
import java.io.InputStreamReader;
import java.nio.file.Files;
import java.nio.file.Path;
import java.util.*;
import java.util.concurrent.ConcurrentHashMap;
import java.util.concurrent.atomic.AtomicInteger;
import javax.jms.*;
import javax.jms.Connection;
import javax.transaction.xa.XAResource;
import org.apache.activemq.*;
import org.apache.activemq.broker.*;
import org.apache.activemq.broker.scheduler.SchedulerBroker;
import org.apache.activemq.command.*;
import org.apache.activemq.store.kahadb.KahaDBPersistenceAdapter;
import org.apache.activemq.util.ByteSequence;

/**
 * Runs ActiveMQ with KahaDB and the scheduler in the given directory. Prints its URL, and then
 * executes one command per line of standard input and confirms it with "done".
 */
public final class Backlog {
    static final int BULK_MESSAGES = 3500;
    static final long HOUR = 3_600_000;
    static final String ODD_QUEUE = "a b..#%2C";
    static final String SELECTOR = "region = 'eu'";

    static Path directory;
    static BrokerService broker;
    static ActiveMQConnectionFactory factory;
    static final Faults faults = new Faults();
    static final List<Connection> obstacles = new ArrayList<>();

    public static void main(String[] arguments) throws Exception {
        directory = Path.of(arguments[0]);
        broker = new BrokerService();
        broker.setDataDirectory(arguments[0]);
        broker.setUseJmx(false);
        broker.setSchedulerSupport(true);
        ((KahaDBPersistenceAdapter) broker.getPersistenceAdapter()).setJournalMaxFileLength(4 << 20);
        broker.setPlugins(new BrokerPlugin[] {faults});
        broker.addConnector("tcp://127.0.0.1:0");
        broker.start();
        String url = "tcp://127.0.0.1:" + broker.getTransportConnectors().get(0).getConnectUri().getPort();
        factory = new ActiveMQConnectionFactory(url);
        factory.getRedeliveryPolicy().setMaximumRedeliveries(0);
        System.out.println(url);
        BufferedReader input = new BufferedReader(new InputStreamReader(System.in));
        try {
            for (String line; (line = input.readLine()) != null; System.out.println("done")) {
                String[] words = line.split(" ");
                switch (words[0]) {
                    case "fill" -> fill();
                    case "sabotage" -> faults.isSabotaging = true;
                    case "obstruct" -> obstruct();
                    case "release" -> release();
                    case "expire" -> expire();
                    case "race" -> race();
                    case "verify" -> verify(new ActiveMQConnectionFactory(words[1]));
                    default -> throw new IllegalArgumentException(line);
                }
            }
        } catch (Throwable failure) {
            failure.printStackTrace();
        }
        Runtime.getRuntime().halt(0);
    }

    /**
     * Makes ActiveMQ keep messages that the drain has already copied, and denies access to a queue.
     */
    static final class Faults extends BrokerPluginSupport {
        volatile boolean isSabotaging;
        volatile boolean isDenying;
        volatile boolean isRacing;
        volatile String acknowledged = "";
        final Set<String> failed = ConcurrentHashMap.newKeySet();
        final AtomicInteger bulkCommits = new AtomicInteger();

        @Override
        public org.apache.activemq.broker.region.Subscription addConsumer(ConnectionContext context, ConsumerInfo info)
                throws Exception {
            if (isDenying && info.getDestination().getPhysicalName().equals("secret")) {
                throw new SecurityException("not authorized to read");
            }
            return super.addConsumer(context, info);
        }

        @Override
        public void acknowledge(ConsumerBrokerExchange exchange, MessageAck ack) throws Exception {
            if (ack.isInTransaction()) {
                acknowledged = ack.getDestination().getPhysicalName();
            }
            super.acknowledge(exchange, ack);
        }

        @Override
        public void commitTransaction(ConnectionContext context, TransactionId id, boolean onePhase) throws Exception {
            if (isSabotaging && acknowledged.startsWith("prices")) {
                failOnce("subscription");
            }
            if (isSabotaging && acknowledged.equals("bulk") && bulkCommits.incrementAndGet() == 2) {
                System.out.println("stalled");
                Thread.sleep(Long.MAX_VALUE);
            }
            super.commitTransaction(context, id, onePhase);
        }

        @Override
        public void send(ProducerBrokerExchange exchange, org.apache.activemq.command.Message message) throws Exception {
            if (isSabotaging && "REMOVE".equals(message.getProperty("AMQ_SCHEDULER_ACTION"))) {
                failOnce("schedule");
            }
            if (isRacing && "REMOVE".equals(message.getProperty("AMQ_SCHEDULER_ACTION"))) {
                isRacing = false;
                var scheduler = (SchedulerBroker) broker.getBroker().getAdaptor(SchedulerBroker.class);
                for (var job : broker.getJobSchedulerStore().getJobScheduler("JMS").getAllJobs()) {
                    if (job.getJobId().equals(message.getProperty("scheduledJobId").toString())) {
                        scheduler.scheduledJob(job.getJobId(), new ByteSequence(job.getPayload()));
                    }
                }
            }
            super.send(exchange, message);
        }

        void failOnce(String what) throws JMSException {
            if (failed.add(what)) {
                throw new JMSException("sabotaged " + what);
            }
        }
    }

    static Connection connect(ActiveMQConnectionFactory from, String clientId) throws JMSException {
        Connection connection = from.createConnection();
        if (clientId != null) {
            connection.setClientID(clientId);
        }
        connection.start();
        return connection;
    }

    /** Opens a queue, or one of the durable subscriptions of the client "billing". */
    static MessageConsumer open(Session session, String name) throws JMSException {
        return switch (name) {
            case "europe" -> session.createDurableSubscriber(session.createTopic("prices.eur"), name, SELECTOR, true);
            case "everything", "idle" -> session.createDurableSubscriber(session.createTopic("prices.>"), name);
            default -> session.createConsumer(session.createQueue(name));
        };
    }

    static void fill() throws Exception {
        Connection subscriber = connect(factory, "billing");
        Session subscriptions = subscriber.createSession(false, Session.AUTO_ACKNOWLEDGE);
        open(subscriptions, "europe").close();
        open(subscriptions, "everything").close();

        Connection connection = connect(factory, null);
        Session session = connection.createSession(true, Session.SESSION_TRANSACTED);
        MessageProducer producer = session.createProducer(null);
        Map<String, List<javax.jms.Message>> sent = new TreeMap<>();
        sent.put("idle", List.of());
        for (int number = 0; number < BULK_MESSAGES; number++) {
            TextMessage message = session.createTextMessage("order " + number);
            producer.send(session.createQueue("bulk"), message);
            sent.computeIfAbsent("bulk", name -> new ArrayList<>()).add(message);
        }
        for (boolean compresses : new boolean[] {false, true}) {
            ((ActiveMQConnection) connection).setUseCompression(compresses);
            for (javax.jms.Message message : everyKind(session)) {
                producer.send(session.createQueue("kinds"), message, DeliveryMode.PERSISTENT, 7, 24 * HOUR);
                sent.computeIfAbsent("kinds", name -> new ArrayList<>()).add(message);
            }
        }
        for (int number = 0; number < 6; number++) {
            TextMessage message = session.createTextMessage("price " + number);
            message.setStringProperty("region", number % 2 == 0 ? "eu" : "us");
            producer.send(session.createTopic("prices.eur"), message);
            sent.computeIfAbsent("everything", name -> new ArrayList<>()).add(message);
            if (number % 2 == 0) {
                sent.computeIfAbsent("europe", name -> new ArrayList<>()).add(message);
            }
        }
        for (String queue : List.of("busy", "secret", ODD_QUEUE)) {
            TextMessage message = session.createTextMessage(queue);
            producer.send(session.createQueue(queue), message);
            sent.put(queue, List.of(message));
        }
        TextMessage once = session.createTextMessage("once");
        once.setLongProperty("AMQ_SCHEDULED_DELAY", HOUR);
        producer.send(session.createQueue("reminders"), once);
        // This schedule has made its first delivery when the test lists it.
        TextMessage repeated = session.createTextMessage("repeated");
        repeated.setLongProperty("AMQ_SCHEDULED_DELAY", 1);
        repeated.setLongProperty("AMQ_SCHEDULED_PERIOD", 2 * HOUR);
        repeated.setIntProperty("AMQ_SCHEDULED_REPEAT", 3);
        producer.send(session.createQueue("repeats"), repeated);
        producer.send(session.createQueue("failing"), session.createTextMessage("poison"));
        session.commit();
        open(subscriptions, "idle").close();
        subscriber.close();

        open(session, "repeats").receive();
        session.commit();
        open(session, "failing").receive();
        session.rollback();
        while (!session.createBrowser(session.createQueue("ActiveMQ.DLQ")).getEnumeration().hasMoreElements()) {
            Thread.sleep(10);
        }
        connection.close();
        for (var entry : sent.entrySet()) {
            List<String> lines = new ArrayList<>();
            for (javax.jms.Message message : entry.getValue()) {
                lines.add(describe(message));
            }
            Files.write(directory.resolve(entry.getKey() + ".expected"), lines);
        }
    }

    static List<javax.jms.Message> everyKind(Session session) throws JMSException {
        BytesMessage bytes = session.createBytesMessage();
        bytes.writeBytes(new byte[] {0, -1, 2});
        MapMessage map = session.createMapMessage();
        map.setChar("char", 'x');
        map.setFloat("float", 0.1f);
        map.setShort("short", (short) -2);
        StreamMessage stream = session.createStreamMessage();
        stream.writeLong(Long.MIN_VALUE);
        stream.writeString("text");
        List<javax.jms.Message> messages = List.of(session.createMessage(), session.createTextMessage(),
                session.createTextMessage("caff\u00e8 \ud83d\ude00"), session.createTextMessage("cut \ud83d"),
                bytes, map, stream, session.createObjectMessage(42));
        for (javax.jms.Message message : messages) {
            message.setJMSCorrelationID("request-1");
            message.setJMSType("order");
            message.setJMSReplyTo(session.createTopic("replies"));
            message.setStringProperty("JMSXGroupID", "group");
            message.setByteProperty("byte", (byte) 1);
            message.setDoubleProperty("double", 1e-300);
        }
        return messages;
    }

    static String describe(javax.jms.Message message) throws JMSException {
        List<Object> parts = new ArrayList<>(Arrays.asList(message.getClass(), message.getJMSMessageID(),
                message.getJMSDestination(), message.getJMSDeliveryMode(), message.getJMSPriority(),
                message.getJMSTimestamp(), message.getJMSExpiration(), message.getJMSCorrelationID(),
                message.getJMSType(), message.getJMSReplyTo(), message.getStringProperty("JMSXGroupID")));
        for (Object name : new TreeSet<Object>(Collections.list((Enumeration<?>) message.getPropertyNames()))) {
            if (!name.toString().startsWith("JMSX")) {
                parts.add(name + "=" + typed(message.getObjectProperty(name.toString())));
            }
        }
        if (message instanceof TextMessage text) {
            // Corriere puts U+FFFD in the place of half a surrogate pair.
            parts.add(String.valueOf(text.getText()).replaceAll("\\p{Cs}", "\ufffd"));
        } else if (message instanceof BytesMessage bytes) {
            bytes.reset();
            byte[] content = new byte[(int) bytes.getBodyLength()];
            bytes.readBytes(content);
            parts.add(Arrays.toString(content));
        } else if (message instanceof MapMessage map) {
            for (Object name : new TreeSet<Object>(Collections.list((Enumeration<?>) map.getMapNames()))) {
                parts.add(name + "=" + typed(map.getObject(name.toString())));
            }
        } else if (message instanceof StreamMessage stream) {
            stream.reset();
            parts.add(typed(stream.readObject()) + typed(stream.readObject()));
        } else if (message instanceof ObjectMessage object) {
            parts.add(typed(object.getObject()));
        }
        return parts.toString();
    }

    static String typed(Object value) {
        return value.getClass().getSimpleName() + ":" + value;
    }

    static XAResource branch;
    static final XATransactionId XID = new XATransactionId();

    static void obstruct() throws Exception {
        faults.isDenying = true;
        Connection consumer = connect(factory, "billing");
        open(consumer.createSession(false, Session.CLIENT_ACKNOWLEDGE), "busy");
        XAConnection xa = new ActiveMQXAConnectionFactory(factory.getBrokerURL()).createXAConnection();
        XASession session = xa.createXASession();
        XID.setGlobalTransactionId(new byte[] {1});
        XID.setBranchQualifier(new byte[] {2});
        branch = session.getXAResource();
        branch.start(XID, XAResource.TMNOFLAGS);
        session.createProducer(session.createQueue("prepared")).send(session.createTextMessage("in doubt"));
        branch.end(XID, XAResource.TMSUCCESS);
        branch.prepare(XID);
        // ActiveMQ does not list a scheduled message whose time to live has passed.
        Session plain = consumer.createSession(false, Session.AUTO_ACKNOWLEDGE);
        TextMessage hidden = plain.createTextMessage("hidden");
        hidden.setLongProperty("AMQ_SCHEDULED_DELAY", HOUR);
        plain.createProducer(plain.createQueue("reminders")).send(hidden, DeliveryMode.PERSISTENT, 4, 1);
        plain.createProducer(plain.createQueue("odd.*")).send(plain.createTextMessage("odd"));
        Connection device = connect(factory, "device");
        openMqttSession(device.createSession(false, Session.AUTO_ACKNOWLEDGE)).close();
        openWithCutSelector(device.createSession(false, Session.AUTO_ACKNOWLEDGE)).close();
        device.close();
        plain.createProducer(plain.createTopic("sensors")).send(plain.createTextMessage("reading"));
        obstacles.addAll(List.of(consumer, xa));
    }

    static MessageConsumer openMqttSession(Session session) throws JMSException {
        return session.createDurableSubscriber(session.createTopic("sensors"), "AT_LEAST_ONCE:sensors");
    }

    static MessageConsumer openWithCutSelector(Session session) throws JMSException {
        return session.createDurableSubscriber(session.createTopic("sensors"), "cut", "'a' <> '\ud83d'", false);
    }

    static void release() throws Exception {
        faults.isDenying = false;
        branch.commit(XID, false);
        var scheduler = broker.getJobSchedulerStore().getJobScheduler("JMS");
        var jobs = scheduler.getAllJobs();
        if (jobs.size() != 1) {
            throw new AssertionError("expected only the hidden scheduled message: " + jobs);
        }
        scheduler.remove(jobs.get(0).getJobId());
        for (Connection connection : obstacles) {
            connection.close();
        }
        Connection device = connect(factory, "device");
        Session session = device.createSession(true, Session.SESSION_TRANSACTED);
        Objects.requireNonNull(open(session, "odd.*").receive(60_000));
        Objects.requireNonNull(openMqttSession(session).receive(60_000));
        MessageConsumer cut = openWithCutSelector(session);
        Objects.requireNonNull(cut.receive(60_000));
        session.commit();
        cut.close();
        session.unsubscribe("cut");
        device.close();
    }

    static void expire() throws Exception {
        Connection connection = connect(factory, null);
        Session session = connection.createSession(false, Session.AUTO_ACKNOWLEDGE);
        TextMessage message = session.createTextMessage("stale");
        session.createProducer(session.createQueue("stale")).send(message, DeliveryMode.PERSISTENT, 4, 200);
        connection.close();
        while (System.currentTimeMillis() <= message.getJMSExpiration()) {
            Thread.sleep(10);
        }
    }

    /**
     * Schedules a message that ActiveMQ delivers after Corriere has stored it, just before the
     * drain removes it.
     */
    static void race() throws Exception {
        Connection connection = connect(factory, null);
        Session session = connection.createSession(false, Session.AUTO_ACKNOWLEDGE);
        TextMessage message = session.createTextMessage("contested");
        message.setLongProperty("AMQ_SCHEDULED_DELAY", HOUR);
        session.createProducer(session.createQueue("raced")).send(message);
        connection.close();
        faults.isRacing = true;
    }

    /**
     * Checks that ActiveMQ is empty, and that Corriere has each message once, unchanged and in
     * order.
     */
    static void verify(ActiveMQConnectionFactory corriere) throws Exception {
        for (var queue : broker.getRegionBroker().getDestinationMap().entrySet()) {
            if (queue.getKey().isQueue() && queue.getValue().getMessageStore().getMessageCount() > 0) {
                throw new AssertionError(queue.getKey() + " is not empty");
            }
        }
        if (!broker.getJobSchedulerStore().getJobScheduler("JMS").getAllJobs().isEmpty()) {
            throw new AssertionError("ActiveMQ still has scheduled messages");
        }
        // The client would hide duplicates.
        corriere.setCheckForDuplicates(false);
        Connection connection = connect(corriere, "billing");
        Session session = connection.createSession(false, Session.DUPS_OK_ACKNOWLEDGE);
        for (String name : List.of("bulk", "kinds", "busy", "secret", ODD_QUEUE, "europe", "everything", "idle")) {
            MessageConsumer consumer = open(session, name);
            for (String expected : Files.readAllLines(directory.resolve(name + ".expected"))) {
                javax.jms.Message message = consumer.receive(60_000);
                String actual = message == null ? "nothing" : describe(message);
                if (!actual.equals(expected)) {
                    throw new AssertionError(name + ": expected " + expected + ", received " + actual);
                }
            }
            javax.jms.Message extra = consumer.receive(100);
            if (extra != null) {
                throw new AssertionError(name + ": unexpected " + describe(extra));
            }
            consumer.close();
        }
        connection.close();
    }
}
