package suite;

import jakarta.jms.Connection;
import jakarta.jms.JMSException;
import jakarta.jms.Message;
import jakarta.jms.MessageConsumer;
import jakarta.jms.MessageProducer;
import jakarta.jms.Queue;
import jakarta.jms.QueueBrowser;
import jakarta.jms.Session;
import jakarta.jms.TextMessage;
import java.util.ArrayList;
import java.util.Enumeration;
import java.util.List;
import java.util.Objects;
import org.apache.activemq.ActiveMQConnectionFactory;

/** Provides a test case with unique destination names, managed connections and assertions. */
final class TestContext implements AutoCloseable {
    /** Time to wait for an expected event. */
    static final long TIMEOUT_MS = 30_000;

    final BrokerUnderTest broker;
    private final String name;
    private final List<Connection> connections = new ArrayList<>();

    TestContext(BrokerUnderTest broker, String name) {
        this.broker = broker;
        this.name = "suite." + name;
    }

    /** Returns the name of this case's queue or topic. */
    String name() {
        return name;
    }

    String name(String suffix) {
        return name + "." + suffix;
    }

    /** Creates a factory with extra URL options, such as {@code "jms.useAsyncSend=true"}. */
    ActiveMQConnectionFactory factory(String options) {
        String url = broker.url;
        if (!options.isEmpty()) {
            url += (url.contains("?") ? "&" : "?") + options;
        }
        ActiveMQConnectionFactory factory = new ActiveMQConnectionFactory(url);
        factory.setTrustAllPackages(true);
        return factory;
    }

    /** Opens and starts a connection. */
    Connection connect() throws JMSException {
        return connect("");
    }

    Connection connect(String options) throws JMSException {
        Connection connection = track(factory(options).createConnection());
        connection.start();
        return connection;
    }

    /** Opens and starts a connection with a client id. */
    Connection connectAs(String clientId, String options) throws JMSException {
        Connection connection = track(factory(options).createConnection());
        connection.setClientID(clientId);
        connection.start();
        return connection;
    }

    /**
     * Receives the dead letter with the given text, skipping those of other cases on a shared DLQ.
     */
    Message deadLetter(String queue, String text) throws JMSException {
        Session session = session();
        MessageConsumer consumer = session.createConsumer(session.createQueue(queue));
        Message deadLetter = receiveNext(consumer);
        while (broker.sharesDeadLetters && !text.equals(text(deadLetter))) {
            deadLetter = receiveNext(consumer);
        }
        assertEquals(text, text(deadLetter), "the dead letter");
        consumer.close();
        return deadLetter;
    }

    /** Registers a connection to be closed when the case ends. */
    <C extends Connection> C track(C connection) {
        synchronized (connections) {
            connections.add(connection);
        }
        return connection;
    }

    Session session() throws JMSException {
        return connect().createSession(false, Session.AUTO_ACKNOWLEDGE);
    }

    @Override
    public void close() {
        for (Connection connection : connections) {
            try {
                connection.close();
            } catch (JMSException error) {
                // Some cases break their connection on purpose.
            }
        }
    }

    /** Sends text messages to a queue synchronously and in order. */
    void send(String queue, String... texts) throws JMSException {
        Connection connection = factory("").createConnection();
        try {
            Session session = connection.createSession(false, Session.AUTO_ACKNOWLEDGE);
            MessageProducer producer = session.createProducer(session.createQueue(queue));
            for (String text : texts) {
                producer.send(session.createTextMessage(text));
            }
        } finally {
            connection.close();
        }
    }

    /**
     * Pulls messages until the queue is empty. ActiveMQ gets a short timeout, because it can report
     * an empty queue while it is still paging messages in.
     */
    List<Message> drain(String queue) throws JMSException {
        Connection connection = factory("").createConnection();
        try {
            connection.start();
            Session session = connection.createSession(false, Session.AUTO_ACKNOWLEDGE);
            MessageConsumer consumer = session.createConsumer(pullQueue(session, queue));
            List<Message> messages = new ArrayList<>();
            Message next;
            do {
                next = broker.isActiveMq ? consumer.receive(1_000) : consumer.receiveNoWait();
                if (next != null) {
                    messages.add(next);
                }
            } while (next != null);
            return messages;
        } finally {
            connection.close();
        }
    }

    /** Counts the messages in a queue, including those in flight to consumers. */
    int browse(String queue) throws JMSException {
        Session session = session();
        int count = 0;
        QueueBrowser browser = session.createBrowser(session.createQueue(queue));
        Enumeration<?> messages = browser.getEnumeration();
        while (messages.hasMoreElements()) {
            messages.nextElement();
            count++;
        }
        browser.close();
        session.close();
        return count;
    }

    interface Condition {
        boolean holds() throws Exception;
    }

    /** Polls until the condition holds, and fails on timeout. */
    static void waitUntil(String description, Condition condition) throws Exception {
        long deadline = System.nanoTime() + TIMEOUT_MS * 1_000_000;
        while (!condition.holds()) {
            assertTrue(System.nanoTime() < deadline, description + ": timed out after " + TIMEOUT_MS + " ms");
            Thread.sleep(10);
        }
    }

    /** Asserts that a queue has no messages available to consumers. */
    void assertEmpty(String queue) throws JMSException {
        List<Message> remaining = drain(queue);
        assertEquals(0, remaining.size(), "messages left in " + queue + ", such as " + remaining.stream().findFirst());
    }

    /** Returns a queue whose consumers have zero prefetch. */
    static Queue pullQueue(Session session, String queue) throws JMSException {
        return session.createQueue(queue + "?consumer.prefetchSize=0");
    }

    /** Receives the next message, and fails on timeout. */
    static Message receiveNext(MessageConsumer consumer) throws JMSException {
        Message message = consumer.receive(TIMEOUT_MS);
        assertTrue(message != null, "no message received within " + TIMEOUT_MS + " ms");
        return message;
    }

    static String text(Message message) throws JMSException {
        assertTrue(message instanceof TextMessage, "expected a TextMessage, got " + message);
        return ((TextMessage) message).getText();
    }

    static String receiveText(MessageConsumer consumer) throws JMSException {
        return text(receiveNext(consumer));
    }

    /** Receives one message per text and asserts that they match in order. */
    static void expectTexts(MessageConsumer consumer, String... texts) throws JMSException {
        for (String text : texts) {
            assertEquals(text, receiveText(consumer), "the next text");
        }
    }

    /** Asserts {@code JMSXDeliveryCount} and the corresponding {@code JMSRedelivered} flag. */
    static void assertDeliveryCount(Message message, int number) throws JMSException {
        assertEquals(number, message.getIntProperty("JMSXDeliveryCount"), "JMSXDeliveryCount of " + text(message));
        assertEquals(number > 1, message.getJMSRedelivered(), "JMSRedelivered of " + text(message));
    }

    static void assertTrue(boolean condition, String message) {
        if (!condition) {
            throw new Failure(message);
        }
    }

    static void assertEquals(Object expected, Object actual, String description) {
        if (!Objects.deepEquals(expected, actual)) {
            throw new Failure(description + " is " + actual + "; expected " + expected);
        }
    }

    /** An action that may throw. */
    interface Call {
        void run() throws Exception;
    }

    /** Asserts that a call throws the expected exception, and returns that exception. */
    static <E extends Exception> E assertThrows(Class<E> expected, String description, Call call) {
        try {
            call.run();
        } catch (Exception error) {
            if (expected.isInstance(error)) {
                return expected.cast(error);
            }
            throw new Failure(description + " failed with " + error + "; expected " + expected.getName(), error);
        }
        throw new Failure(description + " did not fail; expected " + expected.getName());
    }
}
