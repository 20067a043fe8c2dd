package shop;

import java.util.Objects;
import org.springframework.boot.ApplicationRunner;
import org.springframework.boot.SpringApplication;
import org.springframework.boot.autoconfigure.SpringBootApplication;
import org.springframework.context.annotation.Bean;
import org.springframework.jms.core.JmsMessagingTemplate;

/** Places an order over OpenWire with Spring Boot's ActiveMQ starter, and prints the reply. */
@SpringBootApplication
public class OrderClient {
    public static void main(String[] args) {
        SpringApplication.run(OrderClient.class, args).close();
    }

    @Bean
    ApplicationRunner placeOrder(JmsMessagingTemplate template) {
        return args -> {
            String order = "{\"customer\": \"java\", \"quantity\": 2}";
            String reply = template.convertSendAndReceive("orders", order, String.class);
            System.out.println(Objects.requireNonNull(reply, "the order service did not reply"));
        };
    }
}
