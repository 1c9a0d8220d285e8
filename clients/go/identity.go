package krita

// This file binds the client to one cluster, and moves it to that cluster's successor. All clients have these rules;
// see "Which cluster a client uses" in the manual.

import (
	"context"
	"net/http"
	"slices"
	"strings"
	"sync"
	"time"
)

const (
	surveyTimeout  = 1500 * time.Millisecond
	searchInterval = time.Second
	// A load balancer may lead to both clusters, so a move repeats the survey of the seeds this often.
	confirmations = 16
	// minFeatureVersion is that of release 0.4.0. An older node would ignore fields of some requests.
	minFeatureVersion = 23
)

// A binding is the cluster that a client uses.
type binding struct {
	mu         sync.RWMutex
	id         string // "" until a node has reported it
	searching  bool
	searchedAt time.Time
}

// A clusterReply is what the node at an address has reported about its cluster.
type clusterReply struct {
	node         string
	Name         string `json:"cluster_name"`
	ID           string `json:"cluster_id"`
	Feature      int    `json:"feature_version"`
	HashTags     bool   `json:"hash_tags"`
	ReadOnly     bool   `json:"read_only"`
	PromotedFrom string `json:"promoted_from"`
	RestoredFrom string `json:"restored_from"`
	Members      []struct{ Address string }
}

func (r clusterReply) memberURLs() (urls []string) {
	for _, member := range r.Members {
		if url, err := memberURL(member.Address, r.node); err == nil {
			urls = append(urls, url)
		}
	}
	return urls
}

func (c *Client) clusterID() string {
	c.binding.mu.RLock()
	defer c.binding.mu.RUnlock()
	return c.binding.id
}

// adopt uses a cluster and its members, unless the client has moved since it was bound to previous.
func (c *Client) adopt(previous string, cluster clusterReply) {
	c.binding.mu.Lock()
	defer c.binding.mu.Unlock()
	if c.binding.id != previous {
		return
	}
	if cluster.ID != previous {
		c.binding.id = cluster.ID
		c.routes.clear()
		c.nodes.forgetAllBut(cluster.node)
	}
	c.anchors.Store(cluster.HashTags)
	if !c.config.DisableDiscovery {
		c.nodes.learn(cluster.memberURLs())
	}
}

// firstCluster returns the cluster of a new client. The first reply may be from one that has taken over a seed's
// address, so it decides alone only if most seeds are among its members.
func (c *Client) firstCluster(ctx context.Context, first clusterReply) (clusterReply, error) {
	seeds, members := distinct(c.config.Nodes), first.memberURLs()
	if len(seeds) == 1 || isMost(seeds, func(seed string) bool { return slices.Contains(members, seed) }) {
		return first, nil
	}
	others := slices.DeleteFunc(seeds, func(seed string) bool { return seed == first.node })
	return firstChoice(append(c.survey(ctx, others, ""), first))
}

// suspectReplacement searches for a successor, because an address leads to another cluster or this one is read-only.
func (c *Client) suspectReplacement() {
	b := &c.binding
	b.mu.Lock()
	defer b.mu.Unlock()
	if b.id == "" || b.searching || time.Since(b.searchedAt) < searchInterval {
		return
	}
	b.searching = true
	c.tasks.start(func() {
		c.followSuccessor(c.tasks.closing)
		b.mu.Lock()
		defer b.mu.Unlock()
		b.searching, b.searchedAt = false, time.Now()
	})
}

func (c *Client) followSuccessor(ctx context.Context) {
	own, seeds := c.clusterID(), distinct(c.config.Nodes)
	known, used := c.nodes.addresses()
	replies := c.survey(ctx, known, "")
	found, ok := successor(own, seeds, used, replies)
	if !ok {
		return
	}
	answering := slices.DeleteFunc(seeds, func(seed string) bool {
		return !slices.ContainsFunc(replies, func(r clusterReply) bool { return r.node == seed })
	})
	// These requests have the ID, because a node that rejects it also closes the connection.
	for range confirmations {
		if hasPrimary(c.survey(ctx, answering, own), own) || ctx.Err() != nil {
			return
		}
	}
	c.adopt(own, found)
}

// survey asks all addresses at once, and omits those without a node of the cluster id, or for "" of any cluster.
func (c *Client) survey(ctx context.Context, urls []string, id string) []clusterReply {
	ctx, cancel := context.WithTimeout(ctx, surveyTimeout)
	defer cancel()
	replies := make([]clusterReply, len(urls))
	concurrently(urls, func(i int, url string) {
		reply := clusterReply{node: url}
		req := request{method: http.MethodGet, path: "/v1/cluster", into: &reply, probe: true, lane: urgent}
		req.only, req.anyCluster = url, id == ""
		if _, e := c.newCall(req).attempt(ctx); e == nil {
			replies[i] = reply
		}
	})
	return slices.DeleteFunc(replies, func(r clusterReply) bool { return r.ID == "" })
}

// firstChoice chooses among the clusters at the seeds.
func firstChoice(replies []clusterReply) (best clusterReply, err error) {
	highest := 0
	for _, it := range replies {
		score := countTrue(!it.ReadOnly) // This only breaks a tie.
		for _, other := range replies {
			score += 2 * countTrue(other.ID == it.ID)
		}
		isSource := func(r clusterReply) bool { return !r.ReadOnly && names(it.RestoredFrom, r.ID) }
		switch {
		case slices.ContainsFunc(replies, isSource):
		case score > highest:
			best, highest, err = it, score, nil
		case score == highest && it.ID != best.ID:
			err = errorf(ErrConfiguration, "%s and %s lead to different clusters: remove one", best.node, it.node)
		}
	}
	return best, err
}

// successor returns a seed's reply if the client may move to its cluster. used has the seeds and the reached members.
func successor(own string, seeds, used []string, replies []clusterReply) (clusterReply, bool) {
	for _, it := range replies {
		leadsThere := func(url string) bool {
			return slices.ContainsFunc(replies, func(r clusterReply) bool { return r.node == url && r.ID == it.ID })
		}
		// A restore may be a test, and silent members may return. A promotion is an operator's decision.
		replaces := names(it.PromotedFrom, own) || names(it.RestoredFrom, own) && isMost(used, leadsThere)
		if replaces && slices.Contains(seeds, it.node) && isMost(seeds, leadsThere) {
			return it, !hasPrimary(replies, own)
		}
	}
	return clusterReply{}, false
}

func hasPrimary(replies []clusterReply, id string) bool {
	return slices.ContainsFunc(replies, func(r clusterReply) bool { return r.ID == id && !r.ReadOnly })
}

// names reports whether a predecessor, which may be only the start of an ID, is the cluster id.
func names(predecessor, id string) bool {
	return predecessor != "" && strings.HasPrefix(id, predecessor)
}

func isMost(urls []string, holds func(string) bool) bool {
	count := 0
	for _, url := range urls {
		count += countTrue(holds(url))
	}
	return 2*count > len(urls)
}
