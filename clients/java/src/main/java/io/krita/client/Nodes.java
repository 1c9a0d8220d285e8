package io.krita.client;

import java.lang.System.Logger.Level;
import java.net.URI;
import java.util.ArrayList;
import java.util.Collections;
import java.util.HashMap;
import java.util.LinkedHashSet;
import java.util.List;
import java.util.Map;
import java.util.Set;
import java.util.concurrent.ThreadLocalRandom;

/** The base URLs of the cluster. All requests go to one node until it fails. */
final class Nodes {
    static final int DEFAULT_PORT = 8080;

    /** How long a node that did not respond is skipped, so that an election does not lead back to it. */
    private static final long AVOID_MS = 5000;

    private final List<String> seeds;
    private final Map<String, Deadline> avoided = new HashMap<>();
    private List<String> all;
    private volatile String current;

    Nodes(List<String> seeds) {
        this.seeds = seeds;
        all = seeds.stream().distinct().toList();
        // A random start spreads many clients over the nodes.
        current = all.get(ThreadLocalRandom.current().nextInt(all.size()));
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

    String current() {
        return current;
    }

    /** Replaces the discovered nodes. The seeds always stay. */
    synchronized void learn(List<String> addresses) {
        Set<String> urls = new LinkedHashSet<>(seeds);
        for (String address : addresses) {
            try {
                urls.add(urlOf(address, URI.create(current).getScheme(), DEFAULT_PORT));
            } catch (IllegalArgumentException e) {
                Background.LOG.log(Level.WARNING, "cannot fail over to a member: " + e.getMessage());
            }
        }
        all = List.copyOf(urls);
    }

    /** Moves on from a node that did not respond. */
    synchronized void markDown(String node) {
        avoided.put(node, Deadline.afterMs(AVOID_MS));
        leave(node);
    }

    /** Moves on from a node, unless another request has already done so. */
    synchronized void leave(String node) {
        if (node.equals(current)) {
            avoided.values().removeIf(Deadline::hasPassed);
            List<String> order = new ArrayList<>(all);
            Collections.rotate(order, -(all.indexOf(node) + 1));
            current = order.stream().filter(next -> !avoided.containsKey(next)).findFirst().orElse(order.get(0));
        }
    }
}
