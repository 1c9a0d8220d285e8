//go:build go1.25

package krita

import (
	"encoding/json"
	"fmt"
	"io"
	"net/http"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"
)

// A fleet is three nodes, a, b and c, behind the load balancer lb. Node c leads every key.
type fleet struct {
	cluster string // further fields of /v1/cluster

	mu     sync.Mutex
	status map[string]int // of all responses of a host; -1 refuses the connection
	served map[string]int
	last   *http.Request
}

func (f *fleet) RoundTrip(r *http.Request) (*http.Response, error) {
	f.mu.Lock()
	defer f.mu.Unlock()
	host, header, status, body := r.URL.Hostname(), http.Header{}, 200, `{"results":[{}]}`
	switch {
	case f.status[host] < 0:
		f.served[host] += countTrue(r.URL.Path != "/v1/cluster")
		return nil, io.ErrUnexpectedEOF
	case r.URL.Path == "/v1/cluster":
		body = `{"cluster_name":"c","feature_version":23,` + f.cluster +
			`"members":[{"address":"a"},{"address":"b"},{"address":"c"}]}`
	case r.URL.Path == "/readyz":
		status = max(status, f.status[host])
	default:
		if f.served[host]++; r.Header.Get("Krita-Routing") == "node" && host != "c" {
			header.Set("Krita-Leader", "address=c, first=0000000000000000, last=ffffffffffffffff, hash_tags=true")
		}
		f.last = r
	}
	return &http.Response{StatusCode: status, Header: header, Body: io.NopCloser(strings.NewReader(body))}, nil
}

func (f *fleet) set(host string, status int) {
	f.mu.Lock()
	defer f.mu.Unlock()
	f.status[host] = status
}

// count makes 30 calls, and returns how many requests each host has received.
func (f *fleet) count(t *testing.T, call func() error) string {
	clear(f.served)
	for range 30 {
		is(t, call(), nil)
		synctest.Wait()
	}
	return fmt.Sprint(f.served["a"], f.served["b"], f.served["c"], f.served["lb"])
}

func (f *fleet) run(t *testing.T, test func(t *testing.T, c *Client, unrouted func() error)) {
	f.served = map[string]int{}
	synctest.Test(t, func(t *testing.T) {
		wrap := func(http.RoundTripper) http.RoundTripper { return f }
		c := Must(Connect(t.Context(), Config{Nodes: []string{"lb"}, Token: "t", WrapTransport: wrap}))
		defer c.Close()
		synctest.Wait()
		test(t, c, func() error { return c.do(t.Context(), request{method: http.MethodGet, path: "/v1/queues"}) })
	})
}

func TestRequestsSpreadAgainAfterRollingRestart(t *testing.T) {
	f := &fleet{status: map[string]int{}}
	f.run(t, func(t *testing.T, _ *Client, unrouted func() error) {
		for _, host := range []string{"a", "b", "c"} {
			equal(t, f.count(t, unrouted), "10 10 10 0")
			f.set(host, -1)
			f.count(t, unrouted)
			equal(t, f.served[host], 1)
			f.set(host, 0)
			time.Sleep(probeInterval)
			f.count(t, unrouted)
		}
		equal(t, f.count(t, unrouted), "10 10 10 0")
	})
}

func TestWritesGoToTheirLeaderWhileItResponds(t *testing.T) {
	f := &fleet{status: map[string]int{}}
	f.run(t, func(t *testing.T, c *Client, _ func() error) {
		remove := func() error { return c.Delete(t.Context(), "k") }
		f.count(t, remove)
		equal(t, f.count(t, remove), "0 0 30 0")
		f.set("c", -1)
		equal(t, f.count(t, remove), "15 15 1 0")
	})
}

func TestImpairedAndHiddenMembersGetNoCalls(t *testing.T) {
	f := &fleet{status: map[string]int{"a": 503}}
	f.run(t, func(t *testing.T, _ *Client, unrouted func() error) { equal(t, f.count(t, unrouted), "0 15 15 0") })

	f = &fleet{status: map[string]int{"a": -1, "b": -1, "c": -1}}
	f.run(t, func(t *testing.T, _ *Client, unrouted func() error) {
		f.set("lb", -1)
		time.AfterFunc(time.Second, func() { f.set("lb", 0) })
		equal(t, strings.HasPrefix(f.count(t, unrouted), "0 0 0 "), true)
	})
}

func TestPlainHTTPProbesDoubtfulMembersOnlyAfterTheSeedFails(t *testing.T) {
	for _, c := range []struct{ seed, member, atOnce string }{
		{"http://localhost:1", "http://a.invalid:1", "http://localhost:1"},
		{"http://localhost:1", "http://[::1]:2", "http://[::1]:2 http://localhost:1"},
		{"http://b.invalid:1", "http://a.invalid:1", "http://a.invalid:1 http://b.invalid:1"},
	} {
		var probed []string
		nodes := newNodeList([]string{c.seed})
		nodes.served(c.seed, false)
		nodes.learn([]string{c.member, "http://b.invalid:1"})
		nodes.startProbing(func(url string) { probed = append(probed, url) })
		nodes.leave(c.seed) // An error from the seed shows that it leads to the cluster.
		equal(t, nodes.choose(c.member, ""), c.seed)
		equal(t, strings.Join(probed, " "), c.atOnce)
		nodes.markDown(c.seed)
		nodes.choose("", c.seed)
		equal(t, strings.Contains(strings.Join(probed, " "), c.member), true)
	}
}

func TestAnchorsAndWaivedClaimsNeedHashTags(t *testing.T) {
	for cluster, want := range map[string][]string{
		`"hash_tags":true,`:  {"unique", "{a}", ""},
		`"hash_tags":false,`: {"", "", "{a}"},
	} {
		f := &fleet{cluster: cluster}
		f.run(t, func(t *testing.T, c *Client, _ func() error) {
			is(t, c.Transact(t.Context(), func(tx *Tx) error {
				tx.Put("{a}", []byte("1"))
				return nil
			}), nil)
			var sent struct {
				Anchor      []byte `json:"anchor_key_base64"`
				Coordinator []byte `json:"coordinator_key_base64"`
			}
			is(t, json.NewDecoder(f.last.Body).Decode(&sent), nil)
			scope := f.last.Header.Get("Krita-Idempotency-Scope")
			equal(t, []string{scope, string(sent.Anchor), string(sent.Coordinator)}, want)
		})
	}
}

func TestHintReplacesTheRoutesThatItOverlaps(t *testing.T) {
	var routes routeTable
	for _, hint := range []string{
		"address=a, first=0, last=9", "address=b, first=a, last=f", "address=c, first=5, last=9",
		"address=d, first=9, last=0", "address=e", "",
	} {
		routes.learn(hint, "http://sender")
	}
	equal(t, routes.routes, []route{{5, 9, "http://c:8080"}, {10, 15, "http://b:8080"}})
}
