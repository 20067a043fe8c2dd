import org.apache.activemq.broker.BrokerService;

/** Runs ActiveMQ with KahaDB in the given directory. Prints its URL and exits when standard input is closed. */
public final class PersistentBroker {
    public static void main(String[] arguments) throws Exception {
        BrokerService broker = new BrokerService();
        broker.setDataDirectory(arguments[0]);
        broker.setUseJmx(false);
        broker.addConnector("tcp://127.0.0.1:0");
        broker.start();
        System.out.println("tcp://127.0.0.1:" + broker.getTransportConnectors().get(0).getConnectUri().getPort());
        System.in.readAllBytes();
        System.exit(0);
    }
}
