package io.krita.client;

import static io.krita.client.FakeCluster.WRITTEN;
import static io.krita.client.FakeCluster.reply;
import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertFalse;
import static org.junit.jupiter.api.Assertions.assertNull;

import java.util.ArrayList;
import java.util.List;
import java.util.stream.Collectors;
import java.util.stream.Stream;
import org.junit.jupiter.api.Test;

class RoutingTest {
    private final Nodes nodes = new Nodes(List.of("lb"));
    private final List<String> probed = new ArrayList<>();

    private void discover(Nodes.Health health) {
        nodes.served("lb", false);
        nodes.learn(List.of("a", "b", "c"), probed::add);
        probed.forEach(node -> nodes.probed(node, node.equals("lb") ? Nodes.Health.READY : health));
    }

    private String choices(String leader) {
        return Stream.generate(() -> nodes.choose(leader, null)).limit(6).sorted().collect(Collectors.joining());
    }

    @Test
    void requestsSpreadAgainOnceTheirNodeIsBack() {
        discover(Nodes.Health.READY);
        assertEquals("aabbcc", choices(null));
        nodes.markDown("a");
        assertEquals("bbbccc", choices(null));
        nodes.probed("a", Nodes.Health.READY);
        assertEquals("aabbcc", choices(null));
    }

    @Test
    void leaderIsPreferredUnlessAnotherNodeIsHealthier() {
        discover(Nodes.Health.READY);
        assertEquals("cccccc", choices("c"));
        nodes.leave("c");
        assertEquals("aaabbb", choices("c"));
    }

    @Test
    void hiddenMembersGetNoCallsEvenIfTheBalancerFails() {
        discover(Nodes.Health.UNREACHED);
        nodes.markDown("lb");
        assertEquals("lb", nodes.choose("a", "lb"));
    }

    @Test
    void plainHttpProbesDoubtfulMembersOnlyAfterTheSeedFails() {
        String seed = "http://localhost:1";
        Nodes tunneled = new Nodes(List.of(seed));
        tunneled.served(seed, false);
        tunneled.learn(List.of("http://a.invalid:1", "http://127.0.0.1:2"), probed::add);
        assertEquals(seed, tunneled.choose("http://a.invalid:1", null));
        assertEquals(List.of(seed, "http://127.0.0.1:2"), probed);
        tunneled.markDown(seed);
        tunneled.choose(null, seed);
        assertEquals(List.of(seed, "http://127.0.0.1:2", "http://a.invalid:1"), probed);

        probed.clear();
        List<String> members = List.of("http://a.invalid:1", "http://b.invalid:1");
        new Nodes(members.subList(0, 1)).learn(members, probed::add);
        assertEquals(members, probed);
    }

    @Test
    void hintReplacesTheRoutesThatItOverlaps() throws Exception {
        Routes routes = new Routes();
        Transport.Message from = new Transport.Message(null, "https://x:1", "GET", "", null, Bytes.EMPTY, 0, 0);
        for (String hint : List.of("address=a:1, first=0000000000000000, last=ffffffffffffffff", "address=c:1")) {
            routes.learn(reply(200, "", "Krita-Leader", hint).send(from));
        }
        assertEquals("https://a:1", routes.leaderOf(Bytes.of("k")));
        routes.learn(reply(200, "", "Krita-Leader", "address=b:1, first=0000000000000001, last=0000000000000001")
                .send(from));
        assertNull(routes.leaderOf(Bytes.of("k")));
    }

    @Test
    void clusterWithoutHashTagsGetsNoAnchorAndClaimsTheKeyOfTaggedWrite() {
        FakeCluster cluster = new FakeCluster(WRITTEN);
        cluster.connect().transact(transaction -> transaction.put("{a}", "1"));
        assertNull(cluster.headers("Krita-Idempotency-Scope").get(0));
        assertFalse(cluster.body(0).contains("anchor_key"), cluster.body(0));
    }
}
