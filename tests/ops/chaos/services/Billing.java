// Makes an invoice of each order, with Apache Kafka's Java client.

import java.time.Duration;
import java.util.ArrayList;
import java.util.List;
import java.util.Map;
import java.util.concurrent.Future;
import org.apache.kafka.clients.consumer.KafkaConsumer;
import org.apache.kafka.clients.producer.KafkaProducer;
import org.apache.kafka.clients.producer.ProducerRecord;
import org.apache.kafka.common.serialization.StringDeserializer;
import org.apache.kafka.common.serialization.StringSerializer;

void main(String[] arguments) throws Exception {
    boolean isRight = arguments[0].equals("right");
    String servers = System.getenv("KAFKA_BOOTSTRAP_SERVERS");
    Map<String, Object> reading = Map.of(
        "bootstrap.servers", servers,
        "group.id", "billing",
        "auto.offset.reset", "earliest",
        "enable.auto.commit", !isRight);
    Map<String, Object> writing = Map.of("bootstrap.servers", servers);
    var consumer = new KafkaConsumer<>(reading, new StringDeserializer(), new StringDeserializer());
    var producer = new KafkaProducer<>(writing, new StringSerializer(), new StringSerializer());
    consumer.subscribe(List.of("orders"));
    while (true) {
        var sent = new ArrayList<Future<?>>();
        for (var order : consumer.poll(Duration.ofMillis(200))) {
            sent.add(producer.send(new ProducerRecord<>("invoices", order.key(), order.value())));
        }
        if (isRight && !sent.isEmpty()) {
            for (var each : sent) {
                each.get();
            }
            consumer.commitSync();
        }
    }
}
