import java.nio.charset.StandardCharsets;
import java.time.Duration;
import java.util.List;
import java.util.Map;
import java.util.concurrent.LinkedBlockingQueue;
import java.util.concurrent.TimeUnit;

import org.apache.kafka.clients.consumer.ConsumerRecord;
import org.apache.kafka.clients.producer.ProducerRecord;
import org.apache.kafka.common.serialization.StringDeserializer;
import org.apache.kafka.common.serialization.StringSerializer;
import org.apache.kafka.common.utils.Utils;
import org.springframework.kafka.core.DefaultKafkaConsumerFactory;
import org.springframework.kafka.core.DefaultKafkaProducerFactory;
import org.springframework.kafka.core.KafkaTemplate;
import org.springframework.kafka.listener.ContainerProperties;
import org.springframework.kafka.listener.KafkaMessageListenerContainer;
import org.springframework.kafka.listener.MessageListener;
import org.springframework.kafka.requestreply.ReplyingKafkaTemplate;
import org.springframework.kafka.support.serializer.JacksonJsonDeserializer;
import org.springframework.kafka.support.serializer.JacksonJsonSerializer;

/**
 * Sends an order with each compression type, prints the records that it receives, and then makes a
 * request.
 * Arguments: the servers, the topic to write, the topic to read, and the latter's number of
 * partitions.
 */
public class SpringPeer {
    public record Order(String item) {}

    public record Invoice(String item) {}

    private static final List<String> COMPRESSIONS = List.of("gzip", "lz4", "none", "snappy", "zstd");

    public static void main(String[] arguments) throws Exception {
        for (String compression : COMPRESSIONS) {
            Map<String, Object> properties = Map.of("bootstrap.servers", arguments[0], "compression.type", compression);
            var factory = new DefaultKafkaProducerFactory<>(properties, new StringSerializer(), new JacksonJsonSerializer<Order>());
            new KafkaTemplate<>(factory).send(arguments[1], "key-" + compression, new Order(compression)).get();
            factory.destroy();
        }

        var records = new LinkedBlockingQueue<ConsumerRecord<String, Object>>();
        var settings = new ContainerProperties(arguments[2]);
        settings.setMessageListener((MessageListener<String, Object>) records::add);
        Map<String, Object> properties = Map.of("bootstrap.servers", arguments[0], "group.id", "spring", "auto.offset.reset", "earliest");
        var json = new JacksonJsonDeserializer<Object>().trustedPackages("*");
        new KafkaMessageListenerContainer<>(new DefaultKafkaConsumerFactory<>(properties, new StringDeserializer(), json), settings).start();
        for (int count = 0; count < COMPRESSIONS.size(); count++) {
            var record = records.poll(2, TimeUnit.MINUTES);
            if (record == null || record.key() == null) {
                System.err.println("expected a record with a key, but received " + record);
                System.exit(1);
            }
            int hash = Utils.toPositive(Utils.murmur2(record.key().getBytes(StandardCharsets.UTF_8)));
            boolean isJavaPartition = record.partition() == hash % Integer.parseInt(arguments[3]);
            System.out.println(record.key() + " " + record.value() + " " + isJavaPartition);
        }

        Map<String, Object> asking = Map.of("bootstrap.servers", arguments[0], "group.id", "asking", "auto.offset.reset", "earliest");
        var consumers = new DefaultKafkaConsumerFactory<>(asking, new StringDeserializer(), new StringDeserializer());
        var template = new ReplyingKafkaTemplate<>(
                new DefaultKafkaProducerFactory<>(asking, new StringSerializer(), new StringSerializer()),
                new KafkaMessageListenerContainer<>(consumers, new ContainerProperties("spring.answers")));
        template.start();
        var answer = template.sendAndReceive(new ProducerRecord<>("spring.questions", "21"), Duration.ofMinutes(2));
        System.out.println("answer " + answer.get().value());
        System.exit(0);
    }
}
