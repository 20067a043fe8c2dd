import static java.nio.charset.StandardCharsets.ISO_8859_1;
import static java.nio.charset.StandardCharsets.UTF_8;

import java.io.IOException;
import java.util.ArrayList;
import java.util.List;
import java.util.Map;
import java.util.Random;
import java.util.TreeMap;

/**
 * Generates the STOMP cases of {@link Tolerance}. Each character of a string is one byte on the
 * wire.
 */
final class StompCases {
    private static final List<String> VERSIONS = List.of("1.0", "1.1", "1.2");
    private static final List<String> KINDS = List.of("/queue/", "/topic/");
    /** UTF-8, Latin-1, a truncated character, half of a surrogate pair, and Java's form of NUL. */
    private static final List<String> ENCODINGS = List.of(
            utf8("\u00e9\u540d"), utf8("\ud83d\ude00"), utf8("\ufeff"), "\u00e9", "\u00f0\u009f", "\u00ed\u00a0\u00bd", "\u00c0\u0080");
    /** The headers that each broker chooses itself. */
    private static final List<String> OWN_HEADERS = List.of("message-id", "timestamp", "ack", "content-length", "redelivered",
            "original-destination", "JMSXDeliveryCount", "JMSXGroupID", "JMSXGroupSeq", "JMSXGroupFirstForConsumer", "amq-msg-type", "transformation");

    private static final String UNKNOWN_SETTING = "An unknown setting or an invalid value in `SUBSCRIBE`";
    private static final String CONFIRMED_SEND = "A send with a `receipt`, or in a transaction, without a `persistent` header";

    private final Random random;
    private final List<Tolerance.Case> cases = new ArrayList<>();

    private StompCases(Random random) {
        this.random = random;
    }

    static List<Tolerance.Case> generate(Random random) {
        StompCases generator = new StompCases(random);
        generator.addNames();
        generator.addHeaders();
        generator.addBodies();
        generator.addSubscriptions();
        generator.addSequences();
        return generator.cases;
    }

    private void addNames() {
        List<Tolerance.Oddity> names = Tolerance.names(random);
        for (String name : List.of("a:b", "a\\b", "a,")) {
            names.add(Tolerance.same(name));
        }
        ENCODINGS.forEach(text -> names.add(Tolerance.same("a" + text + "b")));
        for (Tolerance.Oddity name : names) {
            send("{}." + name.text(), "", "body", name.listed());
            send("{}.a", "\nreply-to:{}." + name.text(), "body", name.listed());
            subscribe("{}." + name.text(), "", name.listed());
        }
        // With a repeated member, ActiveMQ's outcome varies from run to run.
        for (String composite : List.of("{}.a,,{}.b", "{}.a,{}.b?x=1")) {
            send(composite, "", "body", null);
            subscribe(composite, "", null);
        }
        send("{}.room?consumer.unknown=1", "", "body", null);
        subscribe("{}.room?consumer.dispatchAsync=false", "", UNKNOWN_SETTING);
        send("{}.*", "", "body", "A send to a wildcard");
        send("{}.>", "", "body", "A send to a wildcard");
        for (String replyTo : List.of("", "/queue/", "/queue/ a", "/topic/a.*")) {
            send("{}.a", "\nreply-to:" + replyTo, "body", null);
        }
        send("{}.a", "\nreply-to:replies", "body", "A `reply-to` without a prefix");
    }

    private void addHeaders() {
        for (String header : List.of("priority:10", "priority:-1", "priority:300", "priority:high", "priority:", "expires:-1",
                "expires:soon", "expires:", "persistent:no", "persistent:0", "persistent:", "timestamp:now", "h:", ":v", "a b:v",
                "a.b-c:v", "h:a:b", "h:C:\\temp", "h:a\\", "h:1\nh:2", "NULL:v", "JMSXGroupID:", "JMSXGroupSeq:x", "JMSXOther:v",
                "correlation-id:", "type:", "content-type:", "amq-msg-type:TEXT", "amq-msg-type:other",
                "message-id:mine", "subscription:s", "redelivered:maybe", "transaction:unknown", "no colon",
                "h:" + "v".repeat(9_000))) {
            send("{}.a", "\n" + header, "body", null);
        }
        for (String text : ENCODINGS) {
            send("{}.a", "\n" + Tolerance.pick(random, List.of("h:", "correlation-id:", "type:")) + "a" + text + "b", "body", null);
            send("{}.a", "\na" + text + "b:v", "body", null);
        }
        for (String value : List.of("TRUE", "yes", "1")) {
            send("{}.a", "\npersistent:" + value, "body", "`persistent:1`, `yes` or `TRUE`");
        }
        send("{}.a", "\nreceipt:kept", "body", CONFIRMED_SEND);
        send("{}.a", "\nJMS_AMQP_NATIVE:true", "body", "A `JMS_AMQP_*` header");
        send("{}.a", "\ntransformation:unknown", "body", "A `transformation` header");
        send("{}.a", "\nAMQ_SCHEDULED_DELAI:1", "body", "An unknown `AMQ_SCHEDULED_*` header");
    }

    private void addBodies() {
        List<String> bodies = new ArrayList<>(ENCODINGS);
        bodies.addAll(List.of("", "\n", "\r\n\r\n", Tolerance.mix(random, ENCODINGS), Tolerance.mix(random, ENCODINGS)));
        for (String body : bodies) {
            String length = "\ncontent-length:" + body.length();
            for (String headers : List.of("", length, length + "\namq-msg-type:text")) {
                send("{}.a", headers, body, null);
            }
        }
        send("{}.a", "\ncontent-length:3\namq-msg-type:text", "a\0b", null);
    }

    private void addSubscriptions() {
        for (String header : List.of("ack:", "selector:", "selector:a ==", "activemq.prefetchSize:100000", "durable:true")) {
            subscribe("{}.a", "\n" + header, null);
        }
        for (String header : List.of("ack:manual", "ack:CLIENT", "browser:no", "activemq.exclusive:yes", "activemq.prefetchSize:0",
                "activemq.priority:1000", "activemq.prefetchsize:1")) {
            subscribe("{}.a", "\n" + header, UNKNOWN_SETTING);
        }
        subscribe("{}.a", "\ntransformation:unknown", "A `transformation` header");
    }

    /**
     * Adds a case in which a client sends one message. {@code {}} stands for the kind and the
     * prefix of a destination.
     */
    private void send(String name, String headers, String body, String listed) {
        String version = Tolerance.pick(random, VERSIONS);
        String kind = kindFor(name);
        boolean isTransacted = !headers.contains("transaction") && random.nextInt(4) == 0;
        String start = "SEND\ndestination:" + name + headers + (isTransacted ? "\ntransaction:t" : "")
                + (random.nextBoolean() ? "\nreceipt:odd" : "");
        // The brokers' defaults differ for a confirmed send, so the other cases name the mode.
        String otherMode = start.contains("\nreceipt:") || start.contains("\ntransaction:") ? "\npersistent:false" : "";
        boolean keepsMode = headers.contains("persistent") || CONFIRMED_SEND.equals(listed);
        String head = start + (keepsMode ? "" : random.nextBoolean() ? "\npersistent:true" : otherMode);
        cases.add(new Tolerance.Case("STOMP " + version + " " + kind + " " + head + "\n\n" + body, listed, (target, prefix) -> {
            try (StompPeer observer = new StompPeer(target.stomp(), "1.2"); StompPeer client = new StompPeer(target.stomp(), version)) {
                observer.request("SUBSCRIBE\nid:s\ndestination:" + kind + prefix + ".>", "");
                // ActiveMQ copies a message for a wildcard only to the destinations that exist.
                observer.request("SEND\ndestination:" + kind + prefix + ".existing", "first");
                if (isTransacted) {
                    client.write("BEGIN\ntransaction:t", "");
                }
                client.write(head.replace("{}", kind + prefix), body);
                if (isTransacted) {
                    client.request("COMMIT\ntransaction:t", "");
                }
                boolean survives = client.isServed();
                observer.request("SEND\ndestination:" + kind + prefix + ".end", Tolerance.END);
                List<String> delivered = describe(observer.messagesBefore(Tolerance.END));
                delivered.removeIf(message -> message.endsWith("first"));
                return new Tolerance.Outcome(delivered, survives, client.errors);
            }
        }));
    }

    /** Adds a case in which a client subscribes, and another sends to the same name. */
    private void subscribe(String name, String headers, String listed) {
        String version = Tolerance.pick(random, VERSIONS);
        String kind = kindFor(name);
        cases.add(new Tolerance.Case("STOMP " + version + " " + kind + " SUBSCRIBE " + name + headers, listed, (target, prefix) -> {
            try (StompPeer sender = new StompPeer(target.stomp(), version); StompPeer client = new StompPeer(target.stomp(), version)) {
                String destination = "\ndestination:" + name.replace("{}", kind + prefix);
                client.write("SUBSCRIBE\nid:s" + destination + headers, "");
                client.request("SUBSCRIBE\nid:end\ndestination:" + kind + prefix + "-end", "");
                boolean survives = client.isServed();
                sender.write("SEND" + destination, "body");
                sender.isServed();
                try (StompPeer last = new StompPeer(target.stomp(), version)) {
                    last.request("SEND\ndestination:" + kind + prefix + "-end", Tolerance.END);
                }
                List<String> bodies = client.messagesBefore(Tolerance.END).stream().map(StompPeer.Frame::body).toList();
                return new Tolerance.Outcome(bodies, survives, client.errors);
            }
        }));
    }

    /**
     * ActiveMQ gives a subscriber of several topics only one of the copies for a composite
     * destination.
     */
    private String kindFor(String name) {
        return name.contains(",{}") ? "/queue/" : Tolerance.pick(random, KINDS);
    }

    private void addSequences() {
        for (String steps : List.of("ACK 2,ACK 0", "ACK 1,ACK 1", "NACK 0,NACK 0", "ACK 0,NACK 0", "NACK 0,ACK 0",
                "UNSUBSCRIBE,ACK 1", "UNSUBSCRIBE,NACK 0", "UNSUBSCRIBE,UNSUBSCRIBE", "CONNECT,ACK 1", "COMMIT", "ABORT", "SEND t",
                "BEGIN,BEGIN,SEND t,COMMIT", "BEGIN,SEND t,COMMIT,COMMIT", "BEGIN,SEND t,ABORT,COMMIT", "BEGIN,COMMIT,SEND t",
                "BEGIN,COMMIT,ACK 1 t", "BEGIN,ACK 2 t,ACK 0 t,SEND t,COMMIT", "BEGIN,ACK 1 t,COMMIT,ACK 1")) {
            // STOMP 1.0 has no NACK.
            List<String> versions = steps.contains("NACK") ? VERSIONS.subList(1, 3) : VERSIONS;
            sequence(steps, Tolerance.pick(random, versions), "client", null);
            sequence(steps, Tolerance.pick(random, versions), "client-individual", null);
        }
        sequence("ACK 1,NACK 2", Tolerance.pick(random, VERSIONS), "auto", null);
        sequence("SUBSCRIBE", Tolerance.pick(random, VERSIONS), "client", "A second `SUBSCRIBE` with the same `id`");
        sequence("BEGIN,ACK 2 t,ACK 0 t,COMMIT", "1.1", "client", null);
        sequence("NACK 2", "1.2", "client", "`NACK` with `ack:client`");
        sequence("BEGIN,SEND t,MISADDRESSED t,COMMIT", "1.2", "client", "`COMMIT` after a refused frame");
        sequence("BEGIN,ACK 1 t,MISADDRESSED t,COMMIT", "1.2", "client", "`COMMIT` after a refused frame");
        for (int count = 0; count < 20; count++) {
            List<String> steps = new ArrayList<>();
            for (int length = 2 + random.nextInt(7); length > 0; length--) {
                String ack = "ACK " + random.nextInt(4);
                steps.add(Tolerance.pick(random, List.of(ack, ack, ack, "UNSUBSCRIBE", "CONNECT", "BEGIN", "SEND t", "COMMIT", "ABORT")));
            }
            String mode = Tolerance.pick(random, List.of("client", "client-individual"));
            sequence(String.join(",", steps), Tolerance.pick(random, VERSIONS), mode, null);
        }
    }

    /**
     * Adds a case in which a client receives four messages and then takes {@code steps}. It
     * delivers what stays in the queue.
     */
    private void sequence(String steps, String version, String mode, String listed) {
        String receipt = random.nextBoolean() ? "\nreceipt:odd" : "";
        cases.add(new Tolerance.Case("STOMP " + version + " ack:" + mode + " " + steps + receipt, listed, (target, prefix) -> {
            String queue = "\ndestination:/queue/" + prefix;
            String subscribe = "SUBSCRIBE\nid:s\nack:" + mode + queue;
            try (StompPeer observer = new StompPeer(target.stomp(), "1.2")) {
                StompPeer client = new StompPeer(target.stomp(), version);
                boolean survives;
                try (client) {
                    for (String body : List.of("0", "1", "2", "3")) {
                        client.request("SEND" + queue, body);
                    }
                    client.request(subscribe, "");
                    client.messagesBefore("3");
                    for (String step : steps.split(",")) {
                        String[] words = step.split(" ");
                        String head = switch (words[0]) {
                            case "ACK", "NACK" -> words[0] + identify(client.messages.get(Integer.parseInt(words[1])), version);
                            case "SUBSCRIBE" -> subscribe;
                            case "UNSUBSCRIBE" -> "UNSUBSCRIBE\nid:s";
                            case "SEND" -> "SEND" + queue + ".sent";
                            case "MISADDRESSED" -> "SEND";
                            case "CONNECT" -> "CONNECT";
                            default -> words[0] + "\ntransaction:t";
                        };
                        client.write(head + (step.endsWith(" t") ? "\ntransaction:t" : "") + receipt, "");
                    }
                    survives = client.isServed();
                }
                List<String> remaining = remaining(observer, queue);
                remaining(observer, queue + ".sent").forEach(body -> remaining.add("sent"));
                return new Tolerance.Outcome(remaining, survives, client.errors);
            }
        }));
    }

    private static String identify(StompPeer.Frame message, String version) {
        String id = message.headers().get("message-id");
        return switch (version) {
            case "1.0" -> "\nmessage-id:" + id;
            case "1.1" -> "\nsubscription:s\nmessage-id:" + id;
            default -> "\nid:" + message.headers().getOrDefault("ack", id);
        };
    }

    private static List<String> remaining(StompPeer observer, String queue) throws IOException {
        observer.messages.clear();
        observer.request("SEND" + queue, Tolerance.END);
        observer.request("SUBSCRIBE\nid:" + queue.length() + queue, "");
        return new ArrayList<>(observer.messagesBefore(Tolerance.END).stream().map(StompPeer.Frame::body).sorted().toList());
    }

    private static List<String> describe(List<StompPeer.Frame> messages) {
        List<String> descriptions = new ArrayList<>();
        for (StompPeer.Frame message : messages) {
            Map<String, String> headers = new TreeMap<>(message.headers());
            headers.keySet().removeAll(OWN_HEADERS);
            // ActiveMQ repeats these values, which mean that the header is not set.
            headers.remove("reply-to", "");
            headers.replace("expires", "-1", "0");
            // Decoders differ in how many U+FFFD they put in the place of an invalid sequence.
            descriptions.add(headers.toString().replaceAll("(" + utf8("\ufffd") + ")+", "?") + message.body());
        }
        descriptions.sort(null);
        return descriptions;
    }

    private static String utf8(String text) {
        return new String(text.getBytes(UTF_8), ISO_8859_1);
    }
}
