import com.google.protobuf.Duration;
import com.google.protobuf.Message;
import com.google.protobuf.StringValue;
import javax.jms.BytesMessage;
import javax.jms.Connection;
import javax.jms.JMSException;
import javax.jms.Queue;
import javax.jms.Session;
import org.apache.activemq.ActiveMQConnectionFactory;

/**
 * A requester that uses Google's Protobuf library. Its payloads are well-known types, whose
 * generated classes come with the library.
 *
 * <p>Usage: {@code java ProtobufApp URL}. Sends three requests to {@code doubler} and prints the
 * replies.
 */
public class ProtobufApp {
    public static void main(String[] arguments) throws Exception {
        Connection connection = new ActiveMQConnectionFactory(arguments[0]).createConnection();
        try {
            connection.start();
            Session session = connection.createSession(false, Session.AUTO_ACKNOWLEDGE);

            Duration negative = Duration.newBuilder().setSeconds(-5_000_000_000L).setNanos(-21).build();
            // The default instance has an empty body.
            for (Duration duration : new Duration[] {negative, Duration.getDefaultInstance()}) {
                Duration doubled = Duration.parseFrom(call(session, duration));
                System.out.println(doubled.getSeconds() + " s " + doubled.getNanos() + " ns");
            }
            StringValue text = StringValue.parseFrom(call(session, StringValue.of("K\u00e4se")));
            System.out.println(text.getValue().equals("K\u00e4seK\u00e4se"));
        } finally {
            connection.close();
        }
    }

    /**
     * Sends a request, prints the content type and the type id of the reply, and returns its body.
     */
    private static byte[] call(Session session, Message payload) throws JMSException {
        BytesMessage request = session.createBytesMessage();
        request.writeBytes(payload.toByteArray());
        request.setStringProperty("_type", payload.getDescriptorForType().getFullName());
        Queue replies = session.createTemporaryQueue();
        request.setJMSReplyTo(replies);
        session.createProducer(session.createQueue("doubler")).send(request);

        BytesMessage reply = (BytesMessage) session.createConsumer(replies).receive(60_000);
        System.out.print(reply.getStringProperty("content_type") + " " + reply.getStringProperty("_type") + " ");
        byte[] body = new byte[(int) reply.getBodyLength()];
        reply.readBytes(body);
        return body;
    }
}
