package io.krita.client;

import java.net.URI;
import java.util.ArrayList;
import java.util.Collections;
import java.util.Comparator;
import java.util.LinkedHashMap;
import java.util.List;
import java.util.Map;
import java.util.Optional;
import java.util.concurrent.ThreadLocalRandom;
import java.util.function.Consumer;
import java.util.function.Predicate;
import java.util.regex.Pattern;
import java.util.stream.Stream;

/**
 * The base URLs of the cluster. Only the healthiest nodes get requests. The others are probed in the background, so
 * that no call waits to find out whether a node is back.
 */
final class Nodes {
    static final int DEFAULT_PORT = 8080;

    private static final long PROBE_INTERVAL_MS = 2000;
    /** An address that has never responded may be hidden by a load balancer, so it is rarely probed. */
    private static final long UNREACHED_PROBE_INTERVAL_MS = 10_000;

    /** The URLs whose requests leave this host without TLS. */
    private static final Pattern EXPOSED =
            Pattern.compile("http://(?!(localhost|127(\\.\\d+){3}|\\[::1])(:\\d+)?$).*");

    /** From the best to the worst. */
    enum Health {
        /** It has passed a probe, and has not failed since. */
        READY,
        /** It is impaired, or has reported an outage. */
        RESPONDING,
        /** It did not respond, or is a seed that has not been tried. */
        DOWN,
        /** It is a member that has never responded. */
        UNREACHED
    }

    private static final class Node {
        private Health health;
        /** Another address of the list may lead to the same node. */
        private boolean isSpare;
        /** The address may belong to a stranger, who would see the token. */
        private boolean isDoubtful;
        /** It did not respond, and has not responded to a probe since. */
        private boolean hasFailed;
        private boolean wasSlow;
        /** Null before the first probe. */
        private Deadline probedAt;

        Node(Health health) {
            this.health = health;
        }
    }

    private final List<String> seeds;
    private final Map<String, Node> nodes = new LinkedHashMap<>();
    /** Must not block. Null until the cluster's name is known. */
    private Consumer<String> probe;
    private int turn = ThreadLocalRandom.current().nextInt(1 << 16);

    Nodes(List<String> seeds) {
        this.seeds = seeds;
        seeds.forEach(url -> nodes.put(url, new Node(Health.DOWN)));
    }

    /** Completes a host, a host with a port, or a URL. */
    static String urlOf(String address, String scheme, int port) {
        String url = address;
        if (!address.contains("://")) {
            String host = address.matches("[^\\[]*:.*:.*") ? "[" + address + "]" : address;
            url = scheme + "://" + (host.matches(".*:\\d+") ? host : host + ":" + port);
        }
        URI parsed = URI.create(url);
        if (!url.matches("https?://[^?#@]+") || parsed.getHost() == null || parsed.getPort() > 65_535) {
            throw new IllegalArgumentException(
                    "a node must be host:port or an HTTP URL, without _ in the host, not " + address);
        }
        return url.replaceFirst("/$", "");
    }

    /** Completes an address that the node at {@code sender} has reported, unless it is invalid. */
    static Optional<String> memberUrl(String address, String sender) {
        try {
            return Optional.of(urlOf(address, URI.create(sender).getScheme(), DEFAULT_PORT));
        } catch (IllegalArgumentException e) {
            return Optional.empty();
        }
    }

    /**
     * Returns {@code leader}, unless another node is healthier. Otherwise the nodes take turns. A retry avoids the node
     * that has {@code failed} it. Both may be null.
     */
    synchronized String choose(String leader, String failed) {
        probeDue();
        List<String> order = new ArrayList<>(nodes.keySet());
        Collections.rotate(order, -turn);
        String best = Collections.min(order, Comparator.comparingInt(url -> 8 * nodes.get(url).health.ordinal()
                + (url.equals(failed) ? 4 : 0) + (url.equals(leader) ? 0 : 2) + (nodes.get(url).isSpare ? 1 : 0)));
        if (!best.equals(leader)) {
            turn = (turn + order.indexOf(best) + 1) % order.size();
        }
        return best;
    }

    /** Replaces the discovered nodes, and starts to probe. The seeds always stay. */
    synchronized void learn(List<String> members, Consumer<String> prober) {
        // With one member there is nothing to spread over, and a seed may be a proxy.
        List<String> preferred = members.size() < 2 ? seeds : members;
        List<String> all = Stream.concat(seeds.stream(), members.stream()).toList();
        nodes.keySet().retainAll(all);
        boolean isDirect = !Collections.disjoint(seeds, members);
        for (String url : all) {
            Node node = nodes.computeIfAbsent(url, unused -> new Node(Health.UNREACHED));
            node.isSpare = !preferred.contains(url);
            node.isDoubtful = !isDirect && EXPOSED.matcher(url).matches();
        }
        probe = prober;
        probeDue();
    }

    /** Drops what is known about the previous cluster's nodes. The next cluster has responded at {@code seed}. */
    synchronized void forgetAllBut(String seed) {
        nodes.clear();
        seeds.forEach(url -> nodes.put(url, new Node(url.equals(seed) ? Health.RESPONDING : Health.DOWN)));
    }

    /** Returns the addresses that may get the token. */
    List<String> known() {
        return urlsOf(node -> node.health != Health.UNREACHED || !node.isDoubtful);
    }

    /** Returns the seeds, and the members that have ever responded. */
    List<String> used() {
        return urlsOf(node -> node.health != Health.UNREACHED);
    }

    boolean isAnyReady() {
        return !urlsOf(node -> node.health == Health.READY).isEmpty();
    }

    private synchronized List<String> urlsOf(Predicate<Node> condition) {
        return nodes.keySet().stream().filter(url -> condition.test(nodes.get(url))).toList();
    }

    synchronized boolean hasChoice() {
        return nodes.size() > 1;
    }

    /** Records a response. Only readiness tells an impaired node from a distant or busy one. */
    void served(String url, boolean wasSlow) {
        update(url, node -> {
            node.health = node.health == Health.READY ? Health.READY : Health.RESPONDING;
            node.wasSlow |= wasSlow;
        });
    }

    /** Avoids a node that could not serve a request, until it passes a probe. */
    void leave(String url) {
        update(url, node -> node.health = node.health == Health.READY ? Health.RESPONDING : node.health);
    }

    /** Avoids a node that did not respond. */
    void markDown(String url) {
        update(url, node -> {
            node.health = node.health == Health.UNREACHED ? Health.UNREACHED : Health.DOWN;
            node.hasFailed = true;
        });
    }

    void probed(String url, Health health) {
        update(url, node -> {
            node.health = health;
            node.hasFailed = false;
        });
    }

    private synchronized void update(String url, Consumer<Node> change) {
        Optional.ofNullable(nodes.get(url)).ifPresent(change);
    }

    private void probeDue() {
        if (probe == null || !hasChoice()) {
            return;
        }
        nodes.forEach((url, node) -> {
            if (node.health == Health.READY && !node.wasSlow) {
                return;
            }
            // Behind a tunnel, a member's address is one of another network. Try it only as a last resort.
            if (node.isDoubtful && node.health == Health.UNREACHED
                    && nodes.values().stream().anyMatch(it -> it.health != Health.UNREACHED && !it.hasFailed)) {
                return;
            }
            boolean isRare = node.health == Health.UNREACHED
                    && nodes.values().stream().anyMatch(other -> other.health.compareTo(Health.DOWN) < 0);
            long intervalMs = isRare ? UNREACHED_PROBE_INTERVAL_MS : PROBE_INTERVAL_MS;
            if (node.probedAt == null || node.probedAt.plusMs(intervalMs).hasPassed()) {
                node.wasSlow = false;
                node.probedAt = Deadline.afterMs(0);
                probe.accept(url);
            }
        });
    }
}
