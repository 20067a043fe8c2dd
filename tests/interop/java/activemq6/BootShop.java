import jakarta.jms.ConnectionFactory;
import jakarta.jms.JMSException;
import jakarta.jms.Message;
import java.io.BufferedReader;
import java.io.InputStreamReader;
import java.util.ArrayList;
import java.util.Collections;
import java.util.List;
import java.util.Set;
import java.util.concurrent.Callable;
import java.util.concurrent.ConcurrentHashMap;
import java.util.concurrent.atomic.AtomicInteger;
import java.util.stream.IntStream;
import org.apache.camel.builder.LambdaRouteBuilder;
import org.messaginghub.pooled.jms.JmsPoolConnectionFactory;
import org.springframework.boot.SpringApplication;
import org.springframework.boot.SpringBootConfiguration;
import org.springframework.boot.activemq.autoconfigure.ActiveMQConnectionFactoryCustomizer;
import org.springframework.boot.autoconfigure.EnableAutoConfiguration;
import org.springframework.context.annotation.Bean;
import org.springframework.jms.JmsException;
import org.springframework.jms.annotation.JmsListener;
import org.springframework.jms.config.DefaultJmsListenerContainerFactory;
import org.springframework.jms.core.JmsTemplate;
import org.springframework.util.Assert;

/**
 * A Spring Boot application that knows nothing of Corriere. It asks for a quote and places an
 * order, a transacted listener turns the order into an invoice and a shipment, and a transacted
 * Camel route ships it.
 *
 * <p>For each line of input, prints {@code working after LINE} once new orders have been shipped.
 * At the end of the input, fails unless each order has been invoiced and shipped exactly once.
 *
 * <p>Usage: {@code java BootShop --spring.activemq.broker-url=URL}.
 */
@SpringBootConfiguration(proxyBeanMethods = false)
@EnableAutoConfiguration
public class BootShop {
    private static final int ORDERS_PER_STEP = 20;
    private static final int MAX_QUOTE_ATTEMPTS = 30;
    private static final int MAX_POLLS = 1_000;

    private final JmsTemplate template;
    private final Set<Integer> attempted = ConcurrentHashMap.newKeySet();
    private final AtomicInteger placed = new AtomicInteger();
    private volatile boolean isOpen = true;

    BootShop(JmsTemplate template) {
        this.template = template;
    }

    /**
     * With any broker, the client waits for ever if a failover interrupts the deletion of a
     * temporary queue.
     */
    @Bean
    static ActiveMQConnectionFactoryCustomizer requestTimeout() {
        return factory -> factory.setRequestTimeout(30_000);
    }

    /** A reply to a requester that has given up fails, and is not worth a redelivery. */
    @Bean
    static DefaultJmsListenerContainerFactory withoutTransactions(ConnectionFactory connections) {
        var factory = new DefaultJmsListenerContainerFactory();
        factory.setConnectionFactory(connections);
        return factory;
    }

    @JmsListener(destination = "quotes", containerFactory = "withoutTransactions")
    String quote(String order) {
        return "quote for " + order;
    }

    @JmsListener(destination = "orders", concurrency = "2-2")
    void accept(String order) {
        template.convertAndSend("invoices", order);
        int number = Integer.parseInt(order);
        if (attempted.add(number) && number % 50 == 1) {
            throw new IllegalStateException("the first attempt fails, which must roll back the invoice");
        }
        template.convertAndSend("shipments", order);
    }

    @Bean
    static LambdaRouteBuilder shipping() {
        return routes -> routes.from("jms:shipments?transacted=true").to("jms:shipped");
    }

    public static void main(String[] arguments) throws Exception {
        Thread.setDefaultUncaughtExceptionHandler((thread, error) -> {
            error.printStackTrace();
            Runtime.getRuntime().halt(1);
        });
        var context = SpringApplication.run(BootShop.class, arguments);
        Assert.isInstanceOf(JmsPoolConnectionFactory.class, context.getBean(ConnectionFactory.class));
        context.getBean(BootShop.class).run();
        System.exit(SpringApplication.exit(context));
    }

    private void run() throws Exception {
        Thread customer = new Thread(this::placeOrders);
        customer.start();
        var input = new BufferedReader(new InputStreamReader(System.in));
        for (String line = input.readLine(); line != null; line = input.readLine()) {
            waitForNewShipments();
            System.out.println("working after " + line);
        }
        waitForNewShipments();
        isOpen = false;
        customer.join();

        List<Integer> orders = IntStream.range(0, placed.get()).boxed().toList();
        waitUntil("each order is invoiced and shipped once", () -> browse("orders").isEmpty()
                && browse("shipments").isEmpty()
                && browse("invoices").equals(orders)
                && browse("shipped").equals(orders));
        System.out.println("shipped all " + orders.size() + " orders");
    }

    private void placeOrders() {
        try {
            while (isOpen) {
                String order = Integer.toString(placed.get());
                Assert.state(requestQuote(order).equals("quote for " + order), "got the quote of another order");
                template.convertAndSend("orders", order);
                placed.incrementAndGet();
                Thread.sleep(20);
            }
        } catch (JMSException | InterruptedException error) {
            throw new IllegalStateException(error);
        }
    }

    /** Repeats the request, because the contents of a temporary queue do not survive a takeover. */
    private String requestQuote(String order) throws JMSException {
        for (int attempt = 0; attempt < MAX_QUOTE_ATTEMPTS; attempt++) {
            try {
                Message reply = template.sendAndReceive("quotes", session -> session.createTextMessage(order));
                if (reply != null) {
                    return reply.getBody(String.class);
                }
            } catch (JmsException error) {
                error.printStackTrace();
            }
        }
        throw new IllegalStateException("no quote for order " + order);
    }

    private void waitForNewShipments() throws Exception {
        int order = placed.get() + ORDERS_PER_STEP;
        waitUntil("order " + order + " is shipped", () -> placed.get() > order && browse("shipped").contains(order));
    }

    private void waitUntil(String what, Callable<Boolean> condition) throws Exception {
        for (int poll = 0; poll < MAX_POLLS; poll++) {
            if (condition.call()) {
                return;
            }
            Thread.sleep(200);
        }
        for (String queue : List.of("orders", "invoices", "shipments", "shipped", "DLQ.orders", "DLQ.shipments")) {
            System.err.println(queue + ": " + browse(queue));
        }
        throw new IllegalStateException("timed out waiting until " + what + ", with " + placed + " orders placed");
    }

    /** Returns the order numbers in a queue, sorted. */
    private List<Integer> browse(String queue) {
        return template.browse(queue, (session, browser) -> {
            List<Integer> orders = new ArrayList<>();
            for (var messages = browser.getEnumeration(); messages.hasMoreElements(); ) {
                if (messages.nextElement() instanceof Message message) {
                    orders.add(Integer.valueOf(message.getBody(String.class)));
                }
            }
            Collections.sort(orders);
            return orders;
        });
    }
}
