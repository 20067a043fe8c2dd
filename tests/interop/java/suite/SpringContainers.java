package suite;

import static suite.TestContext.assertEquals;
import static suite.TestContext.receiveText;
import static suite.TestContext.text;

import jakarta.jms.ConnectionFactory;
import jakarta.jms.JMSException;
import jakarta.jms.Message;
import jakarta.jms.MessageConsumer;
import jakarta.jms.MessageListener;
import jakarta.jms.Session;
import java.util.ArrayList;
import java.util.List;
import java.util.Set;
import java.util.concurrent.ConcurrentHashMap;
import org.springframework.jms.connection.CachingConnectionFactory;
import org.springframework.jms.connection.JmsTransactionManager;
import org.springframework.jms.core.JmsTemplate;
import org.springframework.jms.listener.DefaultMessageListenerContainer;
import org.springframework.transaction.PlatformTransactionManager;

/**
 * Runs one transacted listener in Spring's containers, with each cache level and transaction
 * manager.
 */
final class SpringContainers {
    static final String NO_DELAY =
            "jms.redeliveryPolicy.initialRedeliveryDelay=0&jms.redeliveryPolicy.redeliveryDelay=0";
    static final String[] TEXTS = Acknowledgements.numbered(6);
    static final List<String> CACHE_LEVELS =
            List.of("CACHE_NONE", "CACHE_CONNECTION", "CACHE_SESSION", "CACHE_CONSUMER", "CACHE_AUTO");

    private SpringContainers() {}

    static void addTo(Suite suite) {
        for (String level : CACHE_LEVELS) {
            String name = "spring_" + level.toLowerCase();
            suite.add(name, context -> runContainer(context, context.factory(NO_DELAY), null, level, 2));
            suite.add(name + "_with_transaction_manager", context -> {
                ConnectionFactory factory = context.factory(NO_DELAY);
                runContainer(context, factory, new JmsTransactionManager(factory), level, 2);
            });
        }
        suite.add("spring_caching_connection_factory", SpringContainers::cachingFactory);
    }

    private static void cachingFactory(TestContext context) throws Exception {
        CachingConnectionFactory factory = new CachingConnectionFactory(context.factory(NO_DELAY));
        factory.setCacheConsumers(false);
        runContainer(context, factory, new JmsTransactionManager(factory), "CACHE_NONE", 2);
        factory.destroy();
    }

    static void runContainer(TestContext context, ConnectionFactory factory, PlatformTransactionManager transactions,
            String cacheLevel, int consumers) throws Exception {
        runContainer(context, factory, factory, transactions, cacheLevel, consumers);
    }

    static void runContainer(TestContext context, ConnectionFactory input, ConnectionFactory output,
            PlatformTransactionManager transactions, String cacheLevel, int consumers) throws Exception {
        JmsTemplate template = new JmsTemplate(output);
        template.setSessionTransacted(true);
        Set<String> seen = ConcurrentHashMap.newKeySet();
        DefaultMessageListenerContainer container = new DefaultMessageListenerContainer();
        container.setConnectionFactory(input);
        container.setDestinationName(context.name());
        container.setSessionTransacted(true);
        container.setTransactionManager(transactions);
        container.setCacheLevelName(cacheLevel);
        container.setConcurrentConsumers(consumers);
        container.setReceiveTimeout(100);
        container.setMessageListener((MessageListener) message -> {
            template.convertAndSend(context.name("out"), body(message));
            failOnce(seen, message);
        });
        context.send(context.name(), TEXTS);
        container.afterPropertiesSet();
        container.start();
        expectEachOutputOnce(context, container::shutdown);
    }

    static void failOnce(Set<String> seen, Message message) {
        if (seen.add(body(message)) && body(message).equals(TEXTS[1])) {
            throw new IllegalStateException("the first attempt fails");
        }
    }

    static String body(Message message) {
        try {
            return text(message);
        } catch (JMSException error) {
            throw new IllegalStateException(error);
        }
    }

    static void expectEachOutputOnce(TestContext context, TestContext.Call stop) throws Exception {
        Session session = context.connect().createSession(true, Session.SESSION_TRANSACTED);
        MessageConsumer output = session.createConsumer(session.createQueue(context.name("out")));
        List<String> texts = new ArrayList<>();
        try {
            while (texts.size() < TEXTS.length) {
                texts.add(receiveText(output));
            }
            session.commit();
        } finally {
            stop.run();
        }
        assertEquals(Set.of(TEXTS), Set.copyOf(texts), "the forwarded messages");
        assertEquals(0, context.browse(context.name()) + context.browse(context.name("out")), "the remaining messages");
    }
}
