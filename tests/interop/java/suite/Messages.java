package suite;

import static suite.TestContext.assertTrue;
import static suite.TestContext.assertEquals;
import static suite.TestContext.receiveNext;
import static suite.TestContext.text;

import jakarta.jms.BytesMessage;
import jakarta.jms.Connection;
import jakarta.jms.DeliveryMode;
import jakarta.jms.MapMessage;
import jakarta.jms.Message;
import jakarta.jms.MessageConsumer;
import jakarta.jms.MessageProducer;
import jakarta.jms.ObjectMessage;
import jakarta.jms.Queue;
import jakarta.jms.Session;
import jakarta.jms.StreamMessage;
import jakarta.jms.TextMessage;
import java.io.Serializable;
import java.util.Arrays;
import java.util.Collections;
import java.util.Enumeration;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.Random;

/** Tests that bodies, headers and properties arrive unchanged. */
final class Messages {
    /** The client switches string encodings at lengths 8191 and 32767. */
    private static final List<String> TEXTS = List.of(
            "", "plain", "Grüße, \u5b57\u8282\u6d88\u606f", "an emoji \ud83d\ude00 and a NUL \u0000 within",
            "x".repeat(8_190), "y".repeat(8_191), "\u00e9".repeat(40_000));

    private Messages() {}

    static void addTo(Suite suite) {
        suite.add("texts", context -> texts(new Channel(context, "")));
        suite.add("maps", context -> maps(new Channel(context, "")));
        suite.add("streams", context -> streams(new Channel(context, "")));
        suite.add("bytes", context -> bytes(new Channel(context, "")));
        suite.add("objects", context -> objects(new Channel(context, "")));
        suite.add("messages_without_a_body", Messages::withoutBody);
        suite.add("compressed_bodies", Messages::compressed);
        suite.add("properties", Messages::properties);
        suite.add("headers", Messages::headers);
        suite.add("non_persistent_messages", Messages::nonPersistent);
        suite.add("expired_messages_do_not_arrive", Messages::expired);
        suite.add("priorities", Messages::priorities);
        suite.add("large_messages", Messages::large);
        suite.add("many_small_messages_stay_ordered", Messages::many);
    }

    /** A producer and a consumer for this case's queue, on separate connections. */
    private static final class Channel {
        final Session session;
        final MessageProducer producer;
        final MessageConsumer consumer;

        Channel(TestContext context, String options) throws Exception {
            session = context.connect(options).createSession(false, Session.AUTO_ACKNOWLEDGE);
            producer = session.createProducer(session.createQueue(context.name()));
            Session receiverSession = context.connect().createSession(false, Session.AUTO_ACKNOWLEDGE);
            consumer = receiverSession.createConsumer(receiverSession.createQueue(context.name()));
        }

        <M extends Message> M roundTrip(M message, Class<M> type) throws Exception {
            producer.send(message);
            Message received = receiveNext(consumer);
            assertTrue(type.isInstance(received), "expected a " + type.getSimpleName() + ", not " + received);
            assertEquals(message.getJMSMessageID(), received.getJMSMessageID(), "JMSMessageID");
            return type.cast(received);
        }
    }

    private static void texts(Channel channel) throws Exception {
        for (String text : TEXTS) {
            TextMessage received = channel.roundTrip(channel.session.createTextMessage(text), TextMessage.class);
            assertTrue(text.equals(received.getText()), "text of length " + text.length() + " was corrupted");
        }
        TextMessage none = channel.roundTrip(channel.session.createTextMessage(), TextMessage.class);
        assertEquals(null, none.getText(), "a text that was never set");
    }

    private static void maps(Channel channel) throws Exception {
        MapMessage message = channel.session.createMapMessage();
        message.setBoolean("boolean", true);
        message.setByte("byte", Byte.MIN_VALUE);
        message.setShort("short", Short.MAX_VALUE);
        message.setChar("char", '\u5b57');
        message.setInt("int", Integer.MIN_VALUE);
        message.setLong("long", Long.MAX_VALUE);
        message.setFloat("float", Float.MIN_VALUE);
        message.setDouble("double", -0.0);
        message.setString("string", "字节");
        message.setString("long string", "z".repeat(40_000));
        message.setBytes("bytes", new byte[] {0, -1, 127});
        message.setObject("null", null);
        MapMessage received = channel.roundTrip(message, MapMessage.class);
        assertEquals(content(message), content(received), "the map");
        assertEquals('\u5b57', received.getChar("char"), "the char");
        MapMessage empty = channel.roundTrip(channel.session.createMapMessage(), MapMessage.class);
        assertTrue(!empty.getMapNames().hasMoreElements(), "empty map arrived with entries");
    }

    private static Map<String, Object> content(MapMessage message) throws Exception {
        Map<String, Object> content = new HashMap<>();
        for (Object name : Collections.list((Enumeration<?>) message.getMapNames())) {
            Object value = message.getObject((String) name);
            content.put((String) name, value instanceof byte[] ? Arrays.toString((byte[]) value) : value);
        }
        return content;
    }

    private static void streams(Channel channel) throws Exception {
        StreamMessage message = channel.session.createStreamMessage();
        message.writeString("ActiveMQ stream Message!");
        message.writeBoolean(false);
        message.writeByte((byte) -7);
        message.writeShort((short) 300);
        message.writeChar('c');
        message.writeInt(1 << 30);
        message.writeLong(1_234_567_890L);
        message.writeFloat(1.5f);
        message.writeDouble(Math.PI);
        message.writeBytes(new byte[] {1, 2, 3});
        message.writeObject(null);
        message.writeString("w".repeat(40_000));
        StreamMessage received = channel.roundTrip(message, StreamMessage.class);
        assertEquals("ActiveMQ stream Message!", received.readString(), "the string");
        assertEquals(false, received.readBoolean(), "the boolean");
        assertEquals((byte) -7, received.readByte(), "the byte");
        assertEquals((short) 300, received.readShort(), "the short");
        assertEquals('c', received.readChar(), "the char");
        assertEquals(1 << 30, received.readInt(), "the int");
        assertEquals(1_234_567_890L, received.readLong(), "the long");
        assertEquals(1.5f, received.readFloat(), "the float");
        assertEquals(Math.PI, received.readDouble(), "the double");
        assertEquals(new byte[] {1, 2, 3}, received.readObject(), "the bytes");
        assertEquals(null, received.readObject(), "the null");
        assertEquals(40_000, received.readString().length(), "the length of the long string");
        TestContext.assertThrows(jakarta.jms.MessageEOFException.class, "reading past the end", received::readObject);
    }

    private static void bytes(Channel channel) throws Exception {
        for (int length : new int[] {0, 1, 255, 65_536, 300_000}) {
            byte[] content = new byte[length];
            new Random(length).nextBytes(content);
            BytesMessage message = channel.session.createBytesMessage();
            message.writeBytes(content);
            BytesMessage received = channel.roundTrip(message, BytesMessage.class);
            assertEquals((long) length, received.getBodyLength(), "the length");
            byte[] actual = new byte[length];
            assertEquals(length, received.readBytes(actual), "the number of bytes read");
            assertTrue(Arrays.equals(content, actual), length + " bytes were corrupted");
        }
    }

    /** A serializable payload with a nested collection. */
    static final class Person implements Serializable {
        private static final long serialVersionUID = 1;
        private final String name;
        private final List<Integer> numbers;

        Person(String name, Integer... numbers) {
            this.name = name;
            this.numbers = List.of(numbers);
        }
    }

    private static void objects(Channel channel) throws Exception {
        ObjectMessage received =
                channel.roundTrip(channel.session.createObjectMessage(new Person("Söhne", 1, 2)), ObjectMessage.class);
        Person person = (Person) received.getObject();
        assertEquals("Söhne", person.name, "the name");
        assertEquals(List.of(1, 2), person.numbers, "the numbers");
        ObjectMessage none = channel.roundTrip(channel.session.createObjectMessage(), ObjectMessage.class);
        assertEquals(null, none.getObject(), "an object that was never set");
    }

    private static void withoutBody(TestContext context) throws Exception {
        Channel channel = new Channel(context, "");
        Message message = channel.session.createMessage();
        message.setStringProperty("only", "a property");
        Message received = channel.roundTrip(message, Message.class);
        assertEquals("a property", received.getStringProperty("only"), "the property");
        assertTrue(!(received instanceof TextMessage || received instanceof BytesMessage), "unexpected message type: " + received);
    }

    private static void compressed(TestContext context) throws Exception {
        Channel channel = new Channel(context, "jms.useCompression=true");
        texts(channel);
        maps(channel);
        streams(channel);
        bytes(channel);
        objects(channel);
    }

    private static void properties(TestContext context) throws Exception {
        Channel channel = new Channel(context, "");
        Message message = channel.session.createTextMessage("with properties");
        message.setBooleanProperty("aBoolean", true);
        message.setByteProperty("aByte", Byte.MAX_VALUE);
        message.setShortProperty("aShort", Short.MIN_VALUE);
        message.setIntProperty("anInt", Integer.MAX_VALUE);
        message.setLongProperty("aLong", Long.MIN_VALUE);
        message.setFloatProperty("aFloat", Float.NaN);
        message.setDoubleProperty("aDouble", Double.MIN_VALUE);
        // No emoji, because the client itself decodes surrogate pairs in properties incorrectly.
        message.setStringProperty("aString", "Grüße, \u5b57\u8282");
        message.setStringProperty("aLongString", "p".repeat(20_000));
        message.setStringProperty("anEmptyString", "");
        message.setObjectProperty("aNull", null);
        Message received = channel.roundTrip(message, Message.class);
        Map<String, Object> expected = new HashMap<>();
        Map<String, Object> actual = new HashMap<>();
        for (Object name : Collections.list((Enumeration<?>) message.getPropertyNames())) {
            expected.put((String) name, message.getObjectProperty((String) name));
        }
        for (Object name : Collections.list((Enumeration<?>) received.getPropertyNames())) {
            // The client adds this property on delivery.
            if (!name.equals("JMSXDeliveryCount")) {
                actual.put((String) name, received.getObjectProperty((String) name));
            }
        }
        expected.remove("JMSXDeliveryCount");
        assertEquals(expected.keySet(), actual.keySet(), "the names of the properties");
        for (String name : expected.keySet()) {
            assertEquals(expected.get(name), actual.get(name), "the property " + name);
        }
        assertTrue(actual.size() >= 10, "only " + actual.keySet() + " were received");
    }

    private static void headers(TestContext context) throws Exception {
        Channel channel = new Channel(context, "");
        Queue replies = channel.session.createQueue(context.name("replies"));
        TextMessage message = channel.session.createTextMessage("with headers");
        message.setJMSCorrelationID("correlation 字");
        message.setJMSReplyTo(replies);
        message.setJMSType("a type");
        message.setStringProperty("JMSXGroupID", "a group");
        message.setIntProperty("JMSXGroupSeq", 3);
        channel.producer.setPriority(7);
        channel.producer.setTimeToLive(3_600_000);
        long before = System.currentTimeMillis();
        TextMessage received = channel.roundTrip(message, TextMessage.class);
        assertEquals("correlation 字", received.getJMSCorrelationID(), "JMSCorrelationID");
        assertEquals(replies, received.getJMSReplyTo(), "JMSReplyTo");
        assertEquals("a type", received.getJMSType(), "JMSType");
        assertEquals("a group", received.getStringProperty("JMSXGroupID"), "JMSXGroupID");
        assertEquals(3, received.getIntProperty("JMSXGroupSeq"), "JMSXGroupSeq");
        assertEquals(7, received.getJMSPriority(), "JMSPriority");
        assertEquals(DeliveryMode.PERSISTENT, received.getJMSDeliveryMode(), "JMSDeliveryMode");
        assertEquals(channel.session.createQueue(context.name()), received.getJMSDestination(), "JMSDestination");
        assertEquals(message.getJMSTimestamp(), received.getJMSTimestamp(), "JMSTimestamp");
        assertTrue(received.getJMSTimestamp() >= before, "JMSTimestamp is before the send");
        assertEquals(message.getJMSTimestamp() + 3_600_000, received.getJMSExpiration(), "JMSExpiration");
        TestContext.assertDeliveryCount(received, 1);
    }

    private static void nonPersistent(TestContext context) throws Exception {
        Channel channel = new Channel(context, "");
        channel.producer.setDeliveryMode(DeliveryMode.NON_PERSISTENT);
        TextMessage received = channel.roundTrip(channel.session.createTextMessage("light"), TextMessage.class);
        assertEquals(DeliveryMode.NON_PERSISTENT, received.getJMSDeliveryMode(), "JMSDeliveryMode");
    }

    private static void expired(TestContext context) throws Exception {
        Session session = context.session();
        MessageProducer producer = session.createProducer(session.createQueue(context.name()));
        producer.setTimeToLive(1);
        Message old = session.createTextMessage("old");
        producer.send(old);
        producer.setTimeToLive(0);
        producer.send(session.createTextMessage("fresh"));
        while (System.currentTimeMillis() <= old.getJMSExpiration()) {
            Thread.sleep(1);
        }
        List<Message> received = context.drain(context.name());
        assertEquals(1, received.size(), "the number of messages");
        assertEquals("fresh", text(received.get(0)), "remaining message");
    }

    private static void priorities(TestContext context) throws Exception {
        Session session = context.session();
        MessageProducer producer = session.createProducer(session.createQueue(context.name()));
        for (int priority : new int[] {1, 9, 4, 9}) {
            producer.setPriority(priority);
            producer.send(session.createTextMessage("priority " + priority));
        }
        StringBuilder order = new StringBuilder();
        for (Message message : context.drain(context.name())) {
            order.append(message.getJMSPriority());
        }
        assertEquals(context.broker.honoursPriorities ? "9941" : "1949", order.toString(), "the order");
    }

    private static void large(TestContext context) throws Exception {
        Channel channel = new Channel(context, "");
        int length = 10 << 20;
        byte[] content = new byte[length];
        new Random(1).nextBytes(content);
        BytesMessage message = channel.session.createBytesMessage();
        message.writeBytes(content);
        byte[] actual = new byte[length];
        channel.roundTrip(message, BytesMessage.class).readBytes(actual);
        assertTrue(Arrays.equals(content, actual), "10 MiB bytes body was corrupted");
        String text = "0123456789abcdef".repeat(length / 16);
        TextMessage received = channel.roundTrip(channel.session.createTextMessage(text), TextMessage.class);
        assertTrue(text.equals(received.getText()), "10 MiB text body was corrupted");
    }

    private static void many(TestContext context) throws Exception {
        int count = 20_000;
        Channel channel = new Channel(context, "");
        Connection connection = context.connect();
        Thread sender = new Thread(() -> {
            try {
                Session session = connection.createSession(false, Session.AUTO_ACKNOWLEDGE);
                MessageProducer producer = session.createProducer(session.createQueue(context.name()));
                producer.setDeliveryMode(DeliveryMode.NON_PERSISTENT);
                for (int number = 0; number < count; number++) {
                    Message message = session.createMessage();
                    message.setIntProperty("number", number);
                    producer.send(message);
                }
            } catch (Exception error) {
                error.printStackTrace();
            }
        });
        sender.setDaemon(true);
        sender.start();
        for (int number = 0; number < count; number++) {
            assertEquals(number, receiveNext(channel.consumer).getIntProperty("number"), "the next number");
        }
        sender.join();
    }
}
