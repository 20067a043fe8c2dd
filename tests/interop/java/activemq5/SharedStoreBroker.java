import org.apache.activemq.broker.BrokerService;
import org.apache.activemq.store.kahadb.KahaDBPersistenceAdapter;

/**
 * Runs one broker of an ActiveMQ master/slave pair that shares a KahaDB directory. Prints the same
 * status lines as {@code corriere broker --standby}.
 *
 * <p>Usage: {@code java SharedStoreBroker DIRECTORY}.
 */
public final class SharedStoreBroker {
    public static void main(String[] arguments) throws Exception {
        BrokerService broker = new BrokerService();
        broker.setUseJmx(false);
        broker.setDataDirectory(arguments[0]);
        KahaDBPersistenceAdapter store = (KahaDBPersistenceAdapter) broker.getPersistenceAdapter();
        store.getLocker().setLockAcquireSleepInterval(100);
        System.out.println("broker is a standby until it has the lock");
        broker.start();
        var connector = broker.startTransportConnector(broker.addConnector("tcp://127.0.0.1:0"));
        System.out.println("Accepting clients on tcp://127.0.0.1:" + connector.getConnectUri().getPort());
        System.in.readAllBytes();
        broker.stop();
    }
}
