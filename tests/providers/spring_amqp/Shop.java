import java.net.URI;
import java.util.Map;
import org.springframework.amqp.rabbit.connection.CachingConnectionFactory;
import org.springframework.amqp.rabbit.core.RabbitTemplate;
import org.springframework.amqp.rabbit.listener.SimpleMessageListenerContainer;
import org.springframework.amqp.rabbit.listener.adapter.MessageListenerAdapter;
import org.springframework.amqp.support.converter.JacksonJsonMessageConverter;

/** A Spring AMQP application that trades with the service in rabbitmq_neighbours.rs. */
public class Shop {
    private static final long TIMEOUT_MILLIS = 120_000;

    /** Answers the service's request for a price. */
    public int handleMessage(int amount) {
        return 7 * amount;
    }

    public static void main(String[] arguments) {
        // The listener's threads would keep a failed run alive.
        Thread.currentThread().setUncaughtExceptionHandler((thread, error) -> {
            error.printStackTrace();
            System.exit(1);
        });
        var factory = new CachingConnectionFactory(URI.create(arguments[0]));
        factory.getRabbitConnectionFactory().setHandshakeTimeout((int) TIMEOUT_MILLIS);
        var converter = new JacksonJsonMessageConverter();
        var prices = new SimpleMessageListenerContainer(factory);
        prices.setQueueNames("prices");
        prices.setMessageListener(new MessageListenerAdapter(new Shop(), converter));
        prices.start();
        var template = new RabbitTemplate(factory);
        template.setMessageConverter(converter);
        template.setReplyTimeout(TIMEOUT_MILLIS);
        template.setReceiveTimeout(TIMEOUT_MILLIS);

        template.convertAndSend("shop", "order.created", 2);
        expect(Map.of("price", 14, "route", "shop order.created"), template.receiveAndConvert("invoices"));
        expect(Map.of("price", 21, "route", "shop order.quoted"), template.convertSendAndReceive("shop", "order.quoted", 3));

        template.convertAndSend("shop", "order.broken", "not a number");
        var letter = template.receive("orders.dead").getMessageProperties();
        expect("order.broken", letter.getReceivedRoutingKey());
        expect("rejected", letter.getXDeathHeader().get(0).get("reason"));
        System.exit(0);
    }

    private static void expect(Object expected, Object actual) {
        if (!expected.equals(actual)) {
            throw new AssertionError("expected " + expected + ", but got " + actual);
        }
    }
}
