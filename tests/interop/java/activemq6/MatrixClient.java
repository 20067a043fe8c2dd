import com.fasterxml.jackson.databind.ObjectMapper;
import jakarta.jms.*;
import java.io.ByteArrayOutputStream;
import java.io.ObjectOutputStream;
import java.io.PrintStream;
import java.util.Collections;
import java.util.HexFormat;
import java.util.List;
import java.util.TreeMap;
import org.apache.activemq.ActiveMQConnectionFactory;

/**
 * The OpenWire client of `matrix.rs`. Usage: MatrixClient NAME HOST:PORT send|receive PROTOCOL...
 */
public class MatrixClient {
    private static final ObjectMapper JSON = new ObjectMapper();

    public static void main(String[] args) throws Exception {
        var connection = new ActiveMQConnectionFactory("tcp://" + args[1]).createConnection();
        try {
            connection.start();
            var session = connection.createSession(false, Session.AUTO_ACKNOWLEDGE);
            var protocols = List.of(args).subList(3, args.length);
            if (args[2].equals("send")) {
                for (var queue : protocols) send(session, args[0], queue);
            } else {
                receive(session, args[0], protocols.size() * samples(session).size());
            }
        } finally {
            connection.close();
        }
    }

    private static List<Message> samples(Session session) throws JMSException {
        var bytes = session.createBytesMessage();
        bytes.writeBytes(new byte[] {0, -1, 10});
        var map = session.createMapMessage();
        map.setString("item", "tea");
        map.setInt("quantity", 2);
        var stream = session.createStreamMessage();
        for (Object item : List.of("tea", 2, true)) stream.writeObject(item);
        var text = session.createTextMessage("caffè ☕");
        return List.of(text, bytes, map, stream, session.createObjectMessage("tea"), session.createMessage());
    }

    private static void send(Session session, String sender, String queue) throws JMSException {
        var producer = session.createProducer(session.createQueue(queue));
        producer.setPriority(7);
        for (var message : samples(session)) {
            message.setJMSCorrelationID(sender);
            message.setJMSType("order");
            message.setStringProperty("region", "eu");
            producer.send(message);
        }
    }

    private static void receive(Session session, String queue, int count) throws Exception {
        var consumer = session.createConsumer(session.createQueue(queue));
        var output = new PrintStream(System.out, true, "UTF-8");
        for (int i = 0; i < count; i++) {
            var message = consumer.receive(120_000);
            output.printf("%s %s %d %s %s%n", message.getJMSCorrelationID(), message.getJMSType(),
                message.getJMSPriority(), message.getStringProperty("region"), describe(message));
        }
    }

    private static String describe(Message message) throws Exception {
        if (message instanceof TextMessage text) return "text " + text.getText();
        if (message instanceof MapMessage map) {
            var entries = new TreeMap<Object, Object>();
            for (Object name : Collections.list(map.getMapNames())) entries.put(name, map.getObject((String) name));
            return "map " + JSON.writeValueAsString(entries);
        }
        if (message instanceof StreamMessage stream) {
            return "stream " + JSON.writeValueAsString(List.of(stream.readObject(), stream.readObject(), stream.readObject()));
        }
        if (message instanceof BytesMessage bytes) {
            var content = new byte[(int) bytes.getBodyLength()];
            bytes.readBytes(content);
            return "bytes " + HexFormat.of().formatHex(content);
        }
        if (message instanceof ObjectMessage object) {
            var content = new ByteArrayOutputStream();
            var serializer = new ObjectOutputStream(content);
            serializer.writeObject(object.getObject());
            serializer.reset();
            return "object " + HexFormat.of().formatHex(content.toByteArray());
        }
        return "empty ";
    }
}
