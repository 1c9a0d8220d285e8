package krita

import (
	"bytes"
	"cmp"
	"context"
	"encoding/json"
	"net/http"
	"net/url"
	"regexp"
	"slices"
	"strings"
	"time"
)

// A Request is a request to any route of the REST API.
type Request struct {
	Method string      // the default is GET; HEAD is not supported
	Path   string      // starts with /v1/, is percent-encoded, and has no query
	Query  url.Values  // optional
	Header http.Header // optional; the default Content-Type of a body is application/json
	Body   []byte

	// Idempotent states that the request is safe to repeat, even if it has been applied. A GET always is. So is a
	// query, and a write with an Idempotency-Key header on a route that takes one.
	Idempotent bool
	// AttemptTimeout is how long one node may take. The default is the call's whole time, or for an idempotent
	// request 2 seconds, which double after each timeout.
	AttemptTimeout time.Duration
}

// A Response is a node's response that is not an error.
type Response struct {
	Status int
	Header http.Header
	Body   Value
}

const repeatAction = "repeat it if that is safe"

// rawKeyHeader is in lowercase. Under its canonical name, it lets net/http resend a request and hide the first attempt.
var rawKeyHeader = strings.ToLower("Idempotency-Key")

var (
	httpToken   = regexp.MustCompile(`^[\w-]+$`)
	headerValue = regexp.MustCompile(`^[ -~]*$`)
)

// Do sends a request to any route of the REST API, with the client's connections, token and failover. It reads the
// whole response, so it cannot serve a watch. An error of the node is returned as an [Error].
//
// Do repeats a request that certainly was not applied. If an attempt may have been, Do continues only with an
// idempotent request. Otherwise, or if no later attempt decides it, a request other than a GET fails with
// [ErrOutcomeUnknown], which [Client.Resolve] does not accept. An error decides it only if the request has an
// Idempotency-Key or a Krita-Change-Id.
func (c *Client) Do(ctx context.Context, r Request) (_ Response, err error) {
	defer c.trace(&ctx, "Do")(&err)
	req, err := r.encode()
	if err != nil {
		return Response{}, err
	}
	if req.method != http.MethodGet && !r.Idempotent {
		req.limit = cmp.Or(req.limit, maxTimeout)
	}
	// Without a record, never_applied covers only its own attempt, whose condition an earlier one may have broken.
	recorded := len(req.header[rawKeyHeader]) > 0 || req.header.Get("Krita-Change-Id") != ""
	ctx, cancel := c.bounded(ctx)
	defer cancel()
	for call := c.newCall(req); ; {
		resp, e := call.attempt(ctx)
		if e == nil && call.uncertain() && !coversEarlierAttempts(resp) {
			unknown := unknownOutcome(errorf(ErrUnavailable, "an earlier attempt has no response"), nil)
			unknown.Action = repeatAction
			return Response{}, unknown
		}
		if e == nil {
			return Response{Status: resp.status, Header: resp.header, Body: resp.body}, nil
		}
		if e.Outcome == OutcomeUnknown {
			call.markUncertain()
		}
		if err = e; !call.uncertain() || r.Idempotent {
			err = call.backOff(ctx, e)
		}
		if err == nil {
			continue
		}
		if !call.uncertain() || recorded && e.Outcome == OutcomeNeverApplied {
			return Response{}, err
		}
		unknown := details(err)
		if unknown.unresolved == nil {
			unknown = unknownOutcome(unknown, nil)
		}
		unknown.unresolved, unknown.Action = nil, repeatAction
		return Response{}, unknown
	}
}

// coversEarlierAttempts is false for a busy lease, and for a batch with an error that no shard has recorded.
func coversEarlierAttempts(resp *response) bool {
	var batch struct{ Results []result }
	_ = json.Unmarshal(resp.body, &batch) // Any other body has no results.
	return resp.status != http.StatusConflict && !slices.ContainsFunc(batch.Results, func(r result) bool {
		return r.Error != nil && r.Error.Outcome != OutcomeNeverApplied && r.Error.Name != ErrNotFound
	})
}

// encode rejects what net/http would, because its error would count as a failure of the node.
func (r Request) encode() (request, error) {
	req := request{
		method: cmp.Or(r.Method, http.MethodGet), path: r.Path, query: r.Query, body: bytes.Clone(r.Body),
		header: http.Header{}, limit: r.AttemptTimeout, untimed: true, raw: true,
	}
	switch {
	case !strings.HasPrefix(r.Path, "/v1/") || strings.ContainsAny(r.Path, "?#"):
		return req, errorf(ErrInvalidArgument, "a path must start with /v1/ and have no query, unlike %q", r.Path)
	case r.Method == http.MethodHead:
		return req, errorf(ErrInvalidArgument, "cannot send HEAD, whose errors have no body: use GET")
	case r.AttemptTimeout < 0:
		return req, errorf(ErrInvalidArgument, "the timeout of an attempt must not be negative")
	case len(r.Body) > maxValueBytes:
		return req, checkValue(r.Body)
	}
	for name, values := range r.Header {
		if !httpToken.MatchString(name) || !headerValue.MatchString(strings.Join(values, "")) {
			return req, errorf(ErrInvalidArgument, "the header %q must be printable ASCII", name)
		}
		req.header[http.CanonicalHeaderKey(name)] = values
	}
	if len(r.Body) > 0 && req.header.Get("Content-Type") == "" {
		req.header.Set("Content-Type", "application/json")
	}
	if key := req.header["Idempotency-Key"]; key != nil {
		req.header.Del("Idempotency-Key")
		req.header[rawKeyHeader] = key
	}
	return req, nil
}
