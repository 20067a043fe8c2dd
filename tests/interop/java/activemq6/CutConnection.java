import jakarta.jms.JMSException;
import jakarta.jms.Message;
import jakarta.jms.MessageConsumer;
import jakarta.jms.MessageProducer;
import jakarta.jms.Session;
import jakarta.jms.TextMessage;
import jakarta.jms.TransactionRolledBackException;
import java.io.IOException;
import java.net.InetAddress;
import java.net.ServerSocket;
import java.net.Socket;
import java.net.URI;
import java.util.concurrent.BlockingQueue;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.LinkedBlockingQueue;
import java.util.concurrent.Semaphore;
import java.util.concurrent.TimeUnit;
import org.apache.activemq.ActiveMQConnection;
import org.apache.activemq.ActiveMQConnectionFactory;
import org.apache.activemq.command.TransactionInfo;
import org.apache.activemq.transport.DefaultTransportListener;
import org.apache.activemq.transport.Transport;
import org.apache.activemq.transport.TransportFilter;

/**
 * Connects a failover client through a relay, and cuts the connection at the worst moments.
 *
 * <p>Usage: {@code CutConnection URL before-commit|twice-in-listener}
 */
public final class CutConnection {
    private static final long TIMEOUT_MS = 120_000;

    private static final Semaphore reconnects = new Semaphore(0);
    private static volatile Socket relayed;
    private static volatile boolean cutsNextCommit;
    private static ActiveMQConnection connection;

    public static void main(String[] arguments) throws Exception {
        Thread.setDefaultUncaughtExceptionHandler((thread, error) -> {
            error.printStackTrace();
            Runtime.getRuntime().halt(1);
        });
        connect(startRelay(new URI(arguments[0])));
        switch (arguments[1]) {
            case "before-commit" -> cutBeforeCommit();
            case "twice-in-listener" -> cutTwiceInListener();
            default -> throw new IllegalArgumentException(arguments[1]);
        }
        connection.close();
        System.exit(0);
    }

    /** Moves a message from {@code in} to {@code out}, and prints the outcome of each commit. */
    private static void cutBeforeCommit() throws Exception {
        send("order");
        Session session = connection.createSession(true, Session.SESSION_TRANSACTED);
        MessageConsumer consumer = session.createConsumer(session.createQueue("in"));
        MessageProducer producer = session.createProducer(session.createQueue("out"));
        cutsNextCommit = true;
        for (int attempt = 0; attempt < 5; attempt++) {
            producer.send(session.createTextMessage(text(consumer.receive(TIMEOUT_MS))));
            try {
                session.commit();
                System.out.println("committed");
                return;
            } catch (TransactionRolledBackException error) {
                System.out.println("rolled back " + error.getMessage());
            }
        }
    }

    /**
     * Fails over twice during one call of a listener, and prints the next message that the listener
     * receives.
     */
    private static void cutTwiceInListener() throws Exception {
        BlockingQueue<Message> received = new LinkedBlockingQueue<>();
        CompletableFuture<Void> mayReturn = new CompletableFuture<>();
        Session session = connection.createSession(false, Session.AUTO_ACKNOWLEDGE);
        session.createConsumer(session.createQueue("in")).setMessageListener(message -> {
            received.add(message);
            mayReturn.join();
        });
        send("before");
        text(received.poll(TIMEOUT_MS, TimeUnit.MILLISECONDS));
        cut();
        cut();
        mayReturn.complete(null);
        send("after");
        System.out.println("received " + text(received.poll(TIMEOUT_MS, TimeUnit.MILLISECONDS)));
    }

    private static void send(String text) throws JMSException {
        Session session = connection.createSession(false, Session.AUTO_ACKNOWLEDGE);
        session.createProducer(session.createQueue("in")).send(session.createTextMessage(text));
        session.close();
    }

    private static String text(Message message) throws JMSException {
        if (message == null) throw new AssertionError("no message arrived");
        return ((TextMessage) message).getText();
    }

    private static void connect(int port) throws JMSException {
        ActiveMQConnectionFactory factory = new ActiveMQConnectionFactory("failover:(tcp://127.0.0.1:" + port + ")") {
            @Override
            protected Transport createTransport() throws JMSException {
                return new CommitInterceptor(super.createTransport());
            }
        };
        connection = (ActiveMQConnection) factory.createConnection();
        connection.start();
        connection.addTransportListener(new DefaultTransportListener() {
            @Override
            public void transportResumed() {
                reconnects.release();
            }
        });
    }

    /**
     * Cuts the connection after the session has decided to commit, and before the commit is
     * written.
     */
    private static final class CommitInterceptor extends TransportFilter {
        CommitInterceptor(Transport next) {
            super(next);
        }

        @Override
        public Object request(Object command) throws IOException {
            if (cutsNextCommit
                    && command instanceof TransactionInfo info
                    && info.getType() == TransactionInfo.COMMIT_ONE_PHASE) {
                cutsNextCommit = false;
                cut();
            }
            return super.request(command);
        }
    }

    /** Returns when the client has reconnected and the broker has handled its replay. */
    private static void cut() throws IOException {
        relayed.close();
        reconnects.acquireUninterruptibly();
        try {
            connection.createSession(false, Session.AUTO_ACKNOWLEDGE).createProducer(null).close();
        } catch (JMSException error) {
            throw new IOException(error);
        }
    }

    /** Returns the relay's port. */
    private static int startRelay(URI broker) throws IOException {
        ServerSocket listener = new ServerSocket(0, 0, InetAddress.getByName("127.0.0.1"));
        new Thread(() -> {
            try {
                while (true) {
                    relayed = listener.accept();
                    Socket upstream = new Socket(broker.getHost(), broker.getPort());
                    copy(relayed, upstream);
                    copy(upstream, relayed);
                }
            } catch (IOException error) {
                throw new AssertionError(error);
            }
        }).start();
        return listener.getLocalPort();
    }

    private static void copy(Socket from, Socket to) {
        new Thread(() -> {
            try (from; to) {
                from.getInputStream().transferTo(to.getOutputStream());
            } catch (IOException error) {
                // The connection was cut.
            }
        }).start();
    }
}
