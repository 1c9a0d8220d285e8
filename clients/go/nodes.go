package krita

import (
	"maps"
	"math/rand/v2"
	"slices"
	"sync"
	"time"
)

// avoidFor is how long a node that did not respond is the last choice.
const avoidFor = 10 * time.Second

// A nodeList chooses among the base URLs of the cluster. All requests go to one node until it fails.
type nodeList struct {
	seeds []string

	mu     sync.Mutex
	all    []string // includes the seeds, so it is never empty
	chosen string
	downAt map[string]time.Time
}

func newNodeList(seeds []string) *nodeList {
	// A random start spreads many clients over the nodes.
	n := &nodeList{seeds: seeds, chosen: seeds[rand.N(len(seeds))], downAt: map[string]time.Time{}}
	n.learn(nil)
	return n
}

func (n *nodeList) current() string {
	n.mu.Lock()
	defer n.mu.Unlock()
	return n.chosen
}

// learn replaces the discovered nodes.
func (n *nodeList) learn(members []string) {
	n.mu.Lock()
	defer n.mu.Unlock()
	n.all = distinct(slices.Concat(n.seeds, members))
	maps.DeleteFunc(n.downAt, func(_ string, at time.Time) bool { return time.Since(at) > avoidFor })
}

// markDown moves on from a node that did not respond.
func (n *nodeList) markDown(node string) {
	n.mu.Lock()
	n.downAt[node] = time.Now()
	n.mu.Unlock()
	n.leave(node)
}

// leave moves on from a node that could not serve a request, unless another request has already done so.
func (n *nodeList) leave(node string) {
	n.mu.Lock()
	defer n.mu.Unlock()
	if node != n.chosen {
		return
	}
	next := slices.Index(n.all, node) + 1
	order := slices.Concat(n.all[next:], n.all[:next])
	up := slices.IndexFunc(order, func(node string) bool { return time.Since(n.downAt[node]) > avoidFor })
	n.chosen = order[max(0, up)]
}

// distinct returns a sorted copy without duplicates.
func distinct(s []string) []string { return slices.Compact(slices.Sorted(slices.Values(s))) }
