import java.util.ArrayList;
import java.util.Collections;
import java.util.Enumeration;
import java.util.List;
import java.util.Random;
import java.util.concurrent.CopyOnWriteArrayList;
import javax.jms.Connection;
import javax.jms.DeliveryMode;
import javax.jms.Destination;
import javax.jms.JMSException;
import javax.jms.MapMessage;
import javax.jms.Message;
import javax.jms.MessageConsumer;
import javax.jms.MessageProducer;
import javax.jms.Session;
import javax.jms.StreamMessage;
import javax.jms.TextMessage;
import org.apache.activemq.ActiveMQConnectionFactory;
import org.apache.activemq.command.ActiveMQMessage;

/** Generates the OpenWire cases of {@link Tolerance}. */
final class OpenWireCases {
    private static final List<String> STRINGS =
            List.of("\ud83d", "\ude00", "\ude00\ud83d", "\ud83d\ude00", "\0", "\uffff", "\ufeff", "\r\n", "\u00e9\u540d");

    /** Where a message has the odd string. */
    private enum Place {
        TEXT, PROPERTY, PROPERTY_NAME, MAP, MAP_KEY, STREAM, CORRELATION_ID, TYPE, GROUP, SELECTOR, DESTINATION, REPLY_TO
    }

    private enum Mode { PERSISTENT, NON_PERSISTENT, TRANSACTED }

    private record Setting(Place place, String text, Mode mode, boolean isTopic, boolean isCompressed) {}

    static List<Tolerance.Case> generate(Random random) {
        List<Tolerance.Case> cases = new ArrayList<>();
        for (Place place : Place.values()) {
            List<Tolerance.Oddity> oddities = new ArrayList<>(List.of(Tolerance.same("a\ud83d")));
            if (place == Place.DESTINATION || place == Place.REPLY_TO) {
                oddities.addAll(Tolerance.names(random));
                oddities.add(Tolerance.same("\u540d\ud83d\ude00"));
            } else {
                oddities.add(Tolerance.same(""));
                oddities.add(Tolerance.same("a".repeat(9_000) + Tolerance.pick(random, STRINGS)));
                for (int count = 0; count < 3; count++) {
                    oddities.add(Tolerance.same("a" + Tolerance.mix(random, STRINGS)));
                }
            }
            for (Tolerance.Oddity oddity : oddities) {
                Mode mode = Tolerance.pick(random, List.of(Mode.values()));
                Setting setting = new Setting(place, oddity.text(), mode, random.nextBoolean(), random.nextInt(4) == 0);
                cases.add(new Tolerance.Case("OpenWire " + setting, oddity.listed(), (target, prefix) -> run(setting, target, prefix)));
            }
        }
        return cases;
    }

    private static Tolerance.Outcome run(Setting setting, Tolerance.Target target, String prefix) throws JMSException {
        ActiveMQConnectionFactory factory = new ActiveMQConnectionFactory(target.openWire());
        factory.setWatchTopicAdvisories(false);
        factory.setUseCompression(setting.isCompressed());
        Connection observer = factory.createConnection();
        Connection client = factory.createConnection();
        try {
            Session observing = observer.createSession(false, Session.AUTO_ACKNOWLEDGE);
            MessageConsumer consumer = observing.createConsumer(destination(observing, setting, prefix + ".>"));
            observer.start();

            List<String> errors = new CopyOnWriteArrayList<>();
            client.setExceptionListener(error -> errors.add(error.toString()));
            try {
                send(client, setting, prefix);
            } catch (JMSException | IllegalArgumentException error) {
                errors.add(error.toString());
            }
            boolean survives = isServed(client);

            observing.createProducer(destination(observing, setting, prefix + ".end")).send(observing.createTextMessage(Tolerance.END));
            List<String> delivered = new ArrayList<>();
            while (true) {
                Message message = consumer.receive(Tolerance.TIMEOUT_MILLIS);
                if (message.getJMSDestination().toString().endsWith(".end")) {
                    return new Tolerance.Outcome(delivered, survives, List.copyOf(errors));
                }
                delivered.add(describe(message));
            }
        } finally {
            observer.close();
            try {
                client.close();
            } catch (JMSException closed) {
                // The outcome has recorded it.
            }
        }
    }

    private static void send(Connection client, Setting setting, String prefix) throws JMSException {
        boolean isTransacted = setting.mode() == Mode.TRANSACTED;
        Session session = client.createSession(isTransacted, isTransacted ? Session.SESSION_TRANSACTED : Session.AUTO_ACKNOWLEDGE);
        String text = setting.text();
        Message message = switch (setting.place()) {
            case TEXT -> session.createTextMessage(text);
            case MAP, MAP_KEY -> session.createMapMessage();
            case STREAM -> session.createStreamMessage();
            default -> session.createMessage();
        };
        switch (setting.place()) {
            case PROPERTY -> message.setStringProperty("p", text);
            case PROPERTY_NAME -> message.setStringProperty(text, "v");
            case MAP -> ((MapMessage) message).setString("k", text);
            case MAP_KEY -> ((MapMessage) message).setString(text, "v");
            case STREAM -> ((StreamMessage) message).writeString(text);
            case CORRELATION_ID -> message.setJMSCorrelationID(text);
            case TYPE -> message.setJMSType(text);
            case GROUP -> message.setStringProperty("JMSXGroupID", text);
            case SELECTOR -> session.createConsumer(session.createTopic(prefix + "-selected"), "p = '" + text + "'");
            case REPLY_TO -> message.setJMSReplyTo(destination(session, setting, prefix + "." + text));
            case TEXT, DESTINATION -> { }
        }
        MessageProducer producer = session.createProducer(null);
        producer.setDeliveryMode(setting.mode() == Mode.NON_PERSISTENT ? DeliveryMode.NON_PERSISTENT : DeliveryMode.PERSISTENT);
        producer.send(destination(session, setting, prefix + "." + (setting.place() == Place.DESTINATION ? text : "a")), message);
        if (isTransacted) {
            session.commit();
        }
    }

    /** Returns whether the broker still confirms a message to another destination. */
    private static boolean isServed(Connection client) {
        try {
            Session session = client.createSession(false, Session.AUTO_ACKNOWLEDGE);
            session.createProducer(session.createTopic("bystander")).send(session.createMessage());
            return true;
        } catch (JMSException error) {
            return false;
        }
    }

    private static Destination destination(Session session, Setting setting, String name) throws JMSException {
        return setting.isTopic() ? session.createTopic(name) : session.createQueue(name);
    }

    private static String describe(Message message) throws JMSException {
        List<String> parts = new ArrayList<>();
        parts.add(message.getJMSDestination() + " " + message.getJMSReplyTo() + " " + message.getJMSCorrelationID() + " "
                + message.getJMSType() + " " + ((ActiveMQMessage) message).getGroupID());
        for (Object name : Collections.list((Enumeration<?>) message.getPropertyNames())) {
            if (!name.toString().startsWith("JMSX")) {
                parts.add(name + "=" + message.getStringProperty(name.toString()));
            }
        }
        if (message instanceof TextMessage text) {
            parts.add(text.getText());
        } else if (message instanceof StreamMessage stream) {
            parts.add(stream.readString());
        } else if (message instanceof MapMessage map) {
            for (Object name : Collections.list((Enumeration<?>) map.getMapNames())) {
                parts.add(name + "=" + map.getString(name.toString()));
            }
        }
        // Corriere puts U+FFFD in the place of half a surrogate pair, and so does the client in a
        // property.
        return parts.toString().replaceAll("[\\p{Cs}\ufffd]+", "\ufffd");
    }
}
