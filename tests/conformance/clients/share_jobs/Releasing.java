import java.time.Duration;
import java.util.List;
import java.util.Map;
import org.apache.kafka.clients.consumer.AcknowledgeType;
import org.apache.kafka.clients.consumer.KafkaShareConsumer;
import org.apache.kafka.common.serialization.StringDeserializer;

/** Releases a job three times. Prints the count and the time in seconds of each delivery. */
public class Releasing {
    public static void main(String[] arguments) {
        Map<String, Object> settings = Map.of(
            "bootstrap.servers", arguments[0],
            "group.id", "workers",
            "share.acknowledgement.mode", "explicit");
        var text = new StringDeserializer();
        try (var consumer = new KafkaShareConsumer<>(settings, text, text)) {
            consumer.subscribe(List.of("jobs"));
            int count = 0;
            while (count < 3) {
                for (var job : consumer.poll(Duration.ofMillis(100))) {
                    count = job.deliveryCount().orElseThrow();
                    System.out.println("delivery " + count + " " + System.nanoTime() / 1e9);
                    consumer.acknowledge(job, AcknowledgeType.RELEASE);
                }
                consumer.commitSync();
            }
        }
    }
}
