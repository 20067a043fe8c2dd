package suite;

import java.util.ArrayList;
import java.util.LinkedHashMap;
import java.util.List;
import java.util.Map;
import java.util.concurrent.ExecutionException;
import java.util.concurrent.FutureTask;
import java.util.concurrent.TimeUnit;
import java.util.concurrent.TimeoutException;

/**
 * A broker compatibility suite for the ActiveMQ client. Prints {@code ok NAME} or {@code FAILED
 * NAME:
 * reason} for each case, and exits with a non-zero status if any case fails.
 *
 * <p>Usage: {@code java suite.CurrentSuite URL [--peer corriere|activemq]
 * [--dead-letters individual|shared] [--priorities on|off] [CASE...]}. The options select the
 * expected behaviour where brokers differ.
 */
final class Suite {
    private static final long CASE_TIMEOUT_SECONDS = 120;

    interface Case {
        void run(TestContext context) throws Exception;
    }

    private final Map<String, Case> cases = new LinkedHashMap<>();

    void add(String name, Case test) {
        if (cases.put(name, test) != null) {
            throw new IllegalArgumentException("duplicate case name: " + name);
        }
    }

    /** Runs the cases that the command line selects, and exits. */
    void runAndExit(String[] arguments) {
        List<String> names = new ArrayList<>();
        BrokerUnderTest broker;
        try {
            broker = BrokerUnderTest.read(arguments, names);
        } catch (IllegalArgumentException error) {
            System.err.println(error.getMessage());
            System.exit(2);
            return;
        }
        // Exit explicitly, because a hung connection may leave client threads running.
        System.exit(run(broker, names) ? 0 : 1);
    }

    private boolean run(BrokerUnderTest broker, List<String> names) {
        for (String name : names) {
            if (!cases.containsKey(name)) {
                System.err.println("unknown case " + name + "; available cases: " + cases.keySet());
                return false;
            }
        }
        boolean passed = true;
        for (Map.Entry<String, Case> entry : cases.entrySet()) {
            if (names.isEmpty() || names.contains(entry.getKey())) {
                passed &= run(entry.getKey(), entry.getValue(), broker);
            }
        }
        return passed;
    }

    private static boolean run(String name, Case test, BrokerUnderTest broker) {
        FutureTask<Void> task = new FutureTask<>(() -> {
            try (TestContext context = new TestContext(broker, name)) {
                test.run(context);
            }
            return null;
        });
        Thread thread = new Thread(task, name);
        thread.setDaemon(true);
        thread.start();
        try {
            task.get(CASE_TIMEOUT_SECONDS, TimeUnit.SECONDS);
            System.out.println("ok " + name);
            return true;
        } catch (ExecutionException error) {
            System.out.println("FAILED " + name + ": " + oneLine(error.getCause()));
            error.getCause().printStackTrace();
        } catch (TimeoutException error) {
            System.out.println("FAILED " + name + ": timed out after " + CASE_TIMEOUT_SECONDS + " s");
            for (StackTraceElement at : thread.getStackTrace()) {
                System.err.println("    at " + at);
            }
        } catch (InterruptedException error) {
            System.out.println("FAILED " + name + ": interrupted");
        }
        return false;
    }

    private static String oneLine(Throwable error) {
        String text = error instanceof Failure ? error.getMessage() : error.toString();
        return text.replace('\n', ' ');
    }
}
