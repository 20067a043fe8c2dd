package suite;

import static suite.SpringContainers.NO_DELAY;
import static suite.SpringContainers.TEXTS;
import static suite.SpringContainers.body;
import static suite.SpringContainers.expectEachOutputOnce;
import static suite.SpringContainers.failOnce;
import static suite.SpringContainers.runContainer;
import static suite.TestContext.waitUntil;

import bitronix.tm.BitronixTransactionManager;
import bitronix.tm.TransactionManagerServices;
import bitronix.tm.resource.jms.PoolingConnectionFactory;
import java.lang.reflect.Proxy;
import java.util.Set;
import java.util.concurrent.ConcurrentHashMap;
import javax.jms.ConnectionFactory;
import javax.jms.Queue;
import javax.transaction.Transaction;
import javax.transaction.xa.XAResource;
import javax.transaction.xa.Xid;
import org.apache.activemq.ActiveMQXAConnectionFactory;
import org.apache.activemq.ra.ActiveMQActivationSpec;
import org.apache.activemq.ra.ActiveMQManagedConnectionFactory;
import org.apache.activemq.ra.ActiveMQResourceAdapter;
import org.springframework.jca.support.SimpleBootstrapContext;
import org.springframework.jca.work.SimpleTaskWorkManager;
import org.springframework.jms.core.JmsTemplate;
import org.springframework.jms.listener.endpoint.JmsMessageEndpointManager;
import org.springframework.transaction.jta.JtaTransactionManager;
import org.springframework.transaction.jta.TransactionFactory;

/**
 * Runs a transacted listener with JTA and JCA. Bitronix and Spring's work manager exist only for
 * Java EE.
 */
final class JavaEeContainers {
    private JavaEeContainers() {}

    static void addTo(Suite suite) {
        for (int consumers : new int[] {1, 10, 20}) {
            suite.add("spring_jta_pool_with_" + consumers + "_consumers", context -> jta(context, consumers));
        }
        suite.add("spring_jca_resource_adapter", JavaEeContainers::resourceAdapter);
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

    /**
     * Receives through the adapter's message endpoint in XA transactions, and sends through its
     * managed factory.
     */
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

    /**
     * Runs a two-phase commit on one resource. Bitronix cannot be used, because it enlists only its
     * own pools.
     */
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
