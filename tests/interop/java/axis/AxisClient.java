import javax.xml.namespace.QName;
import javax.xml.rpc.ParameterMode;
import org.apache.axis.AxisFault;
import org.apache.axis.SimpleTargetedChain;
import org.apache.axis.client.Call;
import org.apache.axis.client.Service;
import org.apache.axis.configuration.SimpleProvider;
import org.apache.axis.encoding.XMLType;
import org.apache.axis.message.SOAPHeaderElement;
import org.apache.axis.soap.SOAPConstants;
import org.apache.axis.transport.jms.JMSSender;
import org.apache.axis.transport.jms.JMSTransport;

/** Calls a SOAP service on the queue `quotes` with Apache Axis, and prints each result or fault. */
public class AxisClient {
    private static final String NAMESPACE = "urn:quotes";

    public static void main(String[] arguments) throws Exception {
        Call.addTransportPackage("org.apache.axis.transport");
        Call.setTransportForProtocol("jms", JMSTransport.class);
        SimpleProvider configuration = new SimpleProvider();
        configuration.deployTransport("JMSTransport", new SimpleTargetedChain(new JMSSender()));
        Service service = new Service(configuration);
        String address = "jms:/dynamicQueues/quotes?vendor=JNDI&ConnectionFactoryJNDIName=ConnectionFactory"
            + "&java.naming.factory.initial=org.apache.activemq.jndi.ActiveMQInitialContextFactory"
            + "&java.naming.provider.url=" + arguments[0];

        for (SOAPConstants version : new SOAPConstants[] {SOAPConstants.SOAP11_CONSTANTS, SOAPConstants.SOAP12_CONSTANTS}) {
            for (String item : new String[] {"tea & <milk>", "unknown", "crash", "signed"}) {
                Call call = (Call) service.createCall();
                call.setTargetEndpointAddress(address);
                call.setSOAPVersion(version);
                call.setTimeout(120_000);
                call.setOperationStyle("wrapped");
                call.setOperationUse("literal");
                call.setOperationName(new QName(NAMESPACE, "GetQuote"));
                call.addParameter(new QName(NAMESPACE, "item"), XMLType.XSD_STRING, ParameterMode.IN);
                call.addParameter(new QName(NAMESPACE, "quantity"), XMLType.XSD_INT, ParameterMode.IN);
                call.setReturnType(XMLType.XSD_STRING);
                if (item.equals("signed")) {
                    SOAPHeaderElement signature = new SOAPHeaderElement(NAMESPACE, "Signature", "x");
                    signature.setActor(null);
                    signature.setMustUnderstand(true);
                    call.addHeader(signature);
                }
                try {
                    System.out.println(call.invoke(new Object[] {item, 3}));
                } catch (AxisFault fault) {
                    System.out.println(fault.getFaultCode().getLocalPart() + ": " + fault.getFaultString());
                }
            }
        }
        // The transport's threads are not daemons.
        System.exit(0);
    }
}
