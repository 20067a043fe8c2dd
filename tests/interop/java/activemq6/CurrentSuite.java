package suite;

/** Runs the whole {@link Suite} with the ActiveMQ 6 client. */
public final class CurrentSuite {
    public static void main(String[] arguments) {
        Suite suite = new Suite();
        Messages.addTo(suite);
        Acknowledgements.addTo(suite);
        AckModeMatrix.addTo(suite);
        Transactions.addTo(suite);
        Redelivery.addTo(suite);
        Policies.addTo(suite);
        Scheduling.addTo(suite);
        XaTransactions.addTo(suite);
        SpringContainers.addTo(suite);
        Pools.addTo(suite);
        Advisories.addTo(suite);
        Consumers.addTo(suite);
        TemporaryDestinations.addTo(suite);
        Topics.addTo(suite);
        Routing.addTo(suite);
        DurableSubscriptions.addTo(suite);
        Connections.addTo(suite);
        suite.runAndExit(arguments);
    }
}
