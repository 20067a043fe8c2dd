import com.fasterxml.jackson.databind.ObjectMapper;
import jakarta.jms.*;
import java.util.HashMap;
import java.util.List;
import java.util.Scanner;
import org.apache.activemq.ActiveMQConnectionFactory;
import org.apache.activemq.command.ActiveMQDestination;
import org.apache.activemq.command.ActiveMQMessage;

/**
 * The OpenWire client of `forwarding.py`, which sends one command on each line and gets one line of
 * JSON back.
 * Usage: ForwardingClient HOST:PORT USER
 */
public class ForwardingClient {
    public static void main(String[] args) throws Exception {
        var connection = new ActiveMQConnectionFactory("tcp://" + args[0]).createConnection(args[1], "secret");
        try {
            connection.start();
            serve(connection.createSession(false, Session.AUTO_ACKNOWLEDGE));
        } finally {
            connection.close();
        }
    }

    private static void serve(Session session) throws Exception {
        var producer = session.createProducer(null);
        var consumers = new HashMap<Destination, MessageConsumer>();
        var json = new ObjectMapper();
        ActiveMQMessage received = null;
        for (var input = new Scanner(System.in); input.hasNextLine(); ) {
            var words = input.nextLine().split(" ");
            var destination = ActiveMQDestination.createDestination(words[1], ActiveMQDestination.QUEUE_TYPE);
            Object answer = null;
            switch (words[0]) {
                case "subscribe" -> consumers.put(destination, session.createConsumer(destination));
                case "forward" -> producer.send(destination, received);
                case "send" -> {
                    var message = session.createTextMessage(words[2]);
                    for (int i = 3; i < words.length; i += 2) message.setStringProperty(words[i], words[i + 1]);
                    producer.send(destination, message);
                }
                default -> {
                    received = (ActiveMQMessage) consumers.get(destination).receive(120_000);
                    var properties = new HashMap<String, String>();
                    for (var name : received.getProperties().keySet()) properties.put(name, received.getStringProperty(name));
                    properties.put("JMSXUserID", received.getStringProperty("JMSXUserID"));
                    answer = List.of(((TextMessage) received).getText(), properties);
                }
            }
            System.out.println(json.writeValueAsString(answer));
        }
    }
}
