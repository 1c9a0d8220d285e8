import io.krita.client.Bytes;
import io.krita.client.Krita;
import java.util.List;
import java.util.Locale;
import java.util.concurrent.ThreadLocalRandom;
import java.util.concurrent.TimeUnit;
import java.util.concurrent.atomic.AtomicBoolean;
import java.util.concurrent.atomic.LongAdder;
import java.util.stream.Stream;

/** Measures puts of random keys through one client. It takes the cluster from the environment. */
final class PutBench {
    public static void main(String[] args) throws InterruptedException {
        if (args.length != 5) {
            System.err.println("usage: PutBench CLIENTS WARMUP_SECONDS SECONDS VALUE_BYTES KEYS");
            System.exit(2);
        }
        byte[] random = new byte[Integer.parseInt(args[3])];
        ThreadLocalRandom.current().nextBytes(random);
        Bytes value = Bytes.of(random);
        long keys = Long.parseLong(args[4]);
        Thread.setDefaultUncaughtExceptionHandler((thread, error) -> {
            error.printStackTrace();
            System.exit(1);
        });
        LongAdder puts = new LongAdder();
        AtomicBoolean isOver = new AtomicBoolean();
        try (Krita db = Krita.connect()) {
            Runnable client = () -> {
                while (!isOver.get()) {
                    db.put(Bytes.of("bench/" + ThreadLocalRandom.current().nextLong(keys)), value);
                    puts.increment();
                }
            };
            List<Thread> threads = Stream.generate(() -> new Thread(client)).limit(Long.parseLong(args[0])).toList();
            threads.forEach(Thread::start);
            TimeUnit.SECONDS.sleep(Long.parseLong(args[1]));
            long start = System.nanoTime();
            long before = puts.sum();
            TimeUnit.SECONDS.sleep(Long.parseLong(args[2]));
            double rate = (puts.sum() - before) * 1e9 / (System.nanoTime() - start);
            isOver.set(true);
            for (Thread thread : threads) {
                thread.join();
            }
            System.out.printf(Locale.ROOT, "{\"puts_per_second\": %.1f}%n", rate);
        }
    }
}
