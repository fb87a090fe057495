import java.io.FileOutputStream;
import java.io.IOException;
import java.io.UncheckedIOException;
import java.time.Duration;
import java.util.Collection;
import java.util.List;
import java.util.Map;
import java.util.StringJoiner;
import org.apache.kafka.clients.consumer.ConsumerRebalanceListener;
import org.apache.kafka.clients.consumer.KafkaConsumer;
import org.apache.kafka.clients.producer.KafkaProducer;
import org.apache.kafka.clients.producer.ProducerRecord;
import org.apache.kafka.common.TopicPartition;
import org.apache.kafka.common.serialization.StringDeserializer;
import org.apache.kafka.common.serialization.StringSerializer;

/**
 * A producer or a member of a group, with default settings, that appends to a chaos run's history.
 *
 * <p>Its system properties are the fields of a Spec: see raftlog/ops/chaos/client_base.py.
 */
public class JavaClient {
    static final String SERVERS = System.getProperty("bootstrap_servers");
    static final String TOPIC = System.getProperty("topic");
    static FileOutputStream history;
    static long nextId = Long.getLong("number") * 1_000_000_000L;

    static void main() throws IOException, InterruptedException {
        history = new FileOutputStream(System.getProperty("history"), true);
        // SIGTERM is the normal end. The lock lets a line of the history be finished first.
        Runtime.getRuntime().addShutdownHook(new Thread(JavaClient::halt));
        try {
            if (System.getProperty("role").equals("producer")) write();
            else read();
        } catch (RuntimeException error) {
            error.printStackTrace();
            Runtime.getRuntime().halt(1);
        }
    }

    static synchronized void halt() {
        Runtime.getRuntime().halt(0);
    }

    /** Append an event. `fields` has single quotes. On Linux, nanoTime is Python's monotonic clock. */
    static synchronized void record(long id, String type, String fields) {
        String line = "{'id':" + id + ",'type':'" + type + "','time_ns':" + System.nanoTime() + fields + "}\n";
        try {
            history.write(line.replace('\'', '"').getBytes());
        } catch (IOException error) {
            throw new UncheckedIOException(error);
        }
    }

    static long invoke(String operation, String fields) {
        record(nextId, "invoke", ",'f':'" + operation + "','process':'" + System.getProperty("name") + "'" + fields);
        return nextId++;
    }

    static void write() throws InterruptedException {
        var producer = new KafkaProducer<>(Map.of("bootstrap.servers", SERVERS), new StringSerializer(), new StringSerializer());
        long pauseMs = Math.round(1000 / Double.parseDouble(System.getProperty("rate_per_s")));
        while (true) {
            int partition = (int) (nextId % Integer.getInteger("partitions"));
            String value = Long.toString(nextId);
            long id = invoke("send", ",'partition':'" + TOPIC + "-" + partition + "','value':" + value + ",'ordered':true,'idempotent':true");
            String padding = " ".repeat(Math.max(0, Integer.getInteger("record_bytes") - value.length()));
            producer.send(new ProducerRecord<>(TOPIC, partition, null, value + padding), (where, error) -> {
                if (error == null) record(id, "ok", ",'offset':" + where.offset());
                else record(id, "info", ",'error':'" + error.getClass().getSimpleName() + "'");
            });
            Thread.sleep(pauseMs);
        }
    }

    static void read() {
        Map<String, Object> settings = Map.of("bootstrap.servers", SERVERS, "group.id", System.getProperty("group"));
        var consumer = new KafkaConsumer<>(settings, new StringDeserializer(), new StringDeserializer());
        consumer.subscribe(List.of(TOPIC), new ConsumerRebalanceListener() {
            public void onPartitionsRevoked(Collection<TopicPartition> partitions) {}

            public void onPartitionsAssigned(Collection<TopicPartition> partitions) {
                record(invoke("reposition", ""), "ok", "");
            }
        });
        while (true) {
            var records = new StringJoiner(",").setEmptyValue("");
            for (var each : consumer.poll(Duration.ofSeconds(1))) {
                records.add("['" + TOPIC + "-" + each.partition() + "'," + each.offset() + "," + each.value().trim() + "]");
            }
            if (records.length() > 0) record(invoke("poll", ""), "ok", ",'records':[" + records + "]");
        }
    }
}
