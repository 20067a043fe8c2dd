import java.util.ArrayList;
import java.util.List;
import java.util.Random;
import java.util.Set;
import java.util.TreeSet;
import org.apache.activemq.broker.BrokerService;
import org.apache.activemq.broker.region.policy.PolicyEntry;
import org.apache.activemq.broker.region.policy.PolicyMap;

/**
 * Sends generated odd input to an embedded ActiveMQ and to Corriere, and compares what happens.
 *
 * <p>The arguments are Corriere's OpenWire and STOMP URLs, a seed and a number of rounds. A round
 * tries each oddity once, in a random setting. Prints {@code listed <input>} for each kind of input
 * that differs on purpose, and {@code unexpected} with the details of any other difference.
 */
public final class Tolerance {
    static final int TIMEOUT_MILLIS = 60_000;
    /**
     * The body of the message that follows all others to an observer, so that no case waits for a
     * timeout.
     */
    static final String END = "end";

    record Target(String openWire, String stomp) {}

    record Outcome(List<String> delivered, boolean survives, List<String> errors) {}

    /**
     * Input that Corriere treats differently on purpose is {@code listed} under that name on the
     * compatibility page.
     */
    record Oddity(String text, String listed) {}

    interface Script {
        /** Uses only destinations whose names start with {@code prefix}. */
        Outcome run(Target target, String prefix) throws Exception;
    }

    record Case(String description, String listed, Script script) {}

    public static void main(String[] arguments) throws Exception {
        BrokerService broker = startActiveMq();
        Target activeMq = new Target(url(broker, 0), url(broker, 1));
        Target corriere = new Target(arguments[0], arguments[1]);
        Random random = new Random(Long.parseLong(arguments[2]));
        Set<String> listed = new TreeSet<>();
        int count = 0;
        for (int round = 0; round < Integer.parseInt(arguments[3]); round++) {
            List<Case> cases = new ArrayList<>(StompCases.generate(random));
            cases.addAll(OpenWireCases.generate(random));
            for (Case next : cases) {
                String prefix = "case" + ++count;
                Outcome expected = run(next, activeMq, prefix);
                Outcome actual = run(next, corriere, prefix);
                if (isAsTolerant(actual, expected)) {
                    continue;
                }
                // Even input that is refused on purpose must not end the connection.
                if (next.listed() != null && actual.survives()) {
                    listed.add(next.listed());
                } else if (isOnlyStricterAboutAcks(actual, expected)) {
                    listed.add("A late or repeated `ACK` or `NACK`");
                } else {
                    System.out.println("unexpected " + printable(next.description()));
                    System.out.println("  ActiveMQ: " + printable(expected.toString()));
                    System.out.println("  Corriere: " + printable(actual.toString()));
                }
            }
        }
        listed.forEach(input -> System.out.println("listed " + input));
        System.err.println(count + " cases");
        System.exit(0);
    }

    private static Outcome run(Case next, Target target, String prefix) {
        try {
            return next.script().run(target, prefix);
        } catch (Exception error) {
            System.err.println(printable(next.description()) + " has failed on " + target);
            error.printStackTrace();
            System.exit(1);
            throw new AssertionError(error);
        }
    }

    /**
     * Corriere may accept what ActiveMQ refuses, but must otherwise deliver the same and complain
     * no more.
     */
    private static boolean isAsTolerant(Outcome corriere, Outcome activeMq) {
        if (!activeMq.survives()) {
            return true;
        }
        if (!corriere.survives()) {
            return false;
        }
        if (activeMq.errors().isEmpty()) {
            return corriere.errors().isEmpty() && corriere.delivered().equals(activeMq.delivered());
        }
        return corriere.delivered().equals(activeMq.delivered())
                || (corriere.errors().isEmpty() && activeMq.delivered().isEmpty());
    }

    /** Whether ActiveMQ reports such a frame depends on the STOMP version and on timing. */
    private static boolean isOnlyStricterAboutAcks(Outcome corriere, Outcome activeMq) {
        return corriere.survives() && corriere.delivered().equals(activeMq.delivered())
                && corriere.errors().stream().allMatch(error -> error.endsWith("is not awaiting an acknowledgement"));
    }

    private static BrokerService startActiveMq() throws Exception {
        BrokerService broker = new BrokerService();
        broker.setPersistent(false);
        broker.setUseJmx(false);
        broker.setUseShutdownHook(false);
        broker.setAdvisorySupport(false);
        // A queue then dispatches a message before it confirms it, so END cannot overtake it in
        // another queue.
        PolicyEntry policy = new PolicyEntry();
        policy.setOptimizedDispatch(true);
        PolicyMap policies = new PolicyMap();
        policies.setDefaultEntry(policy);
        broker.setDestinationPolicy(policies);
        broker.addConnector("tcp://127.0.0.1:0");
        broker.addConnector("stomp://127.0.0.1:0?transport.tcpNoDelay=true");
        broker.start();
        broker.waitUntilStarted();
        return broker;
    }

    private static String url(BrokerService broker, int connector) throws Exception {
        return "tcp://127.0.0.1:" + broker.getTransportConnectors().get(connector).getConnectUri().getPort();
    }

    static Oddity same(String text) {
        return new Oddity(text, null);
    }

    static <T> T pick(Random random, List<T> choices) {
        return choices.get(random.nextInt(choices.size()));
    }

    /** Joins up to four random {@code pieces}. */
    static String mix(Random random, List<String> pieces) {
        StringBuilder text = new StringBuilder();
        for (int count = 1 + random.nextInt(4); count > 0; count--) {
            text.append(pick(random, pieces));
        }
        return text.toString();
    }

    /** The ends of destination names, in ASCII, for both protocols. */
    static List<Oddity> names(Random random) {
        List<Oddity> names = new ArrayList<>();
        for (String name : List.of("room?x=1", "room?", "room?x", "room?x=1&x=2", "room?consumer.prefetchSize=5&x=1", "a b",
                "room ", "a/b", "/a/", "a..b", "a*b", "a>", "#", "+", "%2C", "a=b&c", "a;b", "{a}", "$a", "'a'", "a@b.c")) {
            names.add(same(name));
        }
        for (int count = 0; count < 5; count++) {
            names.add(same("a" + mix(random, List.of("b", ".c", "/", " d", "-", "*e", "%", "#", "$", "(", "\"", "|", "~"))));
        }
        for (String name : List.of("a\tb", "a\u0001b", "a\u007fb")) {
            names.add(new Oddity(name, "A name with a control character"));
        }
        names.add(new Oddity("http://example.org/feed", "A name with `://`"));
        names.add(new Oddity("n".repeat(1_100), "A name of more than 1,024 bytes"));
        names.add(new Oddity("$corriere.a", "A name with `$corriere.`"));
        names.add(new Oddity("a.>.b", "A name with `>` before its last segment"));
        return names;
    }

    private static String printable(String text) {
        StringBuilder result = new StringBuilder();
        for (char unit : text.replaceAll("(.)\\1{20,}", "$1$1$1...").toCharArray()) {
            result.append(unit >= ' ' && unit <= '~' ? String.valueOf(unit) : String.format("<%x>", (int) unit));
        }
        return result.substring(0, Math.min(result.length(), 600));
    }
}
