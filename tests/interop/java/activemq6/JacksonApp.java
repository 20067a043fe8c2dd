import java.util.Collections;
import org.apache.activemq.ActiveMQConnectionFactory;
import org.springframework.jms.core.JmsMessagingTemplate;
import org.springframework.jms.core.JmsTemplate;
import org.springframework.jms.listener.DefaultMessageListenerContainer;
import org.springframework.jms.listener.adapter.MessageListenerAdapter;
import org.springframework.jms.support.converter.MappingJackson2MessageConverter;
import org.springframework.jms.support.converter.MessagingMessageConverter;

/**
 * A Spring requester and responder that convert payloads with Jackson and type ids.
 *
 * <p>Usage: {@code java JacksonApp URL}. Sends an order to {@code rust.orders} and prints the
 * reply. Until then, it replies to the orders on {@code spring.orders}.
 */
public class JacksonApp {
    /** A payload with a mapped type id. */
    public static class Order {
        public String item;
        public int quantity;
    }

    /** A payload whose type id is its class name. */
    public static class Invoice {
        public int totalCents;
    }

    public static class Pricing {
        public Invoice handleMessage(Order order) {
            Invoice invoice = new Invoice();
            invoice.totalCents = order.item.equals("K\u00e4se") ? order.quantity * 250 : 0;
            return invoice;
        }
    }

    public static void main(String[] arguments) {
        ActiveMQConnectionFactory factory = new ActiveMQConnectionFactory(arguments[0]);
        MappingJackson2MessageConverter converter = new MappingJackson2MessageConverter();
        converter.setTypeIdPropertyName("payloadType");
        converter.setTypeIdMappings(Collections.singletonMap("order", Order.class));

        MessageListenerAdapter listener = new MessageListenerAdapter(new Pricing());
        listener.setMessageConverter(converter);
        DefaultMessageListenerContainer container = new DefaultMessageListenerContainer();
        container.setConnectionFactory(factory);
        container.setDestinationName("spring.orders");
        container.setMessageListener(listener);
        container.setErrorHandler(Throwable::printStackTrace);
        container.afterPropertiesSet();
        container.start();

        try {
            JmsTemplate template = new JmsTemplate(factory);
            template.setReceiveTimeout(60_000);
            MessagingMessageConverter messagingConverter = new MessagingMessageConverter();
            messagingConverter.setPayloadConverter(converter);
            JmsMessagingTemplate requester = new JmsMessagingTemplate(template);
            requester.setJmsMessageConverter(messagingConverter);

            Order order = new Order();
            order.item = "K\u00e4se";
            order.quantity = 3;
            Invoice invoice = requester.convertSendAndReceive("rust.orders", order, Invoice.class);
            System.out.println("total " + invoice.totalCents);
        } finally {
            container.shutdown();
        }
    }
}
