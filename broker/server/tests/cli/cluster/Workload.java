import java.util.ArrayList;
import java.util.HashSet;
import java.util.List;
import java.util.Scanner;
import java.util.Set;
import java.util.concurrent.CountDownLatch;
import java.util.concurrent.Semaphore;
import java.util.concurrent.atomic.AtomicInteger;
import javax.jms.JMSException;
import javax.jms.Message;
import javax.jms.MessageListener;
import javax.jms.MessageProducer;
import javax.jms.Session;
import javax.jms.TextMessage;
import javax.jms.TransactionRolledBackException;
import org.apache.activemq.ActiveMQConnection;
import org.apache.activemq.ActiveMQConnectionFactory;
import org.apache.activemq.transport.DefaultTransportListener;

/**
 * Producers and consumers on ActiveMQ's client, which report what they see to the history checker.
 *
 * <p>Usage: {@code java Workload.java URL}. Each number on standard input permits that many sends
 * or transactions. At the end of the input, the program drains its queues and exits. It prints
 * these lines, in which an id is {@code PRODUCER:NUMBER}:
 *
 * <pre>
 * sent confirmed|failed|unknown QUEUE=ID...
 * delivered ID first|redelivered
 * acknowledged ID
 * </pre>
 */
public final class Workload {
    /** The Rust clients have the lower numbers. */
    private static final int PLAIN_PRODUCER = 10;
    private static final int TRANSACTED_PRODUCER = 11;
    /** The Rust consumer receives from {@code orders}, and nobody from {@code archive}. */
    private static final List<String> QUEUES = List.of("java.auto", "java.client", "java.transacted", "orders", "archive");
    private static final int DELIVERIES_PER_ACK = 7;
    private static final int TRANSACTIONS_PER_ROLLBACK = 5;
    /** The property that marks the last message of a queue. */
    private static final String LAST = "last";

    private static final Semaphore permits = new Semaphore(0, true);
    private static volatile boolean isFinished;
    private static String url;

    public static void main(String[] arguments) throws Exception {
        Thread.setDefaultUncaughtExceptionHandler((thread, error) -> fail(error));
        url = arguments[0];
        List<Consumer> consumers = List.of(
                new Consumer("java.auto", Session.AUTO_ACKNOWLEDGE),
                new Consumer("java.client", Session.CLIENT_ACKNOWLEDGE),
                new Consumer("java.transacted", Session.SESSION_TRANSACTED));
        ActiveMQConnection forwarder = startForwarder();
        Producer plain = new Producer(PLAIN_PRODUCER, Session.AUTO_ACKNOWLEDGE);
        Producer transacted = new Producer(TRANSACTED_PRODUCER, Session.SESSION_TRANSACTED);
        plain.start();
        transacted.start();
        for (Scanner input = new Scanner(System.in); input.hasNextInt(); ) {
            permits.release(input.nextInt());
        }

        isFinished = true;
        permits.release(2);
        plain.join();
        transacted.join();
        for (Consumer consumer : consumers) {
            System.out.println("sent confirmed " + plain.send(consumer.queue, true));
            consumer.drained.await();
            consumer.connection.close();
        }
        plain.connection.close();
        transacted.connection.close();
        forwarder.close();
    }

    /** Starts the Java stage of the pipeline in {@code pipeline.rs}. */
    private static ActiveMQConnection startForwarder() throws JMSException {
        ActiveMQConnection connection = connect();
        Session session = connection.createSession(true, Session.SESSION_TRANSACTED);
        MessageProducer producer = session.createProducer(session.createQueue("pipeline.rust"));
        session.createConsumer(session.createQueue("pipeline.java")).setMessageListener(message -> {
            try {
                forward(session, producer, ((TextMessage) message).getText());
            } catch (Throwable error) {
                fail(error);
            }
        });
        connection.start();
        return connection;
    }

    private static void forward(Session session, MessageProducer producer, String text) throws JMSException {
        try {
            producer.send(session.createTextMessage(text));
            session.commit();
        } catch (TransactionRolledBackException error) {
            // The message has either moved or will be redelivered.
        } catch (javax.jms.IllegalStateException error) {
            // The client refuses to send in a transaction that it knows to be interrupted.
            if (!error.getMessage().contains("marked rollback only")) throw error;
            session.rollback();
        }
    }

    private static ActiveMQConnection connect() throws JMSException {
        ActiveMQConnectionFactory factory = new ActiveMQConnectionFactory(url);
        // A message can be in flight during any number of faults, and a dead letter would look
        // lost.
        factory.getRedeliveryPolicy().setMaximumRedeliveries(-1);
        factory.getRedeliveryPolicy().setInitialRedeliveryDelay(0);
        factory.getRedeliveryPolicy().setRedeliveryDelay(0);
        return (ActiveMQConnection) factory.createConnection();
    }

    private static String body(String id) {
        return ("<" + id + ">").repeat(40);
    }

    private static void fail(Throwable error) {
        error.printStackTrace();
        Runtime.getRuntime().halt(1);
    }

    private static final class Producer extends Thread {
        private final ActiveMQConnection connection = connect();
        private final int id;
        private final Session session;
        private final MessageProducer producer;
        private long number;

        Producer(int id, int mode) throws JMSException {
            this.id = id;
            session = connection.createSession(mode == Session.SESSION_TRANSACTED, mode);
            producer = session.createProducer(null);
        }

        @Override
        public void run() {
            try {
                for (int count = 1; ; count++) {
                    permits.acquire();
                    if (isFinished) return;
                    if (session.getTransacted()) {
                        transact(count % TRANSACTIONS_PER_ROLLBACK == 0);
                    } else {
                        // The client repeats an interrupted send, so no fault may make one fail.
                        System.out.println("sent confirmed " + send(QUEUES.get(count % QUEUES.size()), false));
                    }
                }
            } catch (JMSException | InterruptedException error) {
                fail(error);
            }
        }

        /** Returns the message as {@code QUEUE=ID}. */
        String send(String queue, boolean isLast) throws JMSException {
            String messageId = id + ":" + ++number;
            Message message = session.createTextMessage(body(messageId));
            message.setBooleanProperty(LAST, isLast);
            producer.send(session.createQueue(queue), message);
            return queue + "=" + messageId;
        }

        private void transact(boolean mustRollBack) throws JMSException {
            List<String> messages = new ArrayList<>();
            for (String queue : QUEUES) {
                messages.add(send(queue, false));
            }
            String outcome = "failed";
            try {
                if (mustRollBack) {
                    session.rollback();
                } else {
                    session.commit();
                    outcome = "confirmed";
                }
            } catch (JMSException error) {
                // The client also reports a rollback if the answer to a commit was lost. Only the
                // text differs.
                boolean isRolledBack =
                        error instanceof TransactionRolledBackException && !error.getMessage().contains("in doubt");
                if (!mustRollBack && !isRolledBack) outcome = "unknown";
            }
            System.out.println("sent " + outcome + " " + String.join(" ", messages));
        }
    }

    /**
     * The only consumer of a queue. It is a listener, because {@code receive} can return a message
     * from the old connection after the client has discarded the prefetched messages before it.
     */
    private static final class Consumer extends DefaultTransportListener implements MessageListener {
        private final ActiveMQConnection connection = connect();
        private final CountDownLatch drained = new CountDownLatch(1);
        private final String queue;
        private final int mode;
        private final Session session;
        /** How often the connection has been lost or restored. */
        private final AtomicInteger changes = new AtomicInteger();
        private final List<String> batch = new ArrayList<>();
        /**
         * The messages of the batches that a failover has interrupted. The client reports success
         * for acks that it drops while it is disconnected, and it may hold a copy from each
         * connection, so no ack of these is certain.
         */
        private final Set<String> interrupted = new HashSet<>();
        private int changesBeforeBatch;
        private int batches;

        Consumer(String queue, int mode) throws JMSException {
            this.queue = queue;
            this.mode = mode;
            if (mode == Session.CLIENT_ACKNOWLEDGE) {
                // This consumer sees every duplicate. The others keep the defaults, and reject the
                // duplicates that they recognise, which the checker then finds in a dead-letter
                // queue.
                connection.setCheckForDuplicates(false);
                connection.setSendAcksAsync(false);
            }
            connection.addTransportListener(this);
            session = connection.createSession(mode == Session.SESSION_TRANSACTED, mode);
            session.createConsumer(session.createQueue(queue)).setMessageListener(this);
            changesBeforeBatch = changes.get();
            connection.start();
        }

        @Override
        public void transportInterupted() {
            changes.incrementAndGet();
        }

        @Override
        public void transportResumed() {
            changes.incrementAndGet();
        }

        @Override
        public void onMessage(Message message) {
            try {
                String text = ((TextMessage) message).getText();
                String id = text.substring(1, text.indexOf('>'));
                if (!text.equals(body(id))) throw new AssertionError("corrupt body: " + text);
                System.out.println("delivered " + id + (message.getJMSRedelivered() ? " redelivered" : " first"));
                // Nothing confirms an automatic ack.
                if (mode != Session.AUTO_ACKNOWLEDGE) {
                    batch.add(id);
                    if (batch.size() == DELIVERIES_PER_ACK) finishBatch(message);
                }
                if (message.getBooleanProperty(LAST)) drained.countDown();
            } catch (Throwable error) {
                fail(error);
            }
        }

        private void finishBatch(Message last) {
            boolean isAcknowledged = settle(last);
            int changesAfterBatch = changes.get();
            if (changesAfterBatch != changesBeforeBatch) interrupted.addAll(batch);
            for (String id : batch) {
                if (isAcknowledged && !interrupted.contains(id)) System.out.println("acknowledged " + id);
            }
            batch.clear();
            changesBeforeBatch = changesAfterBatch;
        }

        /** Returns whether the client reports that the batch is acknowledged. */
        private boolean settle(Message last) {
            try {
                if (mode == Session.CLIENT_ACKNOWLEDGE) {
                    last.acknowledge();
                    // The client drops acks even before it reports the lost connection. This
                    // request waits for both.
                    session.createProducer(null).close();
                } else if (++batches % TRANSACTIONS_PER_ROLLBACK == 0) {
                    session.rollback();
                    return false;
                } else {
                    session.commit();
                }
                return true;
            } catch (JMSException error) {
                return false;
            }
        }
    }
}
