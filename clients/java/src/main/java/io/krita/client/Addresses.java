package io.krita.client;

import java.net.ConnectException;
import java.net.InetAddress;
import java.net.URI;
import java.net.UnknownHostException;
import java.util.Arrays;
import java.util.LinkedHashMap;
import java.util.List;
import java.util.Map;
import java.util.concurrent.Future;
import java.util.regex.Pattern;

/**
 * Chooses among the addresses of a host name. {@code java.net.http} tries only the first, and fails if DNS does. So
 * once a connection to it has failed, or while DNS is slow or absent, a request has an address in place of the name.
 * {@link NamedPeers} still verifies the name.
 */
final class Addresses {
    private static final Pattern LITERAL = Pattern.compile("\\[.*|[\\d.]+");
    /** How long a lookup may take before requests use the last answer. */
    private static final long PATIENCE_MS = 100;
    /** The JVM caches answers too, so most of these lookups stay in the process. */
    private static final long LOOKUP_INTERVAL_MS = 1000;
    private static final int ENTRIES_MAX = 1024;

    interface Resolver {
        InetAddress[] lookUp(String host) throws UnknownHostException;
    }

    private final Resolver resolver;
    /** By base URL. Guarded by {@code this}, like {@link #substituted}. */
    private final Map<String, Host> hosts = recent();
    /** The names for which addresses with their ports stand. */
    private final Map<String, String> substituted = recent();

    Addresses(Resolver resolver) {
        this.resolver = resolver;
    }

    /** Returns where to send a request. It blocks until the name's first lookup has ended. */
    Target targetOf(String node) throws ConnectException {
        Host host;
        synchronized (this) {
            host = hosts.computeIfAbsent(node, Host::new);
        }
        return host.isLiteral ? new Target(node, null, null) : host.target();
    }

    /** Returns the name that a server's certificate must have. */
    synchronized String nameOf(String address, int port) {
        return substituted.getOrDefault(address + " " + port, address);
    }

    private static <V> Map<String, V> recent() {
        return new LinkedHashMap<>(0, 0.75f, true) {
            private static final long serialVersionUID = 1;

            @Override
            protected boolean removeEldestEntry(Map.Entry<String, V> eldest) {
                return size() > ENTRIES_MAX;
            }
        };
    }

    /** A base URL, and the address that it leads to. Without a host, there is no other choice. */
    record Target(String url, Host host, String address) {
        /** Moves on to the next address, unless another request has already done so. */
        void fail() {
            if (host != null) {
                host.leave(address);
            }
        }

        /** Returns whether the name was replaced, and keeps it until it fails, because a proxy may route by it. */
        boolean restoreName() {
            if (host == null || url.equals(host.node)) {
                return false;
            }
            host.needsName = true;
            return true;
        }
    }

    private final class Host {
        private final String node;
        private final URI uri;
        private final boolean isLiteral;
        private volatile boolean needsName;
        // The remaining fields are guarded by this.
        private List<String> known = List.of();
        private String chosen = "";
        /** Whether {@link #known} is the answer of the latest lookup, which the library would get too. */
        private boolean isCurrent;
        private Future<?> lookup;
        private Deadline lookedUpAt;

        Host(String node) {
            this.node = node;
            uri = URI.create(node);
            isLiteral = LITERAL.matcher(uri.getHost()).matches();
        }

        Target target() throws ConnectException {
            Future<?> running;
            long waitMs;
            synchronized (this) {
                if (lookup == null || (lookup.isDone() && lookedUpAt.plusMs(LOOKUP_INTERVAL_MS).hasPassed())) {
                    lookedUpAt = Deadline.afterMs(0);
                    lookup = Background.POOL.submit(this::lookUp);
                    isCurrent = false;
                }
                running = lookup;
                waitMs = known.isEmpty() ? Long.MAX_VALUE : lookedUpAt.plusMs(PATIENCE_MS).remainingMs();
            }
            Background.isDoneWithin(running, waitMs);
            return choose();
        }

        private Void lookUp() throws UnknownHostException {
            List<String> found =
                    Arrays.stream(resolver.lookUp(uri.getHost())).map(InetAddress::getHostAddress).distinct().toList();
            synchronized (this) {
                known = found;
                isCurrent = true;
            }
            return null;
        }

        private synchronized Target choose() throws ConnectException {
            if (known.isEmpty()) {
                throw new ConnectException("cannot resolve " + uri.getHost());
            }
            chosen = known.contains(chosen) ? chosen : known.get(0);
            if (needsName || (isCurrent && chosen.equals(known.get(0)))) {
                return new Target(node, this, known.get(0));
            }
            int port = uri.getPort() >= 0 ? uri.getPort() : uri.getScheme().equals("https") ? 443 : 80;
            synchronized (Addresses.this) {
                substituted.put(chosen + " " + port, uri.getHost());
            }
            return new Target(Nodes.urlOf(chosen, uri.getScheme(), port) + uri.getRawPath(), this, chosen);
        }

        private synchronized void leave(String address) {
            needsName = false;
            if (address.equals(chosen)) {
                chosen = known.get((known.indexOf(address) + 1) % known.size());
            }
        }
    }
}
