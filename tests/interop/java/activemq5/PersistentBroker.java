import org.apache.activemq.broker.BrokerService;
import org.apache.activemq.broker.region.policy.IndividualDeadLetterStrategy;
import org.apache.activemq.broker.region.policy.PolicyEntry;
import org.apache.activemq.broker.region.policy.PolicyMap;

/**
 * Runs ActiveMQ with KahaDB in the given directory, and optionally on the given URL. Prints its URL
 * and exits when standard input is closed.
 */
public final class PersistentBroker {
    public static void main(String[] arguments) throws Exception {
        BrokerService broker = new BrokerService();
        broker.setDataDirectory(arguments[0]);
        broker.setUseJmx(false);
        broker.setDestinationPolicy(individualDeadLetters());
        broker.addConnector(arguments.length > 1 ? arguments[1] : "tcp://127.0.0.1:0");
        broker.start();
        System.out.println("tcp://127.0.0.1:" + broker.getTransportConnectors().get(0).getConnectUri().getPort());
        System.in.readAllBytes();
        System.exit(0);
    }

    /** Gives each queue its own DLQ, so that tests can run in parallel. */
    private static PolicyMap individualDeadLetters() {
        IndividualDeadLetterStrategy strategy = new IndividualDeadLetterStrategy();
        strategy.setQueuePrefix("DLQ.");
        PolicyEntry entry = new PolicyEntry();
        entry.setDeadLetterStrategy(strategy);
        PolicyMap policies = new PolicyMap();
        policies.setDefaultEntry(entry);
        return policies;
    }
}
