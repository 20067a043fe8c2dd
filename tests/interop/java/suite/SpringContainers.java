package suite;

import static suite.TestContext.assertEquals;
import static suite.TestContext.receiveText;
import static suite.TestContext.text;
import static suite.TestContext.waitUntil;

import bitronix.tm.BitronixTransactionManager;
import bitronix.tm.TransactionManagerServices;
import bitronix.tm.resource.jms.PoolingConnectionFactory;
import java.lang.reflect.Proxy;
import java.util.ArrayList;
import java.util.List;
import java.util.Set;
import java.util.concurrent.ConcurrentHashMap;
import javax.jms.ConnectionFactory;
import javax.jms.JMSException;
import javax.jms.Message;
import javax.jms.MessageConsumer;
import javax.jms.MessageListener;
import javax.jms.Queue;
import javax.jms.Session;
import javax.transaction.Transaction;
import javax.transaction.xa.XAResource;
import javax.transaction.xa.Xid;
import org.apache.activemq.ActiveMQXAConnectionFactory;
import org.apache.activemq.ra.ActiveMQActivationSpec;
import org.apache.activemq.ra.ActiveMQManagedConnectionFactory;
import org.apache.activemq.ra.ActiveMQResourceAdapter;
import org.springframework.jca.support.SimpleBootstrapContext;
import org.springframework.jca.work.SimpleTaskWorkManager;
import org.springframework.jms.connection.CachingConnectionFactory;
import org.springframework.jms.connection.JmsTransactionManager;
import org.springframework.jms.core.JmsTemplate;
import org.springframework.jms.listener.DefaultMessageListenerContainer;
import org.springframework.jms.listener.endpoint.JmsMessageEndpointManager;
import org.springframework.transaction.PlatformTransactionManager;
import org.springframework.transaction.jta.JtaTransactionManager;
import org.springframework.transaction.jta.TransactionFactory;

/** Runs one transacted listener in Spring's containers, with each cache level, transaction manager and pool. */
final class SpringContainers {
    private static final String NO_DELAY =
            "jms.redeliveryPolicy.initialRedeliveryDelay=0&jms.redeliveryPolicy.redeliveryDelay=0";
    private static final String[] TEXTS = Acknowledgements.numbered(6);

    private SpringContainers() {}

    static void addTo(Suite suite) {
        for (String level : List.of("CACHE_NONE", "CACHE_CONNECTION", "CACHE_SESSION", "CACHE_CONSUMER", "CACHE_AUTO")) {
            String name = "spring_" + level.toLowerCase();
            suite.add(name, context -> runContainer(context, context.factory(NO_DELAY), null, level, 2));
            suite.add(name + "_with_transaction_manager", context -> {
                ConnectionFactory factory = context.factory(NO_DELAY);
                runContainer(context, factory, new JmsTransactionManager(factory), level, 2);
            });
            suite.add(name + "_with_pooled_connection_factory", context -> pooledFactory(context, level));
        }
        suite.add("spring_caching_connection_factory", SpringContainers::cachingFactory);
        for (int consumers : new int[] {1, 10, 20}) {
            suite.add("spring_jta_pool_with_" + consumers + "_consumers", context -> jta(context, consumers));
        }
        suite.add("spring_jca_resource_adapter", SpringContainers::resourceAdapter);
    }

    private static void cachingFactory(TestContext context) throws Exception {
        CachingConnectionFactory factory = new CachingConnectionFactory(context.factory(NO_DELAY));
        factory.setCacheConsumers(false);
        runContainer(context, factory, new JmsTransactionManager(factory), "CACHE_NONE", 2);
        factory.destroy();
    }

    /** Loads ActiveMQ's pool by name, so that the other programs compile without its jar. */
    private static void pooledFactory(TestContext context, String cacheLevel) throws Exception {
        Class<?> type;
        try {
            type = Class.forName("org.apache.activemq.jms.pool.PooledConnectionFactory");
        } catch (ClassNotFoundException error) {
            throw new Failure("activemq-jms-pool.jar is missing; `cargo xtask interop` builds it", error);
        }
        ConnectionFactory pool = (ConnectionFactory) type.getConstructor().newInstance();
        type.getMethod("setConnectionFactory", Object.class).invoke(pool, context.factory(NO_DELAY));
        try {
            runContainer(context, pool, new JmsTransactionManager(pool), cacheLevel, 2);
        } finally {
            type.getMethod("stop").invoke(pool);
        }
    }

    /** Uses Bitronix and its connection pool. The listener's send goes to a second XA resource. */
    private static void jta(TestContext context, int consumers) throws Exception {
        if (!TransactionManagerServices.isTransactionManagerRunning()) {
            TransactionManagerServices.getConfiguration().setServerId("suite").setJournal("null").setDisableJmx(true);
        }
        BitronixTransactionManager bitronix = TransactionManagerServices.getTransactionManager();
        PoolingConnectionFactory input = pool(context, "in", consumers);
        PoolingConnectionFactory output = pool(context, "out", consumers);
        runContainer(context, input, output, new JtaTransactionManager(bitronix, bitronix), "CACHE_NONE", consumers);
        input.close();
        output.close();
        XaTransactions.assertNoneInDoubt(context);
    }

    private static PoolingConnectionFactory pool(TestContext context, String name, int size) {
        PoolingConnectionFactory pool = new PoolingConnectionFactory();
        pool.setClassName(ActiveMQXAConnectionFactory.class.getName());
        pool.setUniqueName(name + size);
        pool.setMaxPoolSize(size + 1);
        pool.setUseTmJoin(false);
        pool.setCacheProducersConsumers(false);
        pool.getDriverProperties().setProperty("brokerURL", context.broker.url + "?" + NO_DELAY);
        pool.init();
        return pool;
    }

    private static void runContainer(TestContext context, ConnectionFactory factory, PlatformTransactionManager transactions,
            String cacheLevel, int consumers) throws Exception {
        runContainer(context, factory, factory, transactions, cacheLevel, consumers);
    }

    private static void runContainer(TestContext context, ConnectionFactory input, ConnectionFactory output,
            PlatformTransactionManager transactions, String cacheLevel, int consumers) throws Exception {
        JmsTemplate template = new JmsTemplate(output);
        template.setSessionTransacted(true);
        Set<String> seen = ConcurrentHashMap.newKeySet();
        DefaultMessageListenerContainer container = new DefaultMessageListenerContainer();
        container.setConnectionFactory(input);
        container.setDestinationName(context.name());
        container.setSessionTransacted(true);
        container.setTransactionManager(transactions);
        container.setCacheLevelName(cacheLevel);
        container.setConcurrentConsumers(consumers);
        container.setReceiveTimeout(100);
        container.setMessageListener((MessageListener) message -> {
            template.convertAndSend(context.name("out"), body(message));
            failOnce(seen, message);
        });
        context.send(context.name(), TEXTS);
        container.afterPropertiesSet();
        container.start();
        expectEachOutputOnce(context, container::shutdown);
    }

    /** Receives through the adapter's message endpoint in XA transactions, and sends through its managed factory. */
    private static void resourceAdapter(TestContext context) throws Exception {
        ActiveMQResourceAdapter adapter = new ActiveMQResourceAdapter();
        adapter.setServerUrl(context.broker.url);
        adapter.start(new SimpleBootstrapContext(new SimpleTaskWorkManager()));
        ActiveMQManagedConnectionFactory managed = new ActiveMQManagedConnectionFactory();
        managed.setResourceAdapter(adapter);
        JmsTemplate template = new JmsTemplate((ConnectionFactory) managed.createConnectionFactory());
        ActiveMQActivationSpec activation = new ActiveMQActivationSpec();
        activation.setDestinationType(Queue.class.getName());
        activation.setDestination(context.name());
        activation.setInitialRedeliveryDelay(10);
        Set<String> seen = ConcurrentHashMap.newKeySet();
        JmsMessageEndpointManager endpoint = new JmsMessageEndpointManager();
        endpoint.setResourceAdapter(adapter);
        endpoint.setActivationSpec(activation);
        endpoint.setTransactionManager(new TwoPhaseTransactions());
        endpoint.setMessageListener(message -> {
            // Spring does not enlist the managed factory, so the send must come after the failure.
            failOnce(seen, message);
            template.convertAndSend(context.name("out"), body(message));
        });
        context.send(context.name(), TEXTS);
        endpoint.afterPropertiesSet();
        endpoint.start();
        expectEachOutputOnce(context, () -> {
            waitUntil("the last commit", () -> context.browse(context.name()) == 0);
            endpoint.stop();
            adapter.stop();
        });
    }

    private static void failOnce(Set<String> seen, Message message) {
        if (seen.add(body(message)) && body(message).equals(TEXTS[1])) {
            throw new IllegalStateException("the first attempt fails");
        }
    }

    private static String body(Message message) {
        try {
            return text(message);
        } catch (JMSException error) {
            throw new IllegalStateException(error);
        }
    }

    private static void expectEachOutputOnce(TestContext context, TestContext.Call stop) throws Exception {
        Session session = context.connect().createSession(true, Session.SESSION_TRANSACTED);
        MessageConsumer output = session.createConsumer(session.createQueue(context.name("out")));
        List<String> texts = new ArrayList<>();
        try {
            while (texts.size() < TEXTS.length) {
                texts.add(receiveText(output));
            }
            session.commit();
        } finally {
            stop.run();
        }
        assertEquals(Set.of(TEXTS), Set.copyOf(texts), "the forwarded messages");
        assertEquals(0, context.browse(context.name()) + context.browse(context.name("out")), "the remaining messages");
    }

    /** Runs a two-phase commit on one resource. Bitronix cannot be used, because it enlists only its own pools. */
    private static final class TwoPhaseTransactions implements TransactionFactory {
        @Override
        public Transaction createTransaction(String name, int timeout) {
            Xid xid = XaTransactions.newXid();
            XAResource[] resource = new XAResource[1];
            Class<?>[] types = {Transaction.class};
            return (Transaction) Proxy.newProxyInstance(getClass().getClassLoader(), types, (proxy, method, arguments) -> {
                if (method.getName().equals("enlistResource")) {
                    resource[0] = (XAResource) arguments[0];
                    resource[0].start(xid, XAResource.TMNOFLAGS);
                    return true;
                }
                resource[0].end(xid, XAResource.TMSUCCESS);
                if (method.getName().equals("rollback")) {
                    resource[0].rollback(xid);
                } else if (resource[0].prepare(xid) == XAResource.XA_OK) {
                    resource[0].commit(xid, false);
                }
                return null;
            });
        }

        @Override
        public boolean supportsResourceAdapterManagedTransactions() {
            return false;
        }
    }
}
