package suite;

/**
 * Runs the core of the {@link Suite}, and the cases that need Java EE, with the ActiveMQ 5 client.
 */
public final class LegacySuite {
    public static void main(String[] arguments) {
        Suite suite = new Suite();
        Messages.addTo(suite);
        Acknowledgements.addTo(suite);
        Transactions.addTo(suite);
        JavaEeContainers.addTo(suite);
        TemporaryDestinations.addTo(suite);
        Topics.addTo(suite);
        suite.runAndExit(arguments);
    }
}
