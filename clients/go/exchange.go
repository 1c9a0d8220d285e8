package krita

// This file performs one HTTP exchange, and classifies its failures.

import (
	"bytes"
	"cmp"
	"context"
	"crypto/tls"
	"encoding/json"
	"errors"
	"io"
	"maps"
	"net/http"
	"net/http/httptrace"
	"slices"
	"strconv"
	"strings"
	"sync/atomic"
	"time"
)

const (
	// attemptLimit leaves time for the other nodes if one hangs. It doubles after each timeout.
	attemptLimit = 2 * time.Second
	// responseGrace lets a node report its own timeout, which is better than an unknown outcome.
	responseGrace = 200 * time.Millisecond
	// maxPoll bounds the time to notice that a node hangs during a long poll.
	maxPoll = 5 * time.Second
	// slowResponse is the latency from which the client suspects its node.
	slowResponse = 50 * time.Millisecond

	maxResponseBytes = 512 << 20
	floorHeader      = "Krita-Version-Floor"
	deadlineHeader   = "Krita-Attempt-Deadline"
	logTimeHeader    = "Krita-Log-Time"
)

type response struct {
	node   string
	status int
	header http.Header
	body   []byte
	stream *stream // replaces body if the request asks for it
}

func (c *call) exchange(ctx context.Context) (*response, *Error) {
	wait, timeout := c.timeLimits(ctx)
	exchangeCtx, abort := context.WithCancel(ctx)
	limit := wait + timeout + 2*responseGrace
	c.expiresAt = c.sentAt.Add(limit)
	watchdog := time.AfterFunc(limit, abort)
	defer watchdog.Stop()
	resp := &response{node: c.node}
	defer func() {
		if resp.stream == nil {
			abort()
		}
	}()

	var sought, obtained atomic.Int32 // connections
	trace := &httptrace.ClientTrace{
		GetConn: func(string) { sought.Add(1) },
		GotConn: func(httptrace.GotConnInfo) { obtained.Add(1) },
	}
	req, err := http.NewRequestWithContext(
		httptrace.WithClientTrace(exchangeCtx, trace), c.method, c.url(wait, timeout), bytes.NewReader(c.body))
	if err != nil {
		return nil, errorf(ErrInvalidArgument, "cannot create the request: %w", err)
	}
	maps.Copy(req.Header, traceHeader(ctx))
	maps.Copy(req.Header, c.header)
	floor := c.setHeaders(req.Header, limit)

	head, err := c.client.transport.RoundTrip(req)
	if obtained.Load() > 1 {
		c.markUncertain() // net/http has resent the request, and hides what became of the first one.
	}
	if err == nil {
		resp.header = head.Header
		if !c.anyCluster && head.StatusCode != http.StatusMisdirectedRequest && c.cluster == c.client.clusterID() {
			c.learn(head.Header, floor)
		}
		if c.stream && head.StatusCode == http.StatusOK {
			resp.stream = &stream{body: head.Body, abort: abort}
			return resp, nil
		}
		resp.body, err = io.ReadAll(http.MaxBytesReader(nil, head.Body, maxResponseBytes))
		_ = head.Body.Close()
	}
	if err != nil {
		e := c.transportError(ctx, cmp.Or(exchangeCtx.Err(), err))
		// Middleware may bypass the trace, so only a failed search for a connection proves that nothing was sent.
		if sought.Load() == 0 || obtained.Load() > 0 {
			e.Outcome = OutcomeUnknown
		}
		return nil, e
	}
	resp.status = head.StatusCode
	return resp, c.interpret(head.StatusCode, resp)
}

// learn takes the reports in a response of the client's own cluster.
func (c *call) learn(h http.Header, sentFloor uint64) {
	c.client.floor.learn(h, sentFloor)
	c.client.clock.learn(h)
	if hint := h.Get("Krita-Leader"); hint != "" {
		c.client.routes.learn(hint, c.node)
	}
}

// interpret decodes a response, and rejects a stale read.
func (c *call) interpret(status int, resp *response) *Error {
	p, isPage := c.into.(*page)
	if isPage {
		*p = page{} // Nothing of a stale page may remain.
	}
	e := c.decode(status, resp.body)
	// With the setting read_fallback, a node answers even without a quorum.
	if isPage && p.Stale || !c.raw && resp.header.Get("Krita-Stale") == "true" {
		e = errorf(ErrUnavailable, "no quorum has confirmed the read at %s", c.node)
	}
	if e == nil && c.verdict != nil {
		e = c.verdict(resp.body)
	}
	return e
}

// timeLimits returns how long the node may wait for an event, and how long it may work in addition.
func (c *call) timeLimits(ctx context.Context) (wait, timeout time.Duration) {
	if !c.waitUntil.IsZero() {
		wait = min(maxPoll, max(0, time.Until(c.waitUntil)))
	}
	upload := time.Duration(len(c.body)>>20) * time.Second / 4
	limit := cmp.Or(c.limit, (attemptLimit+upload)<<min(c.timeouts, 4))
	left := remaining(ctx) - wait
	return wait, max(time.Millisecond, min(limit, left-min(responseGrace, left/5)))
}

func (c *call) url(wait, timeout time.Duration) string {
	if c.probe {
		return c.node + c.path
	}
	if c.untimed {
		return strings.TrimSuffix(c.node+c.path+"?"+c.query.Encode(), "?")
	}
	var rest string
	if len(c.query) > 0 {
		rest = "&" + c.query.Encode()
	}
	if !c.waitUntil.IsZero() {
		rest += "&wait=" + millis(wait)
	}
	return c.node + c.path + "?timeout_ms=" + strconv.FormatInt(timeout.Milliseconds(), 10) + rest
}

// setHeaders returns the version floor that it has set. The attempt is abandoned after limit.
func (c *call) setHeaders(h http.Header, limit time.Duration) (floor uint64) {
	if c.token.secret != "" {
		h.Set("Authorization", "Bearer "+c.token.secret)
	}
	if name := c.client.config.ClusterName; name != "" {
		h.Set("Krita-Cluster", name)
	}
	if c.cluster != "" && !c.anyCluster {
		h.Set("Krita-Cluster-Id", c.cluster)
	}
	if config := &c.client.config; c.route != "" && (!config.DisableDiscovery || len(config.Nodes) > 1) {
		h.Set("Krita-Routing", "node")
	}
	if c.json != nil {
		h.Set("Content-Type", "application/json")
	}
	if c.id != "" {
		h.Set("Idempotency-Key", c.id)
		h.Set("Krita-Idempotency-Ttl", recordTTL)
		if c.unique {
			h.Set("Krita-Idempotency-Scope", "unique")
		} else if c.scoped {
			h.Set("Krita-Idempotency-Scope", "key")
		}
	}
	if v := c.ifVersion; v != nil && *v == 0 {
		h.Set("If-None-Match", "*")
	} else if v != nil {
		h.Set("If-Match", `"`+strconv.FormatUint(uint64(*v), 10)+`"`)
	}
	// A read sends 0, which only asks for the node's floor and time.
	var deadline int64
	if c.method != http.MethodGet {
		floor, deadline = c.client.floor.version.Load(), c.client.clock.after(limit)
	}
	h.Set(deadlineHeader, strconv.FormatInt(deadline, 10))
	h.Set(floorHeader, strconv.FormatUint(floor, 10))
	return floor
}

func (c *call) transportError(ctx context.Context, err error) *Error {
	// A caller whose deadlines are shorter than attemptLimit must also get away from a node that hangs.
	if ctx.Err() == nil || remaining(ctx) <= 0 && time.Since(c.sentAt) > slowResponse {
		c.client.nodes.markDown(c.node)
	}
	var untrusted *tls.CertificateVerificationError
	var plaintext tls.RecordHeaderError
	switch {
	case ctx.Err() != nil:
		return interrupted(ctx)
	case errors.Is(err, context.Canceled): // by the watchdog
		return errorf(errDeadline, "%s did not respond in time", c.node)
	case c.probe && (errors.As(err, &untrusted) || errors.As(err, &plaintext)):
		return errorf(ErrConfiguration, "cannot use TLS with %s: %w", c.node, err)
	default:
		return errorf(ErrUnavailable, "cannot reach %s: %w", c.node, err)
	}
}

func (c *call) decode(status int, body []byte) *Error {
	succeeded := status < http.StatusMultipleChoices
	if !succeeded {
		var r result
		if json.Unmarshal(body, &r) == nil && r.Error != nil && r.Error.Name != "" {
			e := r.Error.decode(status)
			// Once the cluster has been found, another one at some address is only an outage of that node. A node of
			// release 0.4.0 rejects the cluster's ID as an unknown outcome, which a read cannot have.
			isForeign := e.Code == errWrongCluster && (!c.probe || c.cluster != "")
			if isForeign || e.Code == ErrOutcomeUnknown && !e.Retry && c.cluster != "" {
				c.client.nodes.markDown(c.node)
				e.Retry = isForeign || !c.mayWrite()
			}
			return e
		}
	}
	// A lease that is busy and a value that is unchanged are results.
	accepted := status == c.accept || c.raw && (status == http.StatusNotModified ||
		status == http.StatusConflict && json.Valid(body))
	if (succeeded || accepted) && (c.into == nil || json.Unmarshal(body, c.into) == nil) {
		return nil
	}
	return c.foreignError(status, body)
}

// foreignError classifies a response that is not from a node. All REST clients have these rules.
func (c *call) foreignError(status int, body []byte) *Error {
	e := errorf(ErrUnavailable, "the response of %s is not from a Krita node: status %d, %.80q", c.node, status, body)
	e.status = status
	switch {
	case status < 300 || status >= 500 || status == http.StatusRequestTimeout || status == http.StatusTooManyRequests:
		e.Outcome = OutcomeUnknown // A proxy may have forwarded the request before it failed.
	case status < 400 && status != http.StatusNotModified && c.method != http.MethodGet:
		e.Outcome = OutcomeUnknown // A proxy may redirect to an error page after its node has failed.
	case status == http.StatusRequestEntityTooLarge || status == http.StatusRequestURITooLong:
		e = errorf(ErrConfiguration, "a proxy at %s has refused the request as too large: status %d", c.node, status)
		e.Action = "raise the proxy's limit"
	case c.only != "": // The caller is a probe, which draws its own conclusion.
	default:
		c.client.nodes.markDown(c.node)
		// A member's address may have passed to another server. A proxy may lack its route for a moment, which must
		// not end a watch or a worker.
		if slices.Contains(c.client.config.Nodes, c.node) && (!c.patient || status != http.StatusNotFound) {
			e.Code, e.Retry = ErrConfiguration, false
		}
	}
	return e
}

// A versionFloor is the highest version that any node has reported. The client's writes commit above it, so that
// watches and restores order them after everything that the client has seen.
type versionFloor struct{ version atomic.Uint64 }

func (f *versionFloor) observe(version uint64) {
	for {
		if old := f.version.Load(); version <= old || f.version.CompareAndSwap(old, version) {
			return
		}
	}
}

func (f *versionFloor) learn(h http.Header, sent uint64) {
	reported, err := strconv.ParseUint(h.Get(floorHeader), 10, 64)
	// A report below what was sent refutes the floor: it stems from another cluster, and would hide all real versions.
	if err == nil && reported > 0 && !f.version.CompareAndSwap(sent, reported) {
		f.observe(reported)
	}
}

// A logClock estimates the cluster's time. Nodes reject an attempt that arrives after the client has abandoned it,
// even if they have forgotten its idempotency key by then.
type logClock struct{ last atomic.Pointer[logTime] }

type logTime struct {
	ms         int64
	receivedAt time.Time
}

// learn takes the latest report, not the highest, because the cluster's clocks may have been set back.
func (c *logClock) learn(h http.Header) {
	if ms, err := strconv.ParseInt(h.Get(logTimeHeader), 10, 64); err == nil && ms > 0 {
		c.last.Store(&logTime{ms, time.Now()})
	}
}

// after returns the log time in milliseconds after d, or 0 if no node has reported its time.
func (c *logClock) after(d time.Duration) int64 {
	last := c.last.Load()
	if last == nil {
		return 0
	}
	return last.ms + (time.Since(last.receivedAt) + d).Milliseconds()
}
