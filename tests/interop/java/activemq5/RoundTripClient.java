import java.util.Collections;
import java.util.List;
import java.util.StringJoiner;
import javax.jms.*;
import org.apache.activemq.ActiveMQConnectionFactory;
import org.apache.activemq.transport.stomp.StompConnection;

/**
 * The OpenWire client of the request/reply and rollback tests in `matrix.rs`.
 * Usage: RoundTripClient NAME HOST:PORT request RESPONDER... | serve COUNT | rollback
 */
public class RoundTripClient {
    private static final int TIMEOUT = 120_000;

    public static void main(String[] args) throws Exception {
        // A failover connection makes the client discard the messages that it takes for duplicates.
        var connection = new ActiveMQConnectionFactory("failover:(tcp://" + args[1] + ")").createConnection();
        try {
            connection.start();
            var session = connection.createSession(true, Session.SESSION_TRANSACTED);
            switch (args[2]) {
                case "request" -> request(session, List.of(args).subList(3, args.length));
                case "serve" -> serve(session, Integer.parseInt(args[3]));
                default -> rollback(session, args[1]);
            }
        } finally {
            connection.close();
        }
    }

    private static void request(Session session, List<String> responders) throws JMSException {
        var replies = session.createTemporaryQueue();
        for (var responder : responders) {
            var request = session.createTextMessage("tea");
            request.setJMSReplyTo(replies);
            request.setIntProperty("count", 2);
            session.createProducer(session.createQueue("requests." + responder)).send(request);
            session.commit();
            var selector = "JMSCorrelationID = '" + request.getJMSMessageID() + "'";
            var reply = (TextMessage) session.createConsumer(replies, selector).receive(TIMEOUT);
            check(replies.equals(reply.getJMSDestination()), reply);
            check(!reply.getJMSMessageID().equals(request.getJMSMessageID()), reply);
            System.out.println(reply.getStringProperty("seen") + " " + reply.getIntProperty("count") + " " + reply.getText());
            session.commit();
        }
    }

    /** Replies with the request itself, as a forwarding hop does. */
    private static void serve(Session session, int count) throws JMSException {
        var requests = session.createConsumer(session.createQueue("requests.openwire"));
        var producer = session.createProducer(null);
        for (int i = 0; i < count; i++) {
            var message = requests.receive(TIMEOUT);
            check(message.getJMSCorrelationID() == null, message);
            var copy = session.createMessage();
            for (Object name : Collections.list(message.getPropertyNames())) {
                copy.setObjectProperty((String) name, message.getObjectProperty((String) name));
            }
            message.clearProperties();
            message.setObjectProperty("count", copy.getObjectProperty("count"));
            message.setStringProperty("seen", ((Queue) message.getJMSDestination()).getQueueName());
            message.setJMSCorrelationID(message.getJMSMessageID());
            producer.send(message.getJMSReplyTo(), message);
            session.commit();
        }
    }

    /** Sends with ActiveMQ's own STOMP client, which waits for a line feed after each frame. */
    private static void rollback(Session session, String address) throws Exception {
        var stomp = new StompConnection();
        stomp.open(address.split(":")[0], Integer.parseInt(address.split(":")[1]));
        stomp.connect("", "");
        for (int number = 0; number < 4; number++) stomp.send("/queue/rollback.openwire", "m" + number);
        var consumer = session.createConsumer(session.createQueue("rollback.openwire"));
        consumer.receive(TIMEOUT);
        session.rollback();
        var seen = new StringJoiner(" ");
        for (int number = 0; number < 4; number++) {
            var message = (TextMessage) consumer.receive(TIMEOUT);
            seen.add(message.getText() + (message.getJMSRedelivered() ? "*" : ""));
        }
        System.out.println(seen);
        stomp.close();
    }

    private static void check(boolean condition, Message message) {
        if (!condition) throw new AssertionError(message);
    }
}
