package io.krita.client;

import static io.krita.client.FakeCluster.LOST;
import static io.krita.client.FakeCluster.REFUSED;
import static io.krita.client.FakeCluster.WRITTEN;
import static io.krita.client.FakeCluster.error;
import static io.krita.client.FakeCluster.reply;
import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertFalse;
import static org.junit.jupiter.api.Assertions.assertThrows;
import static org.junit.jupiter.api.Assertions.assertThrowsExactly;
import static org.junit.jupiter.api.Assertions.assertTrue;

import java.net.InetAddress;
import java.net.UnknownHostException;
import java.util.ArrayList;
import java.util.Arrays;
import java.util.Iterator;
import java.util.List;
import java.util.Map;
import java.util.Set;
import java.util.concurrent.atomic.AtomicBoolean;
import java.util.function.Function;
import javax.net.ssl.SSLContext;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.Timeout;

/** Tests proxies, names, raw requests and the listener, without a network. */
@Timeout(60)
class NetworkTest {
    private static final Transport TOO_LARGE = reply(413, "<html>");

    @Test
    void refusalOfAProxyIsNotAnUnknownOutcome() {
        FakeCluster cluster = new FakeCluster(TOO_LARGE, reply(403, ""), reply(429, ""), WRITTEN, LOST, TOO_LARGE);
        Krita db = cluster.connect(Krita.builder().discover(false));
        assertThrowsExactly(NotAppliedException.class, () -> db.delete("k"));
        assertThrowsExactly(NotAppliedException.class, () -> db.delete("k"));
        db.delete("k");
        assertThrows(OutcomeUnknownException.class, () -> db.delete("k"));
        assertEquals(6, cluster.sent().size());
    }

    @Test
    void rawRequestIsRepeatedOnlyIfThatIsSafe() {
        Transport full = error(507, "QUOTA_EXCEEDED");
        FakeCluster cluster = new FakeCluster(REFUSED, LOST, LOST, WRITTEN, LOST, full, LOST, full);
        Krita db = cluster.connect(Krita.builder().token("secret"));
        RestRequest post = RestRequest.of("POST", "/v1/route").parameter("a", "b c").json(Map.of("n", 1));
        OutcomeUnknownException unknown = assertThrows(OutcomeUnknownException.class, () -> db.request(post));
        assertThrows(IllegalArgumentException.class, () -> db.resolve(unknown));
        assertEquals(Map.of("version", 7), db.request(post.idempotent()).json(Map.class));
        assertThrows(OutcomeUnknownException.class, () -> db.request(post));
        assertThrows(NotAppliedException.class, () -> db.request(RestRequest.of("GET", "/v1/route")));
        assertEquals("/v1/route?a=b%20c {'n':1}", cluster.sent().get(0).target() + " " + cluster.body(0));
        assertEquals(Set.of("Bearer secret"), Set.copyOf(cluster.headers("Authorization")));
        for (String path : List.of("@elsewhere.invalid/v1/", "/v1/scan?limit=1", "/v1/kv/%")) {
            assertThrows(IllegalArgumentException.class, () -> RestRequest.of("GET", path));
        }
    }

    @Test
    void rawResponseDoesNotHideAnEarlierAttempt() {
        Transport partial = reply(200, "{'results':[{'version':1},{'error':{'name':'UNAVAILABLE'}}]}");
        RestRequest post = RestRequest.of("POST", "/v1/route").idempotent();
        for (Transport response : List.of(partial, reply(409, "{'ticket':'1'}"))) {
            Krita db = new FakeCluster(response, LOST, response).connect();
            db.request(post);
            assertThrows(OutcomeUnknownException.class, () -> db.request(post));
        }
    }

    @Test
    void redirectLeavesAWriteUncertain() {
        Transport redirect = reply(302, "<html>");
        FakeCluster cluster = new FakeCluster(redirect, WRITTEN, redirect, TOO_LARGE, redirect);
        Krita db = cluster.connect(Krita.builder().discover(false));
        db.delete("k");
        assertThrows(OutcomeUnknownException.class, () -> db.delete("k"));
        assertThrowsExactly(NotAppliedException.class, () -> db.get("k"));
        assertEquals(5, cluster.sent().size());
    }

    @Test
    void onlyARecordDecidesAnUncertainRawWrite() {
        Transport failed = error(412, "CONDITION_FAILED");
        Krita db = new FakeCluster(failed, LOST, failed, LOST, failed, LOST, failed).connect();
        Function<String, RestRequest> with = name -> RestRequest.of("PUT", "/v1/kv/k").header(name, "1").idempotent();
        assertThrows(ConditionFailedException.class, () -> db.request(with.apply("If-Match")));
        assertThrows(OutcomeUnknownException.class, () -> db.request(with.apply("If-Match")));
        assertThrows(ConditionFailedException.class, () -> db.request(with.apply("idempotency-key")));
        assertThrows(ConditionFailedException.class, () -> db.request(with.apply("Krita-Change-Id")));
    }

    @Test
    void uncertainRawWriteKeepsTheNameOfItsToken() {
        Transport rejected = error(401, "UNAUTHENTICATED");
        FakeCluster cluster = new FakeCluster(LOST, rejected, WRITTEN, LOST, rejected, WRITTEN);
        Iterator<String> tokens = List.of("a.1", "a.2", "b.1").iterator();
        Krita db = cluster.connect(Krita.builder().tokenSource(tokens::next));
        RestRequest add = RestRequest.of("POST", "/v1/add/k").header("Idempotency-Key", "1").idempotent();
        assertEquals(200, db.request(add).status());
        assertThrows(OutcomeUnknownException.class, () -> db.request(add));
        assertEquals("[Bearer a.1, Bearer a.1, Bearer a.2, Bearer a.2, Bearer a.2]",
                cluster.headers("Authorization").toString());
    }

    @Test
    void rawHeadIsRejected() {
        assertThrows(IllegalArgumentException.class, () -> RestRequest.of("HEAD", "/v1/kv/k"));
    }

    @Test
    void errorOfTheListenerDoesNotAffectTheCall() {
        CallListener.End failing = error -> {
            throw new NoClassDefFoundError();
        };
        CallListener atStart = (name, headers) -> {
            throw new NoClassDefFoundError();
        };
        for (CallListener listener : List.<CallListener>of(atStart, (name, headers) -> failing)) {
            assertEquals(7, new FakeCluster(WRITTEN).connect(Krita.builder().listener(listener)).put("k", "v"));
        }
    }

    @Test
    void attemptsOfAChangeShareAnId() {
        FakeCluster cluster = new FakeCluster(LOST, WRITTEN);
        cluster.connect().indexes().drop("i");
        List<String> ids = cluster.headers("Krita-Change-Id");
        assertTrue(ids.get(0).matches("\\d+-[0-9a-f]{16}"));
        assertEquals(ids.get(0), ids.get(1));
    }

    @Test
    void listenerSeesEachCallOnceAndCannotFailIt() {
        List<String> ends = new ArrayList<>();
        FakeCluster cluster = new FakeCluster(LOST, WRITTEN, error(403, "PERMISSION_DENIED"));
        Krita db = cluster.connect(Krita.builder().listener((name, headers) -> {
            headers.put("traceparent", "in " + name);
            headers.put("tracestate", "malformed\n");
            return error -> {
                ends.add(name + " " + (error instanceof KritaException known ? known.code() : error));
                throw new IllegalStateException("a fault of the listener");
            };
        }));
        assertEquals(7, db.put("k", "v"));
        assertThrows(NotAppliedException.class, () -> db.transact(t -> t.get("k")));
        assertEquals(List.of("put null", "transact PERMISSION_DENIED"), ends);
        assertEquals(List.of("in put", "in put", "in transact"), cluster.headers("traceparent"));
        assertEquals(Arrays.asList(null, null, null), cluster.headers("tracestate"));
        assertEquals(Map.of(), Tracer.headers());
    }

    @Test
    void addressReplacesTheNameOnlyAfterAFailure() throws Exception {
        AtomicBoolean resolves = new AtomicBoolean(true);
        Addresses addresses = new Addresses(host -> {
            if (!resolves.get()) {
                throw new UnknownHostException(host);
            }
            return new InetAddress[] {InetAddress.getByName("127.0.0.2"), InetAddress.getByName("::1")};
        });
        String node = "https://db.invalid/path";
        Addresses.Target first = addresses.targetOf(node);
        assertEquals(node, first.url());
        assertFalse(first.restoreName());
        first.fail();
        first.fail();
        Addresses.Target second = addresses.targetOf(node);
        assertEquals("https://[0:0:0:0:0:0:0:1]:443/path", second.url());
        SSLContext context = NamedPeers.around(SSLContext.getDefault(), addresses);
        assertEquals("db.invalid", context.createSSLEngine(second.address(), 443).getPeerHost());

        second.fail();
        resolves.set(false);
        Addresses.Target remembered = addresses.targetOf(node);
        while (remembered.url().equals(node)) {
            Thread.yield();
            remembered = addresses.targetOf(node);
        }
        assertEquals("https://127.0.0.2:443/path", remembered.url());
        assertTrue(remembered.restoreName());
        Addresses.Target restored = addresses.targetOf(node);
        assertEquals(node, restored.url());
        restored.fail();
        assertEquals(second.url(), addresses.targetOf(node).url());
    }
}
