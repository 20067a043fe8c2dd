import java.io.BufferedReader;
import java.io.File;
import java.io.InputStreamReader;
import java.util.List;
import org.apache.activemq.broker.BrokerPlugin;
import org.apache.activemq.broker.BrokerService;
import org.apache.activemq.broker.region.DestinationInterceptor;
import org.apache.activemq.broker.region.Queue;
import org.apache.activemq.broker.region.policy.IndividualDeadLetterStrategy;
import org.apache.activemq.broker.region.policy.PolicyEntry;
import org.apache.activemq.broker.region.policy.PolicyMap;
import org.apache.activemq.broker.region.virtual.VirtualDestination;
import org.apache.activemq.broker.region.virtual.VirtualDestinationInterceptor;
import org.apache.activemq.broker.region.virtual.VirtualTopic;
import org.apache.activemq.command.ActiveMQDestination;
import org.apache.activemq.command.ActiveMQQueue;
import org.apache.activemq.command.ActiveMQTopic;
import org.apache.activemq.plugin.SubQueueSelectorCacheBrokerPlugin;

/**
 * Runs a non-persistent ActiveMQ broker on a free local port. Prints {@code url tcp://...} and
 * exits when standard input is closed. Each line of input names a dead-letter queue to retry.
 */
public final class Broker {
    public static void main(String[] arguments) throws Exception {
        BrokerService broker = new BrokerService();
        broker.setBrokerName("activemq");
        broker.setPersistent(false);
        broker.setSchedulerSupport(true);
        broker.setUseJmx(false);
        broker.setUseShutdownHook(false);
        if (System.getenv("BROKER_FAIL_ABOVE_BYTES") != null) {
            broker.getSystemUsage().setSendFailIfNoSpace(true);
            broker.getSystemUsage().getMemoryUsage().setLimit(Long.parseLong(System.getenv("BROKER_FAIL_ABOVE_BYTES")));
        }
        if (System.getenv("BROKER_SELECTOR_CACHE") != null) {
            filterVirtualTopics(broker, new File(System.getenv("BROKER_SELECTOR_CACHE")));
        }
        PolicyEntry small = new PolicyEntry();
        small.setQueue("small.>");
        small.setMemoryLimit(100_000);
        PolicyMap policies = new PolicyMap();
        policies.setPolicyEntries(List.of(
                small,
                defaultPrefetch(new ActiveMQQueue("prefetch0.>"), 0),
                defaultPrefetch(new ActiveMQTopic("prefetch0.>"), 0),
                defaultPrefetch(new ActiveMQQueue("prefetch1.>"), 1),
                defaultPrefetch(new ActiveMQTopic("prefetch1.>"), 1),
                individualDeadLetters("conformance.>", "DLQ.", 0),
                individualDeadLetters("remote.>", "DLQ.", 0),
                individualDeadLetters("suite.dlq_name_and_expiration", "failed.", 3_600_000)));
        broker.setDestinationPolicy(policies);
        broker.addConnector(System.getenv().getOrDefault("BROKER_SCHEME", "tcp") + "://127.0.0.1:0"
                + System.getenv().getOrDefault("BROKER_URL_QUERY", ""));
        broker.start();
        broker.waitUntilStarted();
        System.out.println("url " + broker.getTransportConnectors().get(0).getPublishableConnectString());
        BufferedReader input = new BufferedReader(new InputStreamReader(System.in));
        for (String name = input.readLine(); name != null; name = input.readLine()) {
            Queue letters = (Queue) broker.getRegionBroker().getDestinationMap().get(new ActiveMQQueue(name));
            letters.retryMessages(broker.getAdminConnectionContext(), Integer.MAX_VALUE);
        }
        broker.stop();
        broker.waitUntilStopped();
    }

    /** Gives a virtual topic's queue only the messages that one of its consumers has asked for. */
    private static void filterVirtualTopics(BrokerService broker, File cache) {
        VirtualTopic topics = new VirtualTopic();
        topics.setName("VirtualTopic.>");
        topics.setSelectorAware(true);
        VirtualDestinationInterceptor interceptor = new VirtualDestinationInterceptor();
        interceptor.setVirtualDestinations(new VirtualDestination[] {topics});
        broker.setDestinationInterceptors(new DestinationInterceptor[] {interceptor});

        SubQueueSelectorCacheBrokerPlugin plugin = new SubQueueSelectorCacheBrokerPlugin();
        plugin.setPersistFile(cache);
        broker.setPlugins(new BrokerPlugin[] {plugin});
    }

    private static PolicyEntry defaultPrefetch(ActiveMQDestination destinations, int prefetch) {
        PolicyEntry entry = new PolicyEntry();
        entry.setDestination(destinations);
        entry.setQueuePrefetch(prefetch);
        entry.setQueueBrowserPrefetch(prefetch);
        entry.setTopicPrefetch(prefetch);
        entry.setDurableTopicPrefetch(prefetch);
        return entry;
    }

    /** Gives each matching queue its own DLQ, so that tests can run in parallel. */
    private static PolicyEntry individualDeadLetters(String queues, String prefix, long expirationMs) {
        IndividualDeadLetterStrategy strategy = new IndividualDeadLetterStrategy();
        strategy.setQueuePrefix(prefix);
        strategy.setExpiration(expirationMs);
        PolicyEntry entry = new PolicyEntry();
        entry.setQueue(queues);
        entry.setDeadLetterStrategy(strategy);
        return entry;
    }
}
