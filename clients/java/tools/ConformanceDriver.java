import static java.nio.charset.StandardCharsets.UTF_8;

import com.fasterxml.jackson.databind.JsonNode;
import com.fasterxml.jackson.databind.ObjectMapper;
import com.fasterxml.jackson.databind.node.ObjectNode;
import io.krita.client.Aggregation;
import io.krita.client.Bytes;
import io.krita.client.Change;
import io.krita.client.ConditionFailedException;
import io.krita.client.DistributedLock;
import io.krita.client.Entry;
import io.krita.client.EntryPage;
import io.krita.client.Filter;
import io.krita.client.Indexes;
import io.krita.client.Job;
import io.krita.client.KeyReader;
import io.krita.client.Krita;
import io.krita.client.KritaException;
import io.krita.client.NotAppliedException;
import io.krita.client.Options;
import io.krita.client.OutcomeUnknownException;
import io.krita.client.Range;
import io.krita.client.Snapshot;
import io.krita.client.Step;
import io.krita.client.Transaction;
import io.krita.client.UnavailableException;
import io.krita.client.Watch;
import io.krita.client.WatchPage;
import io.krita.client.Worker;
import java.io.BufferedReader;
import java.io.IOException;
import java.io.InputStreamReader;
import java.io.PrintStream;
import java.nio.file.Path;
import java.time.Duration;
import java.util.ArrayList;
import java.util.HashMap;
import java.util.HexFormat;
import java.util.Iterator;
import java.util.List;
import java.util.Locale;
import java.util.Map;
import java.util.Optional;
import java.util.concurrent.BlockingQueue;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.CountDownLatch;
import java.util.concurrent.ExecutorService;
import java.util.concurrent.Executors;
import java.util.concurrent.LinkedBlockingQueue;
import java.util.concurrent.Semaphore;
import java.util.function.IntFunction;
import java.util.stream.Stream;

/** Translates the commands of the conformance suite, which are JSON lines, into calls. An instance is one session. */
final class ConformanceDriver {
    private static final ObjectMapper JSON = new ObjectMapper();
    private static final PrintStream OUT = new PrintStream(System.out, true, UTF_8);

    private final CountDownLatch paused = new CountDownLatch(1);
    private final CountDownLatch resumed = new CountDownLatch(1);
    private final BlockingQueue<Job> startedJobs = new LinkedBlockingQueue<>();
    private final BlockingQueue<Command> finishes = new LinkedBlockingQueue<>();
    // A command that cancels or stops may overtake its target.
    private final BlockingQueue<Thread> cancelable = new LinkedBlockingQueue<>();
    private final CompletableFuture<Worker> startedWorker = new CompletableFuture<>();
    private volatile Krita client;
    private volatile DistributedLock lock;
    private volatile Watch watch;
    private volatile Snapshot snapshot;
    private volatile Job job;
    private volatile OutcomeUnknownException unknown;

    public static void main(String[] args) throws IOException {
        Map<String, ConformanceDriver> sessions = new HashMap<>();
        ExecutorService threads = Executors.newCachedThreadPool();
        BufferedReader lines = new BufferedReader(new InputStreamReader(System.in, UTF_8));
        for (String line = lines.readLine(); line != null; line = lines.readLine()) {
            Command command = new Command(JSON.readTree(line));
            ConformanceDriver session = sessions.computeIfAbsent(command.text("session"), n -> new ConformanceDriver());
            threads.execute(() -> OUT.println(session.reply(command)));
        }
        System.exit(0);
    }

    private JsonNode reply(Command command) {
        ObjectNode reply = JSON.createObjectNode().set("id", command.json().get("id"));
        if (command.flag("cancelable")) {
            cancelable.add(Thread.currentThread());
        }
        try {
            return reply.set("result", JSON.valueToTree(run(command)));
        } catch (InterruptedException | RuntimeException e) {
            if (e instanceof OutcomeUnknownException error) {
                unknown = error;
            }
            return reply.set("error", describe(e, command));
        }
    }

    private Object run(Command c) throws InterruptedException {
        Optional<Duration> timeout = c.seconds("timeout");
        Krita db = client == null ? null : timeout.filter(it -> !it.isZero()).map(client::withTimeout).orElse(client);
        return switch (c.text("op")) {
            case "get", "scan" -> read(db, c);
            case "query" -> db.query(c.prefix(), Filter.expression(c.text("where")))
                    .map(it -> c.show(it.key())).toList();
            case "wait" -> timeout.isEmpty() ? db.waitFor(c.text("key")).text()
                    : db.waitFor(c.text("key"), timeout.get()).map(Entry::text).orElse(null);
            case "add" -> Long.toString(db.add(c.bytes("key"), c.delta(), options(c, Options.ForAdd[]::new)));
            case "add_spread" -> {
                db.addSpread(c.bytes("key"), c.delta(), options(c, Options.ForAdd[]::new));
                yield null;
            }
            case "get_total" -> Long.toString(db.getTotal(c.bytes("key")));
            case "move_total" -> Long.toString(db.moveTotal(c.text("key"), c.text("to")));
            case "snapshot_get", "snapshot_sum", "page", "aggregate", "catch_up", "idle_cursor" -> report(db, c);
            case "loop" -> scanAroundPut(db, c);
            case "delete_range" -> db.deleteRange(Range.between(c.text("key"), c.text("to"))).deleted();
            case "delete_prefix" ->
                    (c.flag("queues") ? db.deleteRangeAndQueues(c.prefix()) : db.deleteRange(c.prefix())).deleted();
            case "transact" -> transact(db, c);
            case "resolve" -> db.resolve(unknown);
            case "was_applied" -> db.wasApplied(c.text("idempotency_key"));
            case "lock" -> acquire(c.text("key"), c.seconds("ttl").orElseThrow(), timeout);
            case "held" -> lock.isHeld();
            case "release" -> {
                lock.close();
                yield true;
            }
            case "next_change" -> watch.next().map(ConformanceDriver::describe).orElse(null);
            case "next_job" -> describe(startedJobs.take());
            case "receive" -> {
                job = db.queue(c.text("queue")).receive(c.seconds("visibility").orElseThrow()).orElse(null);
                yield job == null ? null : describe(job);
            }
            default -> {
                perform(db, c);
                yield null;
            }
        };
    }

    private void perform(Krita db, Command c) throws InterruptedException {
        switch (c.text("op")) {
            case "connect" -> connect(c);
            case "close" -> db.close();
            case "put" -> db.put(c.bytes("key"), c.bytes("value"), options(c, Options.ForPut[]::new));
            case "delete" -> db.delete(c.bytes("key"), options(c, Options.ForWrite[]::new));
            case "snapshot" -> snapshot = db.snapshot(c.prefix());
            case "close_snapshot" -> snapshot.close();
            case "create_index" -> {
                Indexes.Definition index = Indexes.Definition.of(c.text("name"), c.text("prefix"), c.text("field"));
                db.indexes().create(c.flag("unique") ? index.unique() : index);
                if (!c.flag("unique")) {
                    db.indexes().await(index.name());
                }
            }
            case "await_pause" -> paused.await();
            case "resume" -> resumed.countDown();
            case "await_loss" -> lock.onEnd().toCompletableFuture().join();
            case "watch" -> {
                watch = db.watch(c.prefix(), options(c, Options.ForWatch[]::new));
                c.optional("put").ifPresent(key -> db.put(key, ""));
            }
            case "send" -> db.queue(c.text("queue")).send(c.text("body"));
            case "ack" -> job.ack();
            case "work" -> work(db, c);
            case "finish_job" -> finishes.add(c);
            case "stop_work" -> startedWorker.join().stop();
            case "cancel" -> cancelable.take().interrupt();
            default -> throw new UnsupportedOperationException(c.text("op"));
        }
    }

    private Object report(Krita db, Command c) throws InterruptedException {
        switch (c.text("op")) {
            case "catch_up":
                List<Integer> sizes = new ArrayList<>();
                for (long now = watch.currentVersion(), resolved = 0; resolved < now;) {
                    WatchPage whole = watch.nextPage().orElseThrow();
                    sizes.add(whole.isConsistent() ? whole.changes().size() : 0);
                    resolved = whole.resolvedVersion();
                }
                return sizes;
            case "snapshot_get":
                return snapshot.get(c.text("key")).map(Entry::text).orElse(null);
            case "snapshot_sum":
                return Long.toString(snapshot.scan(c.prefix()).mapToLong(Entry::asLong).sum());
            case "page":
                EntryPage page = db.queryPage(c.prefix(), Filter.expression(c.text("where")),
                        c.optional("cursor").orElse(null), options(c, Options.ForQuery[]::new));
                return Map.of("keys", page.entries().stream().map(it -> it.key().text()).toList(),
                        "cursor", page.cursor().orElse(""));
            case "aggregate":
                Aggregation sums = Aggregation.COUNT.groupBy(c.text("name")).sum(c.text("field"));
                return db.aggregate(c.prefix(), Filter.expression(c.text("where")), sums).stream()
                        .map(it -> List.of(it.key(c.text("name")), it.count(), it.sum(c.text("field")).toString()))
                        .toList();
            default:
                while (watch.cursor().equals(c.optional("after"))) {
                    watch.next(Duration.ofMillis(100));
                }
                return watch.cursor().orElseThrow();
        }
    }

    private static String scanAroundPut(Krita db, Command c) {
        try (Stream<Entry> scan = (c.flag("per_key") ? db.perKey() : db).scan(c.prefix())) {
            Iterator<Entry> entries = scan.iterator();
            Entry last = entries.next();
            db.put(c.text("key"), c.text("value"));
            while (!c.flag("stop") && entries.hasNext()) {
                last = entries.next();
            }
            return last.text();
        }
    }

    private void connect(Command c) {
        Krita.Builder builder = Krita.builder().timeout(c.seconds("timeout").orElseThrow());
        c.optional("token").ifPresent(builder::token);
        c.optional("profile").ifPresent(builder::profile);
        c.optional("token_file").map(Path::of).ifPresent(builder::tokenFile);
        c.optional("only_token").ifPresent(secret -> {
            Semaphore once = new Semaphore(1);
            builder.tokenSource(() -> {
                once.acquireUninterruptibly();
                return secret;
            });
        });
        client = builder.connect();
    }

    private Long acquire(String key, Duration ttl, Optional<Duration> wait) throws InterruptedException {
        Optional<DistributedLock> acquired =
                wait.isEmpty() ? Optional.of(client.lock(key, ttl)) : client.tryLock(key, ttl, wait.get());
        lock = acquired.orElse(lock);
        return acquired.map(DistributedLock::fencingNumber).orElse(null);
    }

    private static Object read(KeyReader reader, Command c) {
        if (c.text("op").equals("get")) {
            return reader.get(c.bytes("key")).map(entry -> c.show(entry.bytes())).orElse(null);
        }
        return reader.scan(c.prefix()).map(entry -> List.of(c.show(entry.key()), c.show(entry.bytes()))).toList();
    }

    private Object transact(Krita db, Command c) throws InterruptedException {
        Transaction.Computation<Object, InterruptedException> body = t -> {
            List<Object> results = new ArrayList<>();
            for (JsonNode step : c.json().get("steps")) {
                step(t, new Command(step), results);
            }
            return results;
        };
        Options.ForCommit[] options = options(c, Options.ForCommit[]::new);
        return c.json().has("request") ? db.transactRequest(c.json().get("request"), Object.class, body, options)
                : db.transactAndGet(body, options);
    }

    private void step(Transaction t, Command c, List<Object> results) throws InterruptedException {
        switch (c.text("op")) {
            case "get", "scan" -> results.add(read(t, c));
            case "put" -> t.put(c.bytes("key"), c.bytes("value"), options(c, Options.ForPut[]::new));
            case "delete" -> t.delete(c.bytes("key"));
            case "add" -> t.add(c.bytes("key"), c.delta(), options(c, Options.ForAdd[]::new));
            case "add_spread" -> t.addSpread(c.bytes("key"), c.delta());
            case "get_total" -> results.add(Long.toString(t.getTotal(c.bytes("key"))));
            case "send" -> t.send(client.queue(c.text("queue")), c.text("body"));
            case "ack" -> t.ack(job);
            case "patch" -> t.batch(Step.patch(c.bytes("key"), Map.of("n", 1)));
            case "patch_or_create" -> t.batch(Step.patch(c.bytes("key"), Map.of("n", 1)).orCreate());
            case "increment" -> {
                long sum = t.get(c.bytes("key")).map(Entry::asLong).orElse(0L) + c.delta();
                t.put(c.bytes("key"), Bytes.of(Long.toString(sum)));
            }
            case "pause" -> {
                paused.countDown();
                resumed.await();
            }
            default -> throw new UnsupportedOperationException(c.text("op"));
        }
    }

    private void work(Krita db, Command c) throws InterruptedException {
        Worker.Handler settle = claimed -> db.transact(t -> {
            t.add(claimed.text(), 1);
            t.ack(claimed);
        });
        Worker worker = db.worker()
                .handle(db.queue(c.text("queue")), c.flag("settle") ? settle : this::awaitFinish)
                .visibility(c.seconds("visibility").orElseThrow())
                .concurrency(c.json().get("concurrency").asInt())
                .onError((failed, error) -> System.err.println(failed + ": " + error))
                .start();
        startedWorker.complete(worker);
        worker.await();
    }

    private void awaitFinish(Job claimed) throws InterruptedException {
        startedJobs.add(claimed);
        Command finish = finishes.take();
        if (finish.json().has("steps")) {
            transact(client, finish);
        }
        if (finish.flag("fail")) {
            throw new IllegalStateException("the suite has asked for a failure");
        }
    }

    private <T> T[] options(Command c, IntFunction<T[]> array) {
        List<Options.Option> options = new ArrayList<>();
        c.optional("if_version").map(Long::valueOf).map(Options::ifVersion).ifPresent(options::add);
        c.optional("at_least").map(Long::valueOf).map(Options::atLeast).ifPresent(options::add);
        c.optional("idempotency_key").map(Options::idempotencyKey).ifPresent(options::add);
        c.optional("after").map(Options::after).ifPresent(options::add);
        c.seconds("ttl").map(Options::ttl).ifPresent(options::add);
        c.optional("limit").map(Long::valueOf).map(Options::limit).ifPresent(options::add);
        c.optional("field").map(Options::orderBy).ifPresent(options::add);
        if (c.flag("reverse")) {
            options.add(Options.reverse());
        }
        if (c.flag("fenced")) {
            options.add(Options.fence(lock));
        }
        return options.toArray(array);
    }

    private static JsonNode describe(Job job) {
        return JSON.createObjectNode().put("body", job.text()).put("attempts", job.attempts());
    }

    private static JsonNode describe(Change change) {
        return JSON.createObjectNode()
                .put("kind", change.kind().name().toLowerCase(Locale.ROOT))
                .put("key", change.key().text())
                .put("value", change.entry().map(Entry::text).orElse(null))
                .put("cursor", change.cursor());
    }

    private static JsonNode describe(Exception e, Command c) {
        ObjectNode error = JSON.createObjectNode().put("class", classOf(e, c)).put("message", e.toString());
        if (e instanceof NotAppliedException rejected) {
            rejected.key().ifPresent(key -> error.put("key", key.toString()));
            rejected.index().ifPresent(index -> error.put("index", index));
            error.put("lock_held", rejected.isLockHeld());
        }
        if (e instanceof ConditionFailedException failed) {
            error.put("current_version", failed.currentVersion());
        }
        return error;
    }

    private static String classOf(Exception e, Command c) {
        if (!(e instanceof KritaException error)) {
            return e instanceof InterruptedException ? "Canceled" : "unexpected";
        }
        if (error instanceof UnavailableException) {
            return "UnavailableError";
        }
        return switch (error.code()) {
            case UNAUTHENTICATED, PERMISSION_DENIED -> "AccessError";
            case CONDITION_FAILED -> c.text("op").equals("transact") ? "WriteConditionFailed" : "ConditionFailed";
            case NOT_AN_INTEGER -> "NotAnInteger";
            case INTEGER_OVERFLOW -> "IntegerOverflow";
            case UNIQUE_VIOLATION -> c.text("op").equals("create_index") ? "IndexBuildFailed" : "UniqueViolation";
            case SNAPSHOT_ENDED -> "SnapshotEnded";
            case WRONG_CLUSTER -> "ConfigurationError";
            case QUEUE_FULL -> "QueueFull";
            case INVALID_ARGUMENT -> "RequestError";
            default -> error.getClass().getSimpleName().replace("Exception", "");
        };
    }

    /** A command, or a step of a transaction. */
    private record Command(JsonNode json) {
        Optional<String> optional(String name) {
            return json.hasNonNull(name) ? Optional.of(json.get(name).asText()) : Optional.empty();
        }

        String text(String name) {
            return optional(name).orElseThrow();
        }

        boolean flag(String name) {
            return json.path(name).asBoolean();
        }

        long delta() {
            return Long.parseLong(text("delta"));
        }

        Optional<Duration> seconds(String name) {
            return optional(name).map(seconds -> Duration.ofMillis(Math.round(Double.parseDouble(seconds) * 1000)));
        }

        Bytes bytes(String name) {
            return flag("hex") ? Bytes.of(HexFormat.of().parseHex(text(name))) : Bytes.of(text(name));
        }

        Range prefix() {
            return Range.prefix(bytes("prefix"));
        }

        String show(Bytes bytes) {
            return flag("hex") ? HexFormat.of().formatHex(bytes.toArray()) : bytes.text();
        }
    }
}
