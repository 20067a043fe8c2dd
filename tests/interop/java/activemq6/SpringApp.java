import jakarta.jms.ConnectionFactory;
import jakarta.jms.Message;
import jakarta.jms.TextMessage;
import java.util.Collections;
import java.util.Enumeration;
import java.util.concurrent.CountDownLatch;
import java.util.concurrent.TimeUnit;
import org.apache.activemq.ActiveMQConnectionFactory;
import org.springframework.context.annotation.AnnotationConfigApplicationContext;
import org.springframework.context.annotation.Bean;
import org.springframework.jms.annotation.JmsListener;
import org.springframework.jms.annotation.JmsListenerAnnotationBeanPostProcessor;
import org.springframework.jms.config.DefaultJmsListenerContainerFactory;
import org.springframework.jms.config.JmsListenerEndpointRegistry;
import org.springframework.jms.connection.CachingConnectionFactory;
import org.springframework.jms.core.JmsMessagingTemplate;
import org.springframework.jms.core.JmsTemplate;

/**
 * A Spring application with a replying listener, a listener with a selector, a {@code JmsTemplate}
 * and a {@code JmsMessagingTemplate}.
 *
 * <p>Usage: {@code java SpringApp URL}. Prints {@code OK} on success.
 */
public final class SpringApp {
    private static final CountDownLatch RECEIVED = new CountDownLatch(2);
    private static String url;

    /**
     * Bean definitions. Debian's Spring 4.3 cannot generate classes at run time, so {@code
     * @Configuration} and {@code @EnableJms} do not work. The first two beans replace {@code
     * @EnableJms}.
     */
    public static class Config {
        @Bean(name = "org.springframework.jms.config.internalJmsListenerAnnotationProcessor")
        public static JmsListenerAnnotationBeanPostProcessor jmsListenerProcessor() {
            return new JmsListenerAnnotationBeanPostProcessor();
        }

        @Bean(name = "org.springframework.jms.config.internalJmsListenerEndpointRegistry")
        public static JmsListenerEndpointRegistry jmsListenerRegistry() {
            return new JmsListenerEndpointRegistry();
        }

        @Bean
        public ConnectionFactory connectionFactory() {
            return new CachingConnectionFactory(new ActiveMQConnectionFactory(url));
        }

        @Bean
        public JmsTemplate jmsTemplate(ConnectionFactory connectionFactory) {
            JmsTemplate template = new JmsTemplate(connectionFactory);
            template.setReceiveTimeout(30_000);
            return template;
        }

        @Bean
        public JmsMessagingTemplate jmsMessagingTemplate(JmsTemplate template) {
            return new JmsMessagingTemplate(template);
        }

        @Bean
        public DefaultJmsListenerContainerFactory jmsListenerContainerFactory(ConnectionFactory connectionFactory) {
            DefaultJmsListenerContainerFactory factory = new DefaultJmsListenerContainerFactory();
            factory.setConnectionFactory(connectionFactory);
            factory.setConcurrency("1-3");
            return factory;
        }

        @Bean
        public Listener listener() {
            return new Listener();
        }
    }

    public static class Listener {
        @JmsListener(destination = "app.in")
        public String onText(String text) {
            System.out.println("listener got " + text);
            RECEIVED.countDown();
            return "re:" + text;
        }

        @JmsListener(destination = "app.sel", selector = "colour = 'red' AND weight > 2")
        public void onRed(String text) {
            System.out.println("selector listener got " + text);
            RECEIVED.countDown();
        }
    }

    private static void sendColoured(JmsTemplate template, String text, String colour, int weight) {
        template.convertAndSend("app.sel", text, message -> {
            message.setStringProperty("colour", colour);
            message.setIntProperty("weight", weight);
            return message;
        });
    }

    public static void main(String[] arguments) throws Exception {
        url = arguments[0];
        AnnotationConfigApplicationContext context = new AnnotationConfigApplicationContext(Config.class);
        JmsTemplate template = context.getBean(JmsTemplate.class);
        Message reply = template.sendAndReceive("app.in", session -> session.createTextMessage("hello"));
        System.out.println("reply " + (reply == null ? "none" : ((TextMessage) reply).getText()));

        sendColoured(template, "pale", "white", 9);
        sendColoured(template, "ruby", "red", 3);
        boolean listenersCalled = RECEIVED.await(30, TimeUnit.SECONDS);
        // The selected message may not be acknowledged yet, so the browser counts only the other
        // message.
        int browsed = template.browseSelected("app.sel", "colour = 'white'",
                (session, browser) -> Collections.list((Enumeration<?>) browser.getEnumeration()).size());
        System.out.println("browse app.sel " + browsed);

        context.getBean(JmsMessagingTemplate.class).convertAndSend("app.conv", (Object) Collections.singletonMap("k", 1));
        Object map = template.receiveAndConvert("app.conv");
        System.out.println("map " + map);

        boolean passed = listenersCalled && reply != null && "re:hello".equals(((TextMessage) reply).getText()) && browsed == 1
                && Collections.singletonMap("k", 1).equals(map);
        System.out.println(passed ? "OK" : "FAILED");
        context.close();
        System.exit(passed ? 0 : 1);
    }
}
