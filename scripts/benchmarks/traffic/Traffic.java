import java.nio.ByteBuffer;
import java.time.Duration;
import java.util.ArrayList;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.Random;
import java.util.concurrent.CopyOnWriteArrayList;
import java.util.concurrent.atomic.AtomicLong;
import java.util.concurrent.locks.LockSupport;
import java.util.function.BooleanSupplier;
import java.util.stream.IntStream;
import java.util.stream.LongStream;
import org.apache.kafka.clients.consumer.KafkaConsumer;
import org.apache.kafka.clients.consumer.OffsetAndMetadata;
import org.apache.kafka.clients.producer.KafkaProducer;
import org.apache.kafka.clients.producer.ProducerRecord;
import org.apache.kafka.common.TopicPartition;
import org.apache.kafka.common.serialization.ByteArrayDeserializer;
import org.apache.kafka.common.serialization.ByteArraySerializer;

/** The clients of `scripts/bench traffic`, with default settings. See __init__.py. */
public class Traffic {
    static final Duration POLL = Duration.ofMillis(100);
    static final long COMMIT_NS = 100_000_000L; // The default of Kafka Streams with exactly-once.
    static final long TIMEOUT_NS = 120_000_000_000L;
    static final long UNREAD_BYTES_MAX = 16 << 20;

    static void main() {
        Thread.setDefaultUncaughtExceptionHandler((_, error) -> fail(error));
        var loads = new HashMap<String, Load>();
        for (String line; (line = IO.readln()) != null; ) {
            var words = line.split("\t");
            switch (words[0]) {
                case "open" -> loads.put(words[1], new Load(words));
                case "run" -> System.out.print(
                        loads.get(words[1]).run(Double.parseDouble(words[2]), Double.parseDouble(words[3])));
                default -> loads.remove(words[1]).close();
            }
            IO.println();
        }
        Runtime.getRuntime().halt(0);
    }

    static void fail(Throwable error) {
        if (error == null) return;
        error.printStackTrace();
        Runtime.getRuntime().halt(1);
    }

    static void waitUntil(BooleanSupplier condition) {
        long deadline = System.nanoTime() + TIMEOUT_NS;
        while (!condition.getAsBoolean()) {
            if (System.nanoTime() > deadline) throw new IllegalStateException("records do not arrive");
            LockSupport.parkNanos(2_000_000);
        }
    }

    /** The producers and consumers of one load. A value begins with the time when it was due. */
    static final class Load {
        final Map<String, String> fields = new HashMap<>();
        final String name;
        final Random random;
        final byte[] filling;
        final List<String> topics;
        final List<KafkaProducer<byte[], byte[]>> producers = new ArrayList<>();
        final List<Thread> threads = new CopyOnWriteArrayList<>();
        final Map<Thread, Integer> assigned = new HashMap<>();
        final AtomicLong read = new AtomicLong();
        final AtomicLong backlogRead = new AtomicLong();
        final int groups;
        LongStream.Builder delays = LongStream.builder();
        long written;
        volatile boolean isOpen = true;
        volatile boolean readsBacklog;

        Load(String[] words) {
            name = words[1];
            for (var word : List.of(words).subList(2, words.length)) {
                fields.put(word.split("=", 2)[0], word.split("=", 2)[1]);
            }
            groups = number("groups");
            random = new Random(number("seed"));
            filling = new byte[Math.max(Long.BYTES, number("record_bytes"))];
            random.nextBytes(filling);
            topics = IntStream.range(0, number("topics")).mapToObj(index -> name + "-" + index).toList();
            boolean isCopied = number("is_copied") == 1;
            if (isCopied) start(this::copy);
            if (number("has_backlog") == 1) start(this::readBacklog);
            for (int index = 0; index < groups * number("consumers"); index++) {
                var group = name + "-" + index % groups;
                start(() -> consume(group, isCopied ? List.of(name + "-copy") : topics, isCopied));
            }
            for (int index = 0; index < number("producers"); index++) producers.add(producer(Map.of()));
            waitUntil(this::isBalanced);
            for (var producer : producers) {
                for (var topic : topics) {
                    for (int index = 0; index < number("partitions"); index++) {
                        send(producer, topic, index, System.nanoTime());
                    }
                }
            }
            waitUntil(() -> unread() <= 0);
        }

        int number(String field) {
            return Integer.parseInt(fields.get(field));
        }

        long unread() {
            return written - read.get() / groups;
        }

        synchronized boolean isBalanced() {
            return assigned.size() == groups * number("consumers")
                    && !assigned.containsValue(0)
                    && assigned.values().stream().mapToInt(count -> count).sum()
                            == groups * topics.size() * number("partitions");
        }

        void start(Runnable work) {
            threads.add(Thread.ofPlatform().start(work));
        }

        Map<String, Object> settings(Map<String, Object> own) {
            var settings = new HashMap<>(own);
            settings.put("bootstrap.servers", fields.get("servers"));
            if (number("is_encrypted") == 1) {
                settings.put("security.protocol", "SSL");
                settings.put("ssl.truststore.type", "PEM");
                settings.put("ssl.truststore.location", fields.get("authority"));
            }
            return settings;
        }

        KafkaProducer<byte[], byte[]> producer(Map<String, Object> own) {
            return new KafkaProducer<>(settings(own), new ByteArraySerializer(), new ByteArraySerializer());
        }

        KafkaConsumer<byte[], byte[]> consumer(Map<String, Object> own) {
            var settings = settings(own);
            settings.put("auto.offset.reset", "earliest");
            return new KafkaConsumer<>(settings, new ByteArrayDeserializer(), new ByteArrayDeserializer());
        }

        void send(KafkaProducer<byte[], byte[]> producer, String topic, Integer partition, long dueNs) {
            var key = ByteBuffer.allocate(Long.BYTES).putLong(random.nextLong()).array();
            var value = ByteBuffer.wrap(filling.clone()).putLong(dueNs).array();
            producer.send(new ProducerRecord<>(topic, partition, key, value), (_, error) -> fail(error));
            written++;
        }

        String run(double recordsPerS, double seconds) {
            synchronized (this) {
                delays = LongStream.builder();
            }
            long before = written;
            backlogRead.set(0);
            readsBacklog = recordsPerS > 0;
            long beganNs = System.nanoTime();
            for (long dueNs = beganNs; dueNs < beganNs + seconds * 1e9; ) {
                if (recordsPerS > 0) {
                    dueNs += (long) (random.nextExponential() / recordsPerS * 1e9);
                    while (System.nanoTime() < dueNs) LockSupport.parkNanos(dueNs - System.nanoTime());
                } else {
                    waitUntil(() -> unread() * filling.length < UNREAD_BYTES_MAX);
                    dueNs = System.nanoTime();
                }
                var producer = producers.get(random.nextInt(producers.size()));
                send(producer, topics.get(random.nextInt(topics.size())), null, dueNs);
            }
            waitUntil(() -> unread() <= 0);
            readsBacklog = false;
            double passedS = (System.nanoTime() - beganNs) / 1e9;
            synchronized (this) {
                var sorted = delays.build().sorted().toArray();
                delays = LongStream.builder();
                double medianMs = sorted[sorted.length / 2] / 1e6;
                double highMs = sorted[(int) (sorted.length * 0.99)] / 1e6;
                return (written - before) + "\t" + backlogRead + "\t" + passedS + "\t" + medianMs + "\t" + highMs;
            }
        }

        void consume(String group, List<String> names, boolean readsCommitted) {
            var isolation = readsCommitted ? "read_committed" : "read_uncommitted";
            try (var consumer = consumer(Map.of("group.id", group, "isolation.level", isolation))) {
                consumer.subscribe(names);
                while (isOpen) {
                    var records = consumer.poll(POLL);
                    long nowNs = System.nanoTime();
                    synchronized (this) {
                        for (var record : records) delays.add(nowNs - ByteBuffer.wrap(record.value()).getLong());
                        if (records.isEmpty()) assigned.put(Thread.currentThread(), consumer.assignment().size());
                    }
                    read.addAndGet(records.count());
                }
            }
        }

        void readBacklog() {
            var partitions = IntStream.range(0, number("partitions"))
                    .mapToObj(index -> new TopicPartition(topics.getFirst(), index))
                    .toList();
            try (var consumer = consumer(Map.of())) {
                consumer.assign(partitions);
                while (isOpen) {
                    if (!readsBacklog) {
                        LockSupport.parkNanos(10_000_000);
                        continue;
                    }
                    consumer.seekToBeginning(partitions);
                    for (long left = read.get() / groups; left > 0 && readsBacklog; ) {
                        int count = consumer.poll(POLL).count();
                        backlogRead.addAndGet(count);
                        left -= count;
                    }
                }
            }
        }

        void copy() {
            var copy = name + "-copy";
            try (var consumer = consumer(
                            Map.of("group.id", copy, "isolation.level", "read_committed", "enable.auto.commit", false));
                    var producer = producer(Map.of("transactional.id", copy))) {
                producer.initTransactions();
                consumer.subscribe(topics);
                while (isOpen) {
                    producer.beginTransaction();
                    var offsets = new HashMap<TopicPartition, OffsetAndMetadata>();
                    long endNs = System.nanoTime() + COMMIT_NS;
                    for (long leftNs = COMMIT_NS; leftNs > 0; leftNs = endNs - System.nanoTime()) {
                        var records = consumer.poll(Duration.ofNanos(leftNs));
                        for (var record : records) {
                            producer.send(new ProducerRecord<>(copy, record.key(), record.value()));
                        }
                        offsets.putAll(records.nextOffsets());
                    }
                    producer.sendOffsetsToTransaction(offsets, consumer.groupMetadata());
                    producer.commitTransaction();
                }
            }
        }

        void close() {
            isOpen = false;
            producers.forEach(KafkaProducer::close);
            waitUntil(() -> threads.stream().noneMatch(Thread::isAlive));
        }
    }
}
