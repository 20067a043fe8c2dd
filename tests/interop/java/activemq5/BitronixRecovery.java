import bitronix.tm.BitronixTransactionManager;
import bitronix.tm.TransactionManagerServices;
import bitronix.tm.resource.jms.PoolingConnectionFactory;
import java.io.BufferedReader;
import java.io.InputStreamReader;
import java.util.List;
import javax.jms.Connection;
import javax.jms.ConnectionFactory;
import javax.jms.JMSException;
import javax.jms.Message;
import javax.jms.Session;
import javax.jms.XAConnection;
import javax.transaction.Status;
import javax.transaction.xa.XAResource;
import org.apache.activemq.ActiveMQXAConnectionFactory;
import org.springframework.jms.core.JmsTemplate;

/**
 * Moves a message between two queues in a transaction with two XA branches, while the broker
 * crashes.
 *
 * <p>Usage: {@code java BitronixRecovery LOG_DIRECTORY}. Whenever the program prints {@code
 * restart}, the caller must kill the broker, start it again and write its URL to standard input.
 */
public final class BitronixRecovery {
    private static final BufferedReader INPUT = new BufferedReader(new InputStreamReader(System.in));
    private static String url;

    public static void main(String[] arguments) throws Exception {
        Thread.currentThread().setUncaughtExceptionHandler((thread, error) -> {
            error.printStackTrace();
            Runtime.getRuntime().halt(1);
        });
        TransactionManagerServices.getConfiguration().setServerId("recovery").setDisableJmx(true)
                .setDefaultTransactionTimeout(600).setBackgroundRecoveryIntervalSeconds(600)
                .setLogPart1Filename(arguments[0] + "/1.tlog").setLogPart2Filename(arguments[0] + "/2.tlog");
        restartBroker();
        template().convertAndSend("in", "order");
        moveAndCrash(Status.STATUS_PREPARING, "before prepare");
        moveAndCrash(Status.STATUS_COMMITTING, "between the phases");
        System.exit(0);
    }

    private static void moveAndCrash(int crashStatus, String label) throws Exception {
        BitronixTransactionManager transactions = TransactionManagerServices.getTransactionManager();
        List<PoolingConnectionFactory> pools = List.of(pool("in"), pool("out"));
        transactions.begin();
        transactions.getCurrentTransaction().addTransactionStatusChangeListener((previous, status) -> {
            if (status == crashStatus) {
                restartBroker();
            }
        });
        Session input = session(pools.get(0));
        Session output = session(pools.get(1));
        Message message = input.createConsumer(input.createQueue("in")).receive(60_000);
        output.createProducer(output.createQueue("out")).send(message);
        try {
            transactions.commit();
        } catch (Exception error) {
            // The connections are gone. The recovery below determines the outcome from the
            // transaction log.
        }
        pools.forEach(PoolingConnectionFactory::close);
        int inDoubt = countPrepared();
        pools = List.of(pool("in"), pool("out"));
        TransactionManagerServices.getRecoverer().run();
        pools.forEach(PoolingConnectionFactory::close);
        System.out.printf("%s: %d in doubt, %d after recovery, in=%d, out=%d%n",
                label, inDoubt, countPrepared(), countMessages("in"), countMessages("out"));
    }

    private static void restartBroker() {
        System.out.println("restart");
        url = INPUT.lines().findFirst().orElseThrow();
    }

    private static PoolingConnectionFactory pool(String name) {
        PoolingConnectionFactory pool = new PoolingConnectionFactory();
        pool.setClassName(ActiveMQXAConnectionFactory.class.getName());
        pool.setUniqueName(name);
        pool.setMaxPoolSize(2);
        pool.setUseTmJoin(false);
        pool.getDriverProperties().setProperty("brokerURL", url);
        pool.init();
        return pool;
    }

    private static Session session(ConnectionFactory factory) throws JMSException {
        Connection connection = factory.createConnection();
        connection.start();
        return connection.createSession(true, Session.SESSION_TRANSACTED);
    }

    private static int countPrepared() throws Exception {
        XAConnection connection = new ActiveMQXAConnectionFactory(url).createXAConnection();
        int count = connection.createXASession().getXAResource().recover(XAResource.TMSTARTRSCAN).length;
        connection.close();
        return count;
    }

    private static int countMessages(String queue) {
        return template().browse(queue, (session, browser) -> java.util.Collections.list(browser.getEnumeration()).size());
    }

    private static JmsTemplate template() {
        return new JmsTemplate(new org.apache.activemq.ActiveMQConnectionFactory(url));
    }
}
