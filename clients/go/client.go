package krita

import (
	"context"
	"net/http"
	"sync/atomic"
	"time"
)

const (
	discoveryInterval = time.Minute
	cleanupTimeout    = 3 * time.Second
)

// A Client is a connection to a cluster. It is safe for concurrent use. Share one per process, because each has its
// own connections and its own retry budget.
type Client struct {
	config    Config // resolved, and constant once Connect has returned
	pool      *http.Transport
	transport http.RoundTripper // pool, with the application's middleware
	tokens    *tokenSource
	binding   binding
	nodes     *nodeList
	throttle  *throttle
	puts      *putBatcher // nil with middleware or a hook, which must see the context of each put
	floor     versionFloor
	clock     logClock
	hot       hotKeys
	routes    routeTable
	anchors   atomic.Bool // hash tags are on, so a batch can have an anchor key
	tasks     *taskGroup
}

// Connect contacts a node, and discovers the others. The context applies only to that.
func Connect(ctx context.Context, config Config) (*Client, error) {
	if err := config.resolve(); err != nil {
		return nil, errorf(ErrConfiguration, "cannot configure the client: %w", err)
	}
	dialer := newDialer(config)
	c := &Client{
		config:   config,
		nodes:    newNodeList(config.Nodes),
		throttle: newThrottle(),
		tasks:    newTaskGroup(),
		// This is HTTP/1.1, where canceling a request also discards its connection, which may be dead.
		pool: &http.Transport{
			DialContext:         dialer.dial,
			DialTLSContext:      dialer.dialTLS,
			MaxIdleConnsPerHost: 2*ordinarySlots + lockingSlots,
			IdleConnTimeout:     time.Minute, // less than a node's
			DisableCompression:  true,
		},
	}
	c.transport = c.pool
	if config.WrapTransport != nil {
		c.transport = config.WrapTransport(c.pool)
	} else if config.OnCall == nil {
		c.puts = &putBatcher{client: c}
	}
	ctx, cancel := c.bounded(ctx)
	defer cancel()
	var err error
	if c.tokens, err = newTokenSource(ctx, config); err == nil {
		c.config.ClusterName, err = c.discover(ctx)
	}
	if err != nil {
		c.Close()
		return nil, err
	}
	c.nodes.startProbing(func(url string) { c.tasks.start(func() { c.probe(c.tasks.closing, url) }) })
	c.tasks.start(c.maintain)
	return c, nil
}

// Must returns value, or panics if err is not nil. It is meant for scripts, tests and a program's setup.
func Must[T any](value T, err error) T {
	if err != nil {
		panic(err)
	}
	return value
}

// Close releases the client's locks, snapshots and connections, within a few seconds. Calls that wait for an event
// fail with [ErrClosed], as do new calls. Other calls in progress run to their end.
func (c *Client) Close() {
	c.tasks.close()
	c.pool.CloseIdleConnections()
}

// bounded returns the context for a call of the API, which always has a deadline.
func (c *Client) bounded(ctx context.Context) (context.Context, context.CancelFunc) {
	if c.tasks.closing.Err() != nil {
		return c.tasks.closing, func() {}
	}
	if _, ok := ctx.Deadline(); ok {
		return ctx, func() {}
	}
	return context.WithTimeout(ctx, c.config.Timeout)
}

// untilClosed returns the context for a call that waits for an event.
func (c *Client) untilClosed(ctx context.Context) (context.Context, context.CancelFunc) {
	ctx, cancel := context.WithCancelCause(ctx)
	if c.tasks.closing.Err() != nil {
		cancel(ErrClosed)
	}
	stop := context.AfterFunc(c.tasks.closing, func() { cancel(ErrClosed) })
	return ctx, func() {
		stop()
		cancel(ErrClosed)
	}
}

// release releases something. A failure is harmless, because what it releases also expires.
func (c *Client) release(req request) {
	req.lane = urgent
	ctx, cancel := context.WithTimeout(context.Background(), cleanupTimeout)
	defer cancel()
	_, _ = c.send(ctx, req)
}

// cleanUp releases something in the background.
func (c *Client) cleanUp(req request) { c.tasks.start(func() { c.release(req) }) }

// discover learns the cluster's members, and returns its name.
func (c *Client) discover(ctx context.Context) (string, error) {
	var cluster clusterReply
	previous := c.clusterID()
	req := request{method: http.MethodGet, path: "/v1/cluster", into: &cluster, probe: true}
	// A node that restarts reports an earlier version until it has replayed its log, so this error is retried.
	req.verdict = func([]byte) *Error {
		if previous != "" || cluster.Name == "" || cluster.Feature >= minFeatureVersion {
			return nil
		}
		return errorf(ErrUnavailable,
			"the cluster has feature version %d, but the client needs %d: upgrade the cluster",
			cluster.Feature, minFeatureVersion)
	}
	resp, err := c.send(ctx, req)
	if err != nil {
		return "", err
	}
	if cluster.Name == "" {
		return "", errorf(ErrConfiguration, "%s is not a Krita node", resp.node)
	}
	if cluster.node = resp.node; previous == "" {
		if cluster, err = c.firstCluster(ctx, cluster); err != nil {
			return "", err
		}
	}
	c.adopt(previous, cluster)
	if cluster.ReadOnly && previous != "" {
		c.suspectReplacement()
	}
	c.identify(ctx, c.tokens.current())
	return cluster.Name, nil
}

// maintain follows changes of membership.
func (c *Client) maintain() {
	for sleep(c.tasks.closing, discoveryInterval) {
		c.refresh()
	}
}

// refresh updates the token and the members. A failure keeps the known ones.
func (c *Client) refresh() {
	ctx, cancel := c.bounded(c.tasks.closing)
	defer cancel()
	_ = c.tokens.replace(ctx, c.tokens.current())
	_, _ = c.discover(ctx)
}
