import org.apache.activemq.artemis.api.core.SimpleString;
import org.apache.activemq.artemis.core.config.Configuration;
import org.apache.activemq.artemis.core.config.impl.ConfigurationImpl;
import org.apache.activemq.artemis.core.server.ActiveMQServers;
import org.apache.activemq.artemis.core.settings.impl.AddressSettings;

/** Runs an in-memory Artemis server on the URL in its argument, until its standard input closes. */
public class Artemis {
    public static void main(String[] arguments) throws Exception {
        AddressSettings settings = new AddressSettings()
            .setDeadLetterAddress(SimpleString.of("DLQ"))
            .setAutoCreateDeadLetterResources(true);
        Configuration configuration = new ConfigurationImpl()
            .setSecurityEnabled(false)
            .addAddressSetting("#", settings)
            .addAcceptorConfiguration("openwire", arguments[0] + "?protocols=OPENWIRE");
        ActiveMQServers.newActiveMQServer(configuration, false).start();
        System.out.println("url " + arguments[0]);
        System.in.read();
        Runtime.getRuntime().halt(0);
    }
}
