package io.krita.client;

import com.fasterxml.jackson.databind.JsonNode;
import java.util.List;
import java.util.Optional;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.atomic.AtomicBoolean;
import java.util.function.BiConsumer;
import java.util.function.BiFunction;
import java.util.function.Predicate;
import java.util.function.ToLongFunction;
import java.util.stream.Stream;

/**
 * Binds the client to one cluster, and moves it to that cluster's successor. All clients have these rules; see "Which
 * cluster a client uses" in the manual.
 */
final class Binding {
    private static final long SEARCH_INTERVAL_MS = 1000;
    /** A load balancer may lead to both clusters, so a move repeats the survey of the seeds this often. */
    private static final int CONFIRMATIONS = 16;

    /** What the node at an address has reported about its cluster. */
    record Answer(String node, JsonNode cluster) {
        String id() {
            return cluster.path("cluster_id").asText();
        }

        boolean isPrimary() {
            return !cluster.path("read_only").asBoolean();
        }

        /** Whether a field, which may have only the start of an ID, names this cluster. */
        boolean names(String field, String clusterId) {
            return Json.text(cluster, field).filter(clusterId::startsWith).isPresent();
        }

        Stream<String> addresses() {
            return Json.elements(cluster, "members").map(member -> member.path("address").asText());
        }
    }

    private final List<String> seeds;
    private final Nodes nodes;
    private final BiFunction<String, String, Optional<Answer>> ask;
    private final BiConsumer<Answer, Boolean> use;
    private final AtomicBoolean isSearching = new AtomicBoolean();
    private volatile Deadline nextSearch = Deadline.afterMs(0);
    private volatile String id = "";

    /**
     * @param ask requests the cluster at an address, on the condition that it has an ID, unless that is empty
     * @param use takes over the members of the client's cluster, and is told whether that is a new one
     */
    Binding(List<String> seeds, Nodes nodes, BiFunction<String, String, Optional<Answer>> ask,
            BiConsumer<Answer, Boolean> use) {
        this.seeds = seeds.stream().distinct().toList();
        this.nodes = nodes;
        this.ask = ask;
        this.use = use;
    }

    /** Empty until a node has reported it. */
    String id() {
        return id;
    }

    /** Uses a cluster, unless the client has moved since it was bound to {@code previous}. */
    synchronized void adopt(String previous, Answer answer) {
        if (!id.equals(previous)) {
            return;
        }
        id = answer.id();
        use.accept(answer, !id.equals(previous));
    }

    /**
     * Returns the cluster of a new client. The first answer may be from one that has taken over a seed's address, so it
     * decides alone only if most seeds are among its members.
     */
    Answer firstCluster(Answer first) {
        List<String> members = first.addresses().flatMap(it -> Nodes.memberUrl(it, first.node()).stream()).toList();
        if (seeds.size() == 1 || isMost(seeds, members::contains)) {
            return first;
        }
        List<Answer> others = survey(seeds.stream().filter(seed -> !seed.equals(first.node())).toList(), "");
        String message = "the configured addresses lead to different clusters: remove those of the other cluster";
        return firstChoice(Stream.concat(Stream.of(first), others.stream()).toList())
                .orElseThrow(() -> Failure.local(ErrorCode.WRONG_CLUSTER, message).toException());
    }

    /** Searches for a successor, because an address leads to another cluster or this one is read-only. */
    void suspectReplacement() {
        if (id.isEmpty() || !nextSearch.hasPassed()) {
            return;
        }
        nextSearch = Deadline.afterMs(SEARCH_INTERVAL_MS);
        Background.POOL.execute(() -> {
            if (isSearching.compareAndSet(false, true)) {
                try {
                    followSuccessor(id);
                } finally {
                    isSearching.set(false);
                }
            }
        });
    }

    private void followSuccessor(String own) {
        List<String> used = nodes.used();
        List<Answer> answers = survey(nodes.known(), "");
        List<String> answering = answers.stream().map(Answer::node).filter(seeds::contains).toList();
        // These requests have the ID, because a node that rejects it also closes the connection.
        successor(own, seeds, used, answers)
                .filter(found -> Stream.generate(() -> survey(answering, own)).limit(CONFIRMATIONS)
                        .noneMatch(again -> hasPrimary(again, own)))
                .ifPresent(found -> adopt(own, found));
    }

    /** Asks all addresses at once. */
    private List<Answer> survey(List<String> urls, String clusterId) {
        List<CompletableFuture<Optional<Answer>>> asked = urls.stream()
                .map(url -> CompletableFuture.supplyAsync(() -> ask.apply(url, clusterId), Background.POOL)).toList();
        return asked.stream().flatMap(answer -> answer.join().stream()).toList();
    }

    /** Chooses among the clusters at the seeds, unless there is a tie. */
    static Optional<Answer> firstChoice(List<Answer> answers) {
        List<Answer> candidates = answers.stream().filter(
                it -> answers.stream().noneMatch(other -> other.isPrimary() && it.names("restored_from", other.id())))
                .toList();
        // Being a primary only breaks a tie.
        ToLongFunction<Answer> score = it ->
                2 * answers.stream().filter(other -> other.id().equals(it.id())).count() + (it.isPrimary() ? 1 : 0);
        long highest = candidates.stream().mapToLong(score).max().orElse(0);
        List<Answer> best = candidates.stream().filter(it -> score.applyAsLong(it) == highest).toList();
        return best.stream().findFirst().filter(it -> best.stream().map(Answer::id).allMatch(it.id()::equals));
    }

    /** Returns a seed's answer if the client may move to its cluster. {@code used} includes the reached members. */
    static Optional<Answer> successor(String own, List<String> seeds, List<String> used, List<Answer> answers) {
        return answers.stream().filter(it -> seeds.contains(it.node()) && !hasPrimary(answers, own)).filter(it -> {
            Predicate<String> leadsThere =
                    url -> answers.stream().anyMatch(other -> other.node().equals(url) && other.id().equals(it.id()));
            // A restore may be a test, and silent members may return. A promotion is an operator's decision.
            boolean isRestored = it.names("restored_from", own) && isMost(used, leadsThere);
            return isMost(seeds, leadsThere) && (isRestored || it.names("promoted_from", own));
        }).findFirst();
    }

    private static boolean hasPrimary(List<Answer> answers, String clusterId) {
        return answers.stream().anyMatch(it -> it.id().equals(clusterId) && it.isPrimary());
    }

    private static boolean isMost(List<String> urls, Predicate<String> holds) {
        return 2 * urls.stream().filter(holds).count() > urls.size();
    }
}
