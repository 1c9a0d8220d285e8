//go:build go1.25

package krita

// These tests cover proxies, names, raw requests and the hook, in simulated time.

import (
	"context"
	"errors"
	"fmt"
	"net"
	"net/http"
	"testing"
	"testing/synctest"
	"time"
)

func TestRefusalOfAProxyIsNotAnUnknownOutcome(t *testing.T) {
	for _, test := range []struct {
		statuses []int
		want     error
	}{
		{[]int{413}, ErrConfiguration},
		{[]int{403}, ErrConfiguration},
		{[]int{408, 429, 502, 200}, nil},
		{[]int{0, 413}, ErrOutcomeUnknown},
		{[]int{302, 200}, nil},
		{[]int{302, 403}, ErrOutcomeUnknown},
	} {
		sent := 0
		simulate(t, func(*http.Request) (int, string) {
			sent++
			return test.statuses[sent-1], "{}"
		}, func(t *testing.T, c *Client) {
			synctest.Wait()
			c.config.Nodes = append(c.config.Nodes, "https://b.invalid:1")
			is(t, c.Delete(t.Context(), "k"), test.want)
			equal(t, sent, len(test.statuses))
		})
	}
}

func TestForeignServerAtADiscoveredAddressIsAnOutage(t *testing.T) {
	simulate(t, nil, func(t *testing.T, c *Client) {
		call := c.newCall(request{})
		call.node = "https://b.invalid:1"
		e := call.foreignError(http.StatusForbidden, nil)
		equal(t, []any{e.Retry, e.Outcome}, []any{true, OutcomeAttemptNotApplied})
		call.node, call.patient = "https://a.invalid:1", true
		is(t, call.foreignError(http.StatusForbidden, nil), ErrConfiguration)
		is(t, call.foreignError(http.StatusNotFound, nil), ErrUnavailable)
		call.method = http.MethodGet
		is(t, call.foreignError(http.StatusFound, nil), ErrConfiguration)
	})
}

func TestRawRequestIsRepeatedOnlyIfThatIsSafe(t *testing.T) {
	replies := map[int]string{
		200: "{}",
		409: refusal(ErrOutOfBounds, false, OutcomeNeverApplied),
		503: refusal(ErrUnavailable, true, OutcomeAttemptNotApplied),
		507: refusal(ErrQuotaExceeded, false, OutcomeAttemptNotApplied),
	}
	with := func(header string) Request {
		return Request{Method: http.MethodPut, Idempotent: true, Header: http.Header{header: {"1"}}}
	}
	for _, test := range []struct {
		request  Request
		statuses []int
		want     error
	}{
		{Request{}, []int{0, 503, 200}, nil},
		{Request{}, []int{0, 507}, ErrQuotaExceeded},
		{Request{Method: http.MethodPost}, []int{503, 200}, nil},
		{Request{Method: http.MethodPost}, []int{503, 0}, ErrOutcomeUnknown},
		{Request{Method: http.MethodPost, Idempotent: true}, []int{0, 200}, nil},
		{with("If-Match"), []int{409}, ErrOutOfBounds},
		{with("If-Match"), []int{0, 409}, ErrOutcomeUnknown},
		{with("Idempotency-Key"), []int{0, 409}, ErrOutOfBounds},
		{with("Krita-Change-Id"), []int{0, 409}, ErrOutOfBounds},
		{Request{Method: http.MethodHead}, nil, ErrInvalidArgument},
		{Request{Method: http.MethodPost, Idempotent: true}, []int{0, 507}, ErrOutcomeUnknown},
	} {
		sent := 0
		simulate(t, func(r *http.Request) (int, string) {
			equal(t, r.Header.Get("Authorization"), "Bearer 1")
			sent++
			return test.statuses[sent-1], replies[test.statuses[sent-1]]
		}, func(t *testing.T, c *Client) {
			test.request.Path = "/v1/route"
			_, err := c.Do(t.Context(), test.request)
			is(t, err, test.want)
			equal(t, sent, len(test.statuses))
		})
	}
}

func TestRawResponseDoesNotHideAnEarlierAttempt(t *testing.T) {
	for status, body := range map[int]string{
		200: `{"results":[{"version":1},` + refusal(ErrUnavailable, true, OutcomeAttemptNotApplied) + `]}`,
		409: `{"ticket":"1"}`,
	} {
		sent := 0
		simulate(t, func(*http.Request) (int, string) {
			if sent++; sent == 2 {
				return 0, ""
			}
			return status, body
		}, func(t *testing.T, c *Client) {
			for _, want := range []error{nil, ErrOutcomeUnknown} {
				_, err := c.Do(t.Context(), Request{Method: http.MethodPost, Path: "/v1/route", Idempotent: true})
				is(t, err, want)
			}
		})
	}
}

func TestUncertainRawWriteKeepsTheNameOfItsToken(t *testing.T) {
	var tokens []string
	simulate(t, func(r *http.Request) (int, string) {
		if tokens = append(tokens, r.Header.Get("Authorization")); len(tokens) == 1 {
			return 0, ""
		}
		return 401, refusal(ErrUnauthenticated, false, OutcomeAttemptNotApplied)
	}, func(t *testing.T, c *Client) {
		_, err := c.Do(t.Context(), Request{Method: http.MethodPost, Path: "/v1/route", Idempotent: true})
		is(t, err, ErrOutcomeUnknown)
		equal(t, tokens, []string{"Bearer 1", "Bearer 1", "Bearer 2"}) // The third secret has another name.
		_, err = c.Resolve(t.Context(), err)
		is(t, err, ErrInvalidArgument)
	})
}

func TestPanicOfTheHookDoesNotAffectTheCall(t *testing.T) {
	simulate(t, func(*http.Request) (int, string) { return 200, "{}" }, func(t *testing.T, c *Client) {
		for _, hook := range []CallHook{
			func(context.Context, string, http.Header) func(error) { panic("start") },
			func(context.Context, string, http.Header) func(error) { return func(error) { panic("end") } },
		} {
			c.config.OnCall = hook
			is(t, c.Delete(t.Context(), "k"), nil)
		}
	})
}

func TestAttemptsOfAChangeShareAnID(t *testing.T) {
	var ids []string
	simulate(t, func(r *http.Request) (int, string) {
		ids = append(ids, r.Header.Get("Krita-Change-Id"))
		return 200 * (len(ids) - 1), "{}"
	}, func(t *testing.T, c *Client) {
		is(t, c.DropIndex(t.Context(), "i"), nil)
		equal(t, []string{ids[0], ids[0][:5]}, []string{ids[1], "5000-"})
	})
}

func TestHookSeesEachCallOnce(t *testing.T) {
	var events []string
	simulate(t, func(r *http.Request) (int, string) {
		events = append(events, r.Header.Get("Traceparent")+r.Header.Get("Tracestate"))
		if len(events) == 1 {
			return 0, ""
		}
		return 200, `{"results":[{}]}`
	}, func(t *testing.T, c *Client) {
		c.config.OnCall = func(_ context.Context, name string, header http.Header) func(error) {
			header.Set("Traceparent", "in "+name)
			header.Set("Tracestate", "malformed\n")
			return func(err error) { events = append(events, fmt.Sprint(name, " ", err)) }
		}
		is(t, c.AddSpread(t.Context(), "k", 1), nil)
		_ = c.Transact(t.Context(), func(*Tx) error { return errors.New("refused") })
		defer func() {
			equal(t, recover(), any("bug"))
			equal(t, events, []string{
				"in AddSpread", "in AddSpread", "AddSpread <nil>", "Transact refused",
				"Transact " + errPanicked.Error(),
			})
		}()
		_ = c.Transact(t.Context(), func(*Tx) error { panic("bug") })
	})
}

func TestDialerOutlastsDeadAddressesAndDNS(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		connect := func(ctx context.Context, _, address string) (net.Conn, error) {
			switch address {
			case "silent:1":
				<-ctx.Done()
				return nil, ctx.Err()
			case "refusing:1":
				return nil, errors.New("refused")
			default:
				return &net.TCPConn{}, nil
			}
		}
		d := newDialer(Config{})
		takes := func(want time.Duration, lookUp func(context.Context, string) ([]string, error)) {
			synctest.Wait()
			d.lookUp = lookUp
			began := time.Now()
			_, err := d.race(t.Context(), "name:1", connect)
			is(t, err, nil)
			equal(t, time.Since(began), want)
		}
		takes(headStart, func(context.Context, string) ([]string, error) {
			return []string{"refusing", "silent", "live"}, nil
		})
		takes(headStart, func(context.Context, string) ([]string, error) { return nil, errors.New("no DNS") })
		takes(lookupPatience+headStart, func(context.Context, string) ([]string, error) {
			time.Sleep(time.Second)
			return []string{"live"}, nil
		})
		time.Sleep(time.Second)
		takes(0, func(context.Context, string) ([]string, error) { return nil, errors.New("no DNS") })
	})
}
