import java.io.IOException;
import java.io.InputStream;
import java.net.ServerSocket;
import java.net.Socket;
import java.nio.ByteBuffer;
import java.util.SplittableRandom;

/**
 * The JVM of the downtime benchmark: Allocator PORT LIVE_MB MB_PER_SECOND.
 *
 * It allocates objects of 1 KiB at a steady rate. One in a hundred replaces a random object of the live set, and the
 * others die young. It speaks the protocol of `migd bench resident`.
 */
public class Allocator {
    static final int WORDS = 126;
    static final long STEP_NS = 5_000_000;
    static long[][] live;
    static volatile long[] latest;
    static volatile long allocated;

    static long word(long seed, int index) {
        long word = (seed + index) * 0x9e3779b97f4a7c15L;
        return word ^ (word >>> 32);
    }

    static long[] object(long seed) {
        long[] object = new long[WORDS];
        object[0] = seed;
        for (int index = 1; index < WORDS; index++) object[index] = word(seed, index);
        return object;
    }

    static long errors() {
        long errors = 0;
        for (long[] object : live) {
            for (int index = 1; index < WORDS; index++) if (object[index] != word(object[0], index)) errors++;
        }
        return errors;
    }

    /** The size of a batch is capped, so time lost in a pause is not made up. */
    static void allocate(SplittableRandom random, long perSecond) throws InterruptedException {
        for (long last = System.nanoTime(); ; ) {
            Thread.sleep(STEP_NS / 1_000_000);
            long now = System.nanoTime();
            long count = perSecond * Math.min(now - last, 4 * STEP_NS) / 1_000_000_000;
            last = now;
            for (long index = 0; index < count; index++) {
                latest = object(random.nextLong());
                if (index % 100 == 0) live[random.nextInt(live.length)] = latest;
            }
            allocated += count;
        }
    }

    static void serve(Socket connection) {
        try (connection) {
            connection.setTcpNoDelay(true);
            InputStream in = connection.getInputStream();
            for (int request; (request = in.read()) >= 0; ) {
                if (request == 'W' || request == 'V') {
                    long value = request == 'W' ? allocated : errors();
                    connection.getOutputStream().write(ByteBuffer.allocate(8).putLong(value).array());
                } else {
                    connection.getOutputStream().write(request);
                }
            }
        } catch (IOException error) {
            // The client has disconnected.
        }
    }

    public static void main(String[] arguments) throws Exception {
        SplittableRandom random = new SplittableRandom(1);
        live = new long[Integer.parseInt(arguments[1]) << 10][];
        for (int index = 0; index < live.length; index++) live[index] = object(random.nextLong());
        // A server that has run for a while has touched its whole heap.
        for (long count = 2 * (Runtime.getRuntime().maxMemory() >> 10); count > 0; count--) latest = object(count);
        ServerSocket listener = new ServerSocket(Integer.parseInt(arguments[0]));
        new Thread(() -> {
            try {
                while (true) {
                    Socket connection = listener.accept();
                    new Thread(() -> serve(connection)).start();
                }
            } catch (IOException error) {
                error.printStackTrace();
                System.exit(1);
            }
        }).start();
        allocate(random, Long.parseLong(arguments[2]) << 10);
    }
}
