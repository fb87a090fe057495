import java.time.Duration;
import java.util.List;
import java.util.Map;
import org.apache.kafka.clients.consumer.KafkaShareConsumer;
import org.apache.kafka.common.serialization.StringDeserializer;

/** Takes a number of jobs, seven at a time. Prints the offset and the value of each. */
public class TakingFew {
    public static void main(String[] arguments) {
        Map<String, Object> settings = Map.of(
            "bootstrap.servers", arguments[0],
            "group.id", "workers",
            "share.acquire.mode", "record_limit",
            "max.poll.records", 7);
        var text = new StringDeserializer();
        try (var consumer = new KafkaShareConsumer<>(settings, text, text)) {
            consumer.subscribe(List.of("jobs"));
            int left = Integer.parseInt(arguments[1]);
            while (left > 0) {
                for (var job : consumer.poll(Duration.ofMillis(100))) {
                    System.out.println("job " + job.offset() + " " + job.value());
                    left--;
                }
            }
        }
    }
}
