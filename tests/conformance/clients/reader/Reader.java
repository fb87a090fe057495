// Reads topics as a group until it is killed, and prints topic, offset and value of each record.
// Arguments: SERVERS GROUP TOPIC...

import java.time.Duration;
import java.util.Arrays;
import java.util.Map;
import org.apache.kafka.clients.consumer.KafkaConsumer;
import org.apache.kafka.common.serialization.StringDeserializer;

public class Reader {
    public static void main(String[] arguments) {
        Map<String, Object> settings = Map.of(
            "bootstrap.servers", arguments[0],
            "group.id", arguments[1],
            "auto.offset.reset", "earliest",
            "isolation.level", "read_committed");
        var text = new StringDeserializer();
        var consumer = new KafkaConsumer<>(settings, text, text);
        consumer.subscribe(Arrays.asList(arguments).subList(2, arguments.length));
        while (true) {
            for (var record : consumer.poll(Duration.ofSeconds(1))) {
                String value = record.value() == null ? "" : record.value();
                System.out.println(record.topic() + " " + record.offset() + " " + value);
            }
        }
    }
}
