import java.io.File;
import java.net.URI;
import java.util.ArrayList;
import java.util.HashMap;
import java.util.List;
import java.util.Locale;
import java.util.Map;
import java.util.Set;
import java.util.concurrent.Callable;
import java.util.concurrent.Executors;
import java.util.concurrent.Future;
import java.util.concurrent.Semaphore;
import java.util.concurrent.TimeUnit;
import java.util.concurrent.atomic.AtomicLong;
import java.util.concurrent.atomic.AtomicLongArray;
import java.util.concurrent.locks.LockSupport;

import jakarta.jms.Connection;
import jakarta.jms.ConnectionFactory;
import jakarta.jms.DeliveryMode;
import jakarta.jms.Destination;
import jakarta.jms.JMSException;
import jakarta.jms.Message;
import jakarta.jms.MessageConsumer;
import jakarta.jms.MessageProducer;
import jakarta.jms.Session;
import jakarta.jms.TextMessage;

import org.apache.activemq.ActiveMQConnectionFactory;
import org.apache.activemq.broker.BrokerService;
import org.apache.activemq.command.ActiveMQQueue;
import org.apache.activemq.command.ActiveMQTopic;
import org.apache.activemq.store.jdbc.JDBCPersistenceAdapter;
import org.apache.activemq.store.kahadb.KahaDBPersistenceAdapter;
import org.apache.commons.dbcp2.BasicDataSource;
import org.springframework.jms.connection.CachingConnectionFactory;
import org.springframework.jms.core.JmsTemplate;
import org.springframework.jms.core.ProducerCallback;
import org.springframework.jms.listener.DefaultMessageListenerContainer;
import org.springframework.jms.listener.SessionAwareMessageListener;
import org.springframework.jms.listener.adapter.MessageListenerAdapter;
import org.springframework.jms.support.converter.JacksonJsonMessageConverter;
import org.springframework.jms.support.converter.MessageType;
import tools.jackson.databind.json.JsonMapper;

/**
 * Benchmarks Spring's JmsTemplate and DefaultMessageListenerContainer against an embedded ActiveMQ
 * broker, or against the broker at --url, and prints the result as JSON. The options are those of
 * `corriere-bench load`.
 * With --serve=URL, the program only runs an ActiveMQ broker.
 */
public final class Bench {
    private static final Set<String> OPTIONS = Set.of("serve", "data", "url", "seconds", "persistent", "producers",
            "warm-up", "payload", "batch", "rate", "subscribers", "selectors", "connections", "lock-interval",
            "database", "window", "json", "pipeline", "workers");
    /**
     * The program ends abruptly and can leave messages unacknowledged, so each run has its own
     * destinations.
     */
    private static final String NAME = "bench-" + ProcessHandle.current().pid();
    private static final Destination FORWARDED = new ActiveMQQueue(NAME + ".forwarded");
    private static final int TIMESTAMP_DIGITS = 20;

    private final Map<String, String> options = new HashMap<>();
    /** Maximum number of deliveries in flight. */
    private final int windowSize;
    private final Semaphore window;
    private final JacksonJsonMessageConverter jsonConverter = new JacksonJsonMessageConverter();
    private final AtomicLong received = new AtomicLong();
    private final boolean persistent, json;
    private final int batch, fanOut, selectors;
    private final Destination destination;
    private final String padding, pipeline;
    private final Details details;
    private volatile Histogram latencies;
    private volatile long lastReceivedAt;

    private Bench(String[] arguments) {
        for (String argument : arguments) {
            String[] parts = argument.substring(2).split("=", 2);
            if (!OPTIONS.contains(parts[0])) throw new IllegalArgumentException("unknown option " + argument);
            options.put(parts[0], parts[parts.length - 1]);
        }
        persistent = options.containsKey("persistent");
        json = options.containsKey("json");
        jsonConverter.setTargetType(MessageType.TEXT);
        jsonConverter.setTypeIdPropertyName("_type");
        pipeline = options.getOrDefault("pipeline", "sink");
        windowSize = (int) number("window", 10_000);
        window = new Semaphore(windowSize);
        batch = (int) number("batch", 1);
        fanOut = (int) number("subscribers", 1);
        selectors = (int) number("selectors", 0);
        destination = options.containsKey("subscribers") ? new ActiveMQTopic(NAME) : new ActiveMQQueue(NAME);
        padding = "x".repeat((int) number("payload", 1024) - TIMESTAMP_DIGITS);
        details = json ? new JsonMapper().readValue(new File("benches/order.json"), Details.class) : null;
    }

    public static void main(String[] arguments) throws Exception {
        Thread.setDefaultUncaughtExceptionHandler((thread, error) -> fail(error));
        new Bench(arguments).run();
        Runtime.getRuntime().halt(0);
    }

    private static void fail(Throwable error) {
        error.printStackTrace();
        Runtime.getRuntime().halt(1);
    }

    private double number(String name, double fallback) {
        return options.containsKey(name) ? Double.parseDouble(options.get(name)) : fallback;
    }

    private void run() throws Exception {
        if (options.containsKey("serve")) {
            startBroker().waitUntilStopped();
            return;
        }
        if (!options.containsKey("url")) startBroker();
        ActiveMQConnectionFactory factory = new ActiveMQConnectionFactory(options.getOrDefault("url", "vm://bench?create=false"));
        // Otherwise a reply fails if it overtakes the advisory that announces its temporary queue.
        if (pipeline.equals("request-reply")) factory.setWatchTopicAdvisories(false);
        List<JmsTemplate> templates = new ArrayList<>();
        while (templates.size() < number("connections", 1)) templates.add(template(factory));
        if (batch > 1) startTransactedConsumer(factory);
        else startWorkers(factory);
        runPhase(templates, number("warm-up", 4));
        System.out.println(runPhase(templates, number("seconds", 3)));
    }

    private BrokerService startBroker() throws Exception {
        BrokerService broker = new BrokerService();
        broker.setBrokerName("bench");
        broker.setUseJmx(false);
        broker.setDataDirectory(options.get("data"));
        broker.setPersistent(persistent);
        if (options.containsKey("database")) {
            broker.setPersistenceAdapter(jdbcStore(URI.create(options.get("database"))));
        } else if (persistent) {
            KahaDBPersistenceAdapter store = new KahaDBPersistenceAdapter();
            store.setDirectory(new File(options.get("data"), "kahadb"));
            store.setJournalDiskSyncStrategy("always");
            // With the default, a sparse file, each fsync also writes the file system's metadata.
            store.setPreallocationStrategy("zeros");
            store.getLocker().setLockAcquireSleepInterval((long) number("lock-interval", 10_000));
            broker.setPersistenceAdapter(store);
        }
        broker.start();
        broker.waitUntilStarted();
        // Adding a connector opens its port, which tells the benchmark runner that the broker is
        // ready.
        if (options.containsKey("serve")) broker.startTransportConnector(broker.addConnector(options.get("serve")));
        return broker;
    }

    /**
     * Creates a JDBC store with cached statements and enough pooled connections for 64 producers.
     */
    private static JDBCPersistenceAdapter jdbcStore(URI database) {
        BasicDataSource pool = new BasicDataSource();
        pool.setUrl("jdbc:postgresql://" + database.getHost() + ":" + database.getPort() + database.getPath());
        pool.setUsername(database.getUserInfo().split(":")[0]);
        pool.setPassword(database.getUserInfo().split(":")[1]);
        pool.setMaxTotal(80);
        pool.setMaxIdle(80);
        pool.setTestOnBorrow(false);
        pool.setPoolPreparedStatements(true);
        JDBCPersistenceAdapter store = new JDBCPersistenceAdapter();
        store.setDataSource(pool);
        return store;
    }

    private JmsTemplate template(ConnectionFactory factory) {
        CachingConnectionFactory caching = new CachingConnectionFactory(factory);
        caching.setSessionCacheSize((int) number("producers", 1));
        JmsTemplate template = new JmsTemplate(caching);
        template.setExplicitQosEnabled(true);
        template.setDeliveryPersistent(persistent);
        template.setSessionTransacted(batch > 1);
        template.setReceiveTimeout(60_000);
        if (json) template.setMessageConverter(jsonConverter);
        return template;
    }

    /**
     * Gives each worker its own container, and thus its own connection. The consumers of one
     * container share a connection, whose commands ActiveMQ handles in sequence, so they could not
     * share an fsync.
     */
    private void startWorkers(ConnectionFactory factory) throws InterruptedException {
        if (fanOut > 1 && number("workers", 1) > 1) throw new IllegalArgumentException("a subscriber has one worker");
        for (int worker = 0; worker < number("workers", 1); worker++) startListeners(factory);
    }

    private void startListeners(ConnectionFactory factory) throws InterruptedException {
        SessionAwareMessageListener<Message> sink = (message, session) -> record(message);
        int mode = pipeline.startsWith("transacted") ? Session.SESSION_TRANSACTED : Session.AUTO_ACKNOWLEDGE;
        switch (pipeline) {
            case "sink":
            case "transacted":
                for (int index = 0; index < Math.max(fanOut, selectors); index++) {
                    startListener(factory, destination, selectors > 0 ? "k = " + index : null, mode, sink);
                }
                break;
            case "client-ack":
                startListener(factory, destination, null, Session.CLIENT_ACKNOWLEDGE, (message, session) -> {
                    message.acknowledge();
                    record(message);
                });
                break;
            case "forward":
            case "transacted-forward":
                startListener(factory, FORWARDED, null, Session.AUTO_ACKNOWLEDGE, sink);
                // The cache saves the round trips that create and close a producer for each
                // message.
                startListener(new CachingConnectionFactory(factory), destination, null, mode, passOn());
                break;
            case "request-reply":
                startListener(new CachingConnectionFactory(factory), destination, null, mode, passOn());
                break;
            default:
                throw new IllegalArgumentException("unknown pipeline " + pipeline);
        }
    }

    /**
     * Returns the equivalent of a {@code @JmsListener} method with {@code @SendTo} that returns its
     * argument.
     */
    private MessageListenerAdapter passOn() {
        MessageListenerAdapter adapter = new MessageListenerAdapter(this) {
            @Override
            protected Object invokeListenerMethod(String name, Object[] arguments) {
                return arguments[0];
            }

            @Override
            protected void postProcessProducer(MessageProducer producer, Message response) throws JMSException {
                producer.setDeliveryMode(persistent ? DeliveryMode.PERSISTENT : DeliveryMode.NON_PERSISTENT);
            }
        };
        adapter.setMessageConverter(jsonConverter);
        adapter.setDefaultResponseDestination(FORWARDED);
        return adapter;
    }

    private void startListener(ConnectionFactory factory, Destination source, String selector, int mode,
            SessionAwareMessageListener<Message> listener) throws InterruptedException {
        DefaultMessageListenerContainer container = new DefaultMessageListenerContainer();
        container.setConnectionFactory(factory);
        container.setDestination(source);
        container.setMessageSelector(selector);
        if (mode == Session.SESSION_TRANSACTED) container.setSessionTransacted(true);
        else container.setSessionAcknowledgeMode(mode);
        container.setErrorHandler(Bench::fail);
        container.setExceptionListener(Bench::fail);
        container.setMessageListener(listener);
        container.afterPropertiesSet();
        container.start();
        for (int waited = 0; !container.isRegisteredWithDestination(); waited++) {
            if (waited == 30_000) throw new IllegalStateException("the listener did not subscribe within 30 s");
            Thread.sleep(1);
        }
    }

    /** Consumes in transactions with plain JMS, because Spring JMS has no batch listener. */
    private void startTransactedConsumer(ConnectionFactory factory) throws JMSException {
        Connection connection = factory.createConnection();
        connection.start();
        Session session = connection.createSession(true, Session.SESSION_TRANSACTED);
        MessageConsumer consumer = session.createConsumer(destination);
        new Thread(() -> {
            try {
                while (true) {
                    for (int count = 0; count < batch; count++) record(consumer.receive());
                    session.commit();
                }
            } catch (JMSException error) {
                fail(error);
            }
        }).start();
    }

    private void record(Message message) throws JMSException {
        if (json) {
            Order order = (Order) jsonConverter.fromMessage(message);
            record(order.sent_ns(), order.details().equals(details));
        } else {
            String text = ((TextMessage) message).getText();
            record(Long.parseLong(text, 0, TIMESTAMP_DIGITS, 10), text.substring(TIMESTAMP_DIGITS).equals(padding));
        }
    }

    private void record(long sentAt, boolean isIntact) {
        if (!isIntact) throw new IllegalStateException("corrupt payload");
        long now = System.nanoTime();
        latencies.add(now - sentAt);
        lastReceivedAt = now;
        received.incrementAndGet();
        window.release();
    }

    /** Sends for the given duration, waits for every message and returns the result as JSON. */
    private String runPhase(List<JmsTemplate> templates, double seconds) throws Exception {
        latencies = new Histogram();
        received.set(0);
        long start = System.nanoTime(), expected = 0;
        List<Callable<Long>> producers = new ArrayList<>();
        while (producers.size() < number("producers", 1)) {
            JmsTemplate template = templates.get(producers.size() % templates.size());
            producers.add(() -> produce(template, start + (long) (seconds * 1e9)));
        }
        for (Future<Long> sent : Executors.newCachedThreadPool().invokeAll(producers)) expected += sent.get() * fanOut;
        reserve(windowSize);
        window.release(windowSize);
        if (received.get() != expected) throw new IllegalStateException("expected " + expected + ", received " + received);
        return String.format(Locale.ROOT,
                "{\"messages\":%d,\"msgs_per_s\":%.0f,\"p50_us\":%.1f,\"p99_us\":%.1f,\"p999_us\":%.1f}",
                expected, expected * 1e9 / (lastReceivedAt - start), latencies.microsAtRank(expected * 0.5),
                latencies.microsAtRank(expected * 0.99), latencies.microsAtRank(expected * 0.999));
    }

    private void reserve(int deliveries) throws InterruptedException {
        if (!window.tryAcquire(deliveries, 60, TimeUnit.SECONDS)) throw new IllegalStateException("delivery has stalled");
    }

    private long produce(JmsTemplate template, long end) throws InterruptedException, JMSException {
        double rate = number("rate", 0);
        long start = System.nanoTime(), now = start, sent = 0;
        for (; now < end; sent += batch) {
            reserve(batch * fanOut);
            now = System.nanoTime();
            if (rate > 0) {
                long due = start + (long) (sent * 1e9 / rate);
                // A late send is timed from its scheduled start.
                now = Math.min(now, due);
                for (; now < due; now = System.nanoTime()) LockSupport.parkNanos(due - now);
            }
            send(template, payload(now, sent), sent);
        }
        return sent;
    }

    private Object payload(long now, long sequence) {
        if (!json) {
            String timestamp = Long.toString(now);
            return "0".repeat(TIMESTAMP_DIGITS - timestamp.length()) + timestamp + padding;
        }
        return new Order(0, sequence, now, details);
    }

    private void send(JmsTemplate template, Object payload, long sequence) throws JMSException {
        if (pipeline.equals("request-reply")) {
            Message reply = template.sendAndReceive(destination, session -> jsonConverter.toMessage(payload, session));
            if (reply == null) throw new IllegalStateException("a reply did not arrive");
            record(reply);
        } else if (batch > 1) {
            template.execute(destination, (ProducerCallback<Void>) (session, producer) -> {
                for (int count = 0; count < batch; count++) producer.send(session.createTextMessage((String) payload));
                session.commit();
                return null;
            });
        } else {
            template.convertAndSend(destination, payload, message -> {
                if (selectors > 0) message.setIntProperty("k", (int) (sequence % selectors));
                return message;
            });
        }
    }

    /** The payload of the JSON scenarios, with the fields of the Rust driver's payload. */
    public record Order(long producer, long sequence, long sent_ns, Details details) {}

    public record Details(int order_id, String order_date, String shipped_date, String company, String contact_name,
            String email, String ship_name, String ship_address, String ship_city, String ship_postal_code,
            String ship_country, double freight, double total, List<Line> lines) {}

    public record Line(String product, double unit_price, int quantity, double discount) {}

    /** A latency histogram with 64 buckets per power of two. */
    private static final class Histogram {
        private final AtomicLongArray counts = new AtomicLongArray(64 * 64);

        void add(long nanos) {
            long value = Math.max(nanos, 64);
            int exponent = 63 - Long.numberOfLeadingZeros(value);
            counts.incrementAndGet(exponent * 64 + (int) (value >>> (exponent - 6) & 63));
        }

        double microsAtRank(double rank) {
            int bucket = 0;
            for (long seen = 0; (seen += counts.get(bucket)) < rank; ) bucket++;
            return Math.pow(2, bucket / 64) * (1 + (bucket % 64 + 0.5) / 64) / 1000;
        }
    }
}
