package krita

// This file finds the leader of a request; see "Routing" in the manual. A wrong guess costs a hop, never a result.

import (
	"cmp"
	"fmt"
	"math/rand/v2"
	"slices"
	"strconv"
	"strings"
	"sync"
)

const fixedPartitions = 8

// A routeTable has the leaders that hints have named.
type routeTable struct {
	mu       sync.RWMutex
	routes   []route // ascending, and without overlaps
	usesTags bool
}

type route struct {
	first, last uint64 // hash positions, inclusive
	node        string
}

// leader returns "" if the key's leader is unknown.
func (t *routeTable) leader(key string) string {
	t.mu.RLock()
	defer t.mu.RUnlock()
	if key == "" || len(t.routes) == 0 {
		return ""
	}
	if t.usesTags {
		key = cmp.Or(hashTag(key), key)
	}
	position := xxh3(key)
	if i := t.firstReaching(position); i < len(t.routes) && t.routes[i].first <= position {
		return t.routes[i].node
	}
	return ""
}

// learn stores the Krita-Leader header of a response from sender. It ignores a malformed one.
func (t *routeTable) learn(hint, sender string) {
	fields := map[string]string{}
	for _, field := range strings.Split(hint, ",") {
		name, value, _ := strings.Cut(strings.TrimSpace(field), "=")
		fields[name] = value
	}
	first, firstErr := strconv.ParseUint(fields["first"], 16, 64)
	last, lastErr := strconv.ParseUint(fields["last"], 16, 64)
	node, err := memberURL(fields["address"], sender)
	if cmp.Or(firstErr, lastErr, err) != nil || last < first {
		return
	}
	t.mu.Lock()
	defer t.mu.Unlock()
	t.usesTags = fields["hash_tags"] == "true"
	t.routes = slices.DeleteFunc(t.routes, func(r route) bool { return r.first <= last && first <= r.last })
	t.routes = slices.Insert(t.routes, t.firstReaching(first), route{first, last, node})
}

func (t *routeTable) clear() {
	t.mu.Lock()
	defer t.mu.Unlock()
	t.routes = nil
}

func (t *routeTable) firstReaching(position uint64) int {
	i, _ := slices.BinarySearchFunc(t.routes, position, func(r route, p uint64) int { return cmp.Compare(r.last, p) })
	return i
}

// memberURL completes an address that the node at sender has reported.
func memberURL(address, sender string) (string, error) {
	return baseURL(address, "8080", strings.HasPrefix(sender, "http:"))
}

// defaultCoordinator returns the key whose shard should coordinate a batch that names none, in a node's own order of
// preference. It returns "" for a range from the first key.
func defaultCoordinator(ops []operation) string {
	op := slices.MinFunc(ops, func(a, b operation) int { return cmp.Compare(a.rank(), b.rank()) })
	fields, _ := op.fields.(object)
	switch op.name {
	case "check_range":
		return op.start
	case "add_spread":
		// Unless the counter has a hash tag, it has a cell on any shard.
		if key, _ := fields["key_base64"].([]byte); hashTag(string(key)) != "" {
			return string(key)
		}
		return randomID()
	default:
		if op.key == "" {
			return partitionKey(fields)
		}
		return op.key
	}
}

func (op operation) rank() int {
	fields, _ := op.fields.(object)
	delta, _ := fields["delta"].(int64)
	switch {
	case op.name == "add" && delta > 0 && fields["at_least"] == nil && fields["at_most"] == nil:
		return 0
	case op.name == "add":
		return 1
	case op.name == "check_range":
		return 2
	case op.name == "send" || op.name == "add_spread": // These can follow the coordinator.
		return 4
	default:
		return 3
	}
}

// partitionKey returns a key at the position of the partition that an operation on a job changes.
func partitionKey(fields object) string {
	text := func(name string) string {
		value, _ := fields[name].(string)
		return value
	}
	queue, partition := text("queue"), rand.Uint64N(fixedPartitions)
	if parts := strings.Split(cmp.Or(text("receipt"), text("handle")), "-"); len(parts) == 3 {
		// The bits above the version's 53 number a local partition.
		fixed, _ := strconv.ParseUint(parts[0], 10, 64)
		version, _ := strconv.ParseUint(parts[2], 16, 64)
		partition = version>>53*fixedPartitions + fixed
	} else if label := cmp.Or(text("group"), text("deduplication_id")); label != "" {
		partition = xxh3(label) % fixedPartitions
	}
	if partition >= fixedPartitions {
		return fmt.Sprintf("%s/{~%d}", queue, partition-fixedPartitions)
	}
	return fmt.Sprintf("%s/{%08x.%d}/", queue, xxh3(queue)>>32, partition)
}

// route returns "" unless the range starts inside a hash tag. Any other range needs all shards.
func (r Range) route() string {
	if hashTag(r.Start) == "" {
		return ""
	}
	return r.Start
}
