package org.apache.kafka.common.utils;

import java.io.ByteArrayInputStream;
import java.nio.ByteBuffer;

/** Aiven's tiered storage plugin 1.0.0 needs a class of this name, which Kafka 4.4 has moved. */
public final class ByteBufferInputStream extends ByteArrayInputStream {
    public ByteBufferInputStream(ByteBuffer buffer) {
        super(new byte[buffer.remaining()]);
        buffer.duplicate().get(buf); // The plugin asks the buffer for its size afterwards.
    }
}
