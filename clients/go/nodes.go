package krita

import (
	"context"
	"math/rand/v2"
	"net"
	"net/http"
	neturl "net/url"
	"slices"
	"sync"
	"time"
)

const (
	probeInterval = 2 * time.Second
	// An address that has never responded may be hidden by a load balancer, so it is rarely probed.
	unreachedProbeInterval = 10 * time.Second
)

// A health is what the client knows about a node, from the best to the worst.
type health int

const (
	ready      health = iota // it has passed a probe, and has not failed since
	responding               // it is impaired, or has reported an outage
	down                     // it did not respond, or is a seed that has not been tried
	unreached                // it is a member that has never responded
)

type node struct {
	url      string
	health   health
	spare    bool // another address of the list may lead to the same node
	doubtful bool // the address may belong to a stranger, who would see the token
	failed   bool // it did not respond, and has not responded to a probe since
	wasSlow  bool // since the last probe
	probedAt time.Time
}

// A nodeList chooses among the base URLs of the cluster. Only the healthiest nodes get requests, and the others are
// probed in the background, so that no call waits to find out whether a node is back.
type nodeList struct {
	seeds []string

	mu    sync.Mutex
	probe func(url string) // must not block; nil until the cluster's name is known
	nodes []*node          // includes the seeds, so it is never empty
	turn  int
}

func newNodeList(seeds []string) *nodeList {
	n := &nodeList{seeds: seeds, turn: rand.N(1 << 16)}
	for _, url := range distinct(seeds) {
		n.nodes = append(n.nodes, &node{url: url, health: down})
	}
	return n
}

// choose returns leader, unless another node is healthier. Otherwise the nodes take turns. A retry avoids the node
// that has failed it.
func (n *nodeList) choose(leader, failed string) string {
	n.mu.Lock()
	defer n.mu.Unlock()
	n.probeDue()
	rank := func(it *node) int {
		return 8*int(it.health) + 4*countTrue(it.url == failed) + 2*countTrue(it.url != leader) + countTrue(it.spare)
	}
	best := n.turn % len(n.nodes)
	for i := range n.nodes {
		if next := (n.turn + i) % len(n.nodes); rank(n.nodes[next]) < rank(n.nodes[best]) {
			best = next
		}
	}
	if n.nodes[best].url != leader {
		n.turn = best + 1
	}
	return n.nodes[best].url
}

// learn replaces the discovered nodes.
func (n *nodeList) learn(members []string) {
	n.mu.Lock()
	defer n.mu.Unlock()
	preferred := members
	if len(members) < 2 { // There is nothing to spread over, and a seed may be a proxy.
		preferred = n.seeds
	}
	isDirect := slices.ContainsFunc(n.seeds, func(seed string) bool { return slices.Contains(members, seed) })
	var nodes []*node
	for _, url := range distinct(slices.Concat(n.seeds, members)) {
		it := n.find(url)
		if it == nil {
			it = &node{url: url, health: unreached}
		}
		it.spare = !slices.Contains(preferred, url)
		it.doubtful = !isDirect && !slices.Contains(n.seeds, url) && isExposed(url)
		nodes = append(nodes, it)
	}
	n.nodes = nodes
}

// forgetAllBut drops what is known about the previous cluster's nodes. The next cluster has responded at seed.
func (n *nodeList) forgetAllBut(seed string) {
	n.mu.Lock()
	defer n.mu.Unlock()
	n.nodes = newNodeList(n.seeds).nodes
	if it := n.find(seed); it != nil {
		it.health = responding
	}
}

// addresses returns those that may get the token, and of them the seeds and the members that have ever responded.
func (n *nodeList) addresses() (known, used []string) {
	n.mu.Lock()
	defer n.mu.Unlock()
	for _, it := range n.nodes {
		if it.health != unreached {
			used = append(used, it.url)
		}
		if it.health != unreached || !it.doubtful {
			known = append(known, it.url)
		}
	}
	return known, used
}

func (n *nodeList) anyReady() bool {
	n.mu.Lock()
	defer n.mu.Unlock()
	return slices.ContainsFunc(n.nodes, func(it *node) bool { return it.health == ready })
}

func (n *nodeList) startProbing(probe func(url string)) {
	n.mu.Lock()
	defer n.mu.Unlock()
	n.probe = probe
	n.probeDue()
}

// served records a response. Only readiness tells an impaired node from a distant or busy one.
func (n *nodeList) served(url string, wasSlow bool) {
	n.update(url, func(it *node) { it.health, it.wasSlow = min(it.health, responding), it.wasSlow || wasSlow })
}

// leave avoids a node that could not serve a request, until it passes a probe.
func (n *nodeList) leave(url string) {
	n.update(url, func(it *node) { it.health = max(it.health, responding) })
}

// markDown avoids a node that did not respond.
func (n *nodeList) markDown(url string) {
	n.update(url, func(it *node) { it.health, it.failed = max(it.health, down), true })
}

func (n *nodeList) probed(url string, h health) {
	n.update(url, func(it *node) { it.health, it.failed = h, false })
}

func (n *nodeList) update(url string, change func(*node)) {
	n.mu.Lock()
	defer n.mu.Unlock()
	if it := n.find(url); it != nil {
		change(it)
	}
}

func (n *nodeList) find(url string) *node {
	if i := slices.IndexFunc(n.nodes, func(it *node) bool { return it.url == url }); i >= 0 {
		return n.nodes[i]
	}
	return nil
}

func (n *nodeList) probeDue() {
	if n.probe == nil || len(n.nodes) == 1 {
		return
	}
	isServed := slices.ContainsFunc(n.nodes, func(it *node) bool { return it.health <= responding })
	hasAlternative := slices.ContainsFunc(n.nodes, func(it *node) bool { return it.health != unreached && !it.failed })
	for _, it := range n.nodes {
		// Behind a tunnel, a member's address is one of another network. Try it only as a last resort.
		if it.doubtful && it.health == unreached && hasAlternative {
			continue
		}
		interval := probeInterval
		if it.health == unreached && isServed {
			interval = unreachedProbeInterval
		}
		if (it.health != ready || it.wasSlow) && time.Since(it.probedAt) >= interval {
			it.wasSlow, it.probedAt = false, time.Now()
			n.probe(it.url)
		}
	}
}

// probe finds out whether a node of this cluster is ready at url.
func (c *Client) probe(ctx context.Context, url string) {
	get := func(path string, into any) *Error {
		req := request{method: http.MethodGet, path: path, into: into, probe: true, lane: urgent, only: url}
		_, e := c.newCall(req).attempt(ctx)
		return e
	}
	var cluster clusterReply
	switch e := get("/v1/cluster", &cluster); {
	case e == nil && cluster.Name == c.config.ClusterName:
		// A proxy may not pass this path on, which is no fault of its node.
		if e = get("/readyz", nil); e == nil || e.status > 0 && e.status < http.StatusInternalServerError {
			c.nodes.probed(url, ready)
		} else if e.status > 0 {
			c.nodes.probed(url, responding)
		}
	case e != nil && (e.Code == ErrUnauthenticated || e.atLimit()):
		c.nodes.served(url, false)
	default:
		c.nodes.markDown(url)
		// Calls prefer the members, even if those are all down, so only a probe may meet the successor at a seed.
		if e != nil && e.Code == errWrongCluster && !c.nodes.anyReady() {
			c.suspectReplacement()
		}
	}
}

// isExposed reports whether a request to url leaves this host without TLS.
func isExposed(url string) bool {
	u, err := neturl.Parse(url)
	return err != nil || u.Scheme == "http" && u.Hostname() != "localhost" && !net.ParseIP(u.Hostname()).IsLoopback()
}

// distinct returns a sorted copy without duplicates.
func distinct(s []string) []string { return slices.Compact(slices.Sorted(slices.Values(s))) }
