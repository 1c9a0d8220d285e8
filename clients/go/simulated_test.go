//go:build go1.25

package krita

// These tests run against scripted nodes, in simulated time. They also fail if a goroutine outlives its client.

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net/http"
	"net/http/httptrace"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"
)

// A script returns the status and the body of a response. Status 0 loses the response.
type script func(*http.Request) (int, string)

func (s script) RoundTrip(r *http.Request) (*http.Response, error) {
	status, body := 200, `{"cluster_name":"c","feature_version":23,"members":[{"address":"b.invalid:1"}]}`
	if r.URL.Path == "/v1/whoami" {
		// The first two secrets belong to one token.
		body = fmt.Sprintf(`{"kind":"token","name":%q}`, max(r.Header.Get("Authorization"), "Bearer 2"))
		if r.Header.Get("Authorization") > "Bearer 3" {
			status, body = 401, refusal(ErrUnauthenticated, false, OutcomeAttemptNotApplied)
		}
	} else if r.URL.Path != "/v1/cluster" && r.URL.Path != "/readyz" {
		if status, body = s(r); status == 0 {
			return nil, io.ErrUnexpectedEOF
		}
	}
	header := http.Header{floorHeader: {"77"}, logTimeHeader: {"5000"}}
	return &http.Response{StatusCode: status, Header: header, Body: io.NopCloser(strings.NewReader(body))}, nil
}

func simulate(t *testing.T, s script, test func(*testing.T, *Client)) {
	simulateOver(t, s, test)
}

func simulateOver(t *testing.T, transport http.RoundTripper, test func(*testing.T, *Client)) {
	synctest.Test(t, func(t *testing.T) {
		var tokens atomic.Int32
		c, err := Connect(t.Context(), Config{
			Nodes:         []string{"a.invalid:1"},
			TokenFunc:     func(context.Context) (string, error) { return fmt.Sprint(tokens.Add(1)), nil },
			WrapTransport: func(http.RoundTripper) http.RoundTripper { return transport },
		})
		is(t, err, nil)
		defer c.Close()
		test(t, c)
	})
}

func refusal(code Code, retry bool, outcome Outcome) string {
	const format = `{"error":{"name":%q,"retry":%t,"outcome":%q,"retry_after_ms":100}}`
	return fmt.Sprintf(format, string(code), retry, outcome)
}

func TestOutcomes(t *testing.T) {
	replies := map[int]string{
		200: `{"sum":1}`,
		202: `<html>`,
		401: refusal(ErrUnauthenticated, false, OutcomeAttemptNotApplied),
		409: refusal(ErrOutOfBounds, false, OutcomeNeverApplied),
		418: refusal("FUTURE", true, OutcomeAttemptNotApplied),
		500: refusal("FUTURE", false, "future"),
		507: refusal(ErrQuotaExceeded, false, OutcomeAttemptNotApplied),
	}
	for _, test := range []struct {
		statuses []int
		want     error
	}{
		{[]int{0, 418, 502, 202, 200}, nil},
		{[]int{401, 200}, nil},
		{[]int{401, 401, 401, 401}, ErrUnauthenticated},
		{[]int{418, 507}, ErrQuotaExceeded},
		{[]int{0, 409}, ErrOutOfBounds},
		{[]int{0, 507}, ErrOutcomeUnknown},
		{[]int{0, 401, 200}, nil},
		{[]int{0, 401, 401}, ErrOutcomeUnknown},
		{[]int{500}, ErrOutcomeUnknown},
	} {
		var ids []string
		simulate(t, func(r *http.Request) (int, string) {
			status := test.statuses[len(ids)]
			ids = append(ids, r.Header.Get("Idempotency-Key"))
			equal(t, r.Header.Get(floorHeader), "77")
			return status, replies[status]
		}, func(t *testing.T, c *Client) {
			_, err := c.Add(t.Context(), "k", 1)
			is(t, err, test.want)
			equal(t, errors.Is(err, ErrUnavailable), false)
			equal(t, []int{len(ids), len(distinct(ids)), len(ids[0])}, []int{len(test.statuses), 1, 32})
		})
	}
}

func TestBatchTakesOneRoundTrip(t *testing.T) {
	const roundTrip = 30 * time.Millisecond
	const twoKeys = `{"lock_token":"t","results":[{"found":false},{"found":false}]}`
	rollBack := errors.New("roll back")
	var requests atomic.Int32
	simulate(t, func(r *http.Request) (int, string) {
		requests.Add(1)
		time.Sleep(roundTrip)
		if r.URL.Path == "/v1/scan" {
			return 200, `{"items":[],"check_range":{}}`
		}
		return 200, twoKeys
	}, func(t *testing.T, c *Client) {
		// The script cannot answer the validation.
		_ = c.Transact(t.Context(), func(tx *Tx) error {
			began := time.Now()
			_, err := tx.Batch(GetStep("a"), PatchStep("b", object{}).OrCreate(),
				GetForUpdateStep("c"), GetForUpdateStep("d"),
				GetUnvalidatedStep("e"), GetUnvalidatedStep("f"), ScanStep(Prefix("g")), ScanStep(Prefix("h")))
			is(t, err, nil)
			equal(t, time.Since(began), roundTrip)
			equal(t, int(requests.Load()), 5)
			equal(t, tx.reads.lockedKeys, []string{"c", "d"})
			equal(t, len(tx.reads.checks(nil)), 6)
			return rollBack
		})
		equal(t, requests.Load() > 5, true)
	})
}

func TestHiddenResendIsUncertain(t *testing.T) {
	simulate(t, func(r *http.Request) (int, string) {
		for range 2 {
			httptrace.ContextClientTrace(r.Context()).GotConn(httptrace.GotConnInfo{})
		}
		return 507, refusal(ErrQuotaExceeded, false, OutcomeAttemptNotApplied)
	}, func(t *testing.T, c *Client) {
		is(t, c.Delete(t.Context(), "k"), ErrOutcomeUnknown)
	})
}

func TestResolveKeepsItsTokenAndEndsBeforeTheRecord(t *testing.T) {
	status := 0
	simulate(t, func(r *http.Request) (int, string) {
		equal(t, r.Header.Get("Authorization"), "Bearer 1")
		return status, "{}"
	}, func(t *testing.T, c *Client) {
		unknown := c.Delete(t.Context(), "k")
		is(t, unknown, context.DeadlineExceeded)
		status = 200
		for _, want := range []error{nil, ErrOutcomeUnknown} {
			time.Sleep(3 * time.Minute)
			applied, err := c.Resolve(t.Context(), fmt.Errorf("wrapped: %w", unknown))
			is(t, err, want)
			equal(t, applied, want == nil)
		}
	})
}

func TestRetryBudget(t *testing.T) {
	const calls = 300
	for _, overload := range []time.Duration{time.Millisecond, time.Hour} {
		var requests, failures atomic.Int32
		var recovery time.Time
		simulate(t, func(*http.Request) (int, string) {
			if requests.Add(1); time.Now().Before(recovery) {
				return 429, refusal(errOverloaded, true, OutcomeAttemptNotApplied)
			}
			return 200, "{}"
		}, func(t *testing.T, c *Client) {
			recovery = time.Now().Add(overload)
			var wg sync.WaitGroup
			for range calls {
				wg.Go(func() {
					if details(c.Delete(t.Context(), "k")).atLimit() {
						failures.Add(1)
					}
				})
			}
			wg.Wait()
			if overload == time.Hour {
				equal(t, []any{int(failures.Load()), requests.Load() <= calls+retryBurst+18}, []any{calls, true})
			} else {
				equal(t, []int32{failures.Load(), requests.Load()}, []int32{0, 2 * calls})
			}
		})
	}
}

func TestCauseDecidesAndTheDelayDoesNot(t *testing.T) {
	decode := func(code Code, cause reason, delayMs int) *Error {
		var w wireError
		body := fmt.Sprintf(`{"name":%q,"cause":%q,"retry_after_ms":%d}`, string(code), string(cause), delayMs)
		is(t, json.Unmarshal([]byte(body), &w), nil)
		return w.decode(0)
	}
	shed := func(cause reason, delayMs int) bool { return decode(errOverloaded, cause, delayMs).shed() }
	equal(t, []bool{shed("capacity", 10), shed("limit", 10), shed("conflict", 200)}, []bool{true, true, false})
	lost := func(cause reason, delayMs int) bool {
		return decode(ErrUnavailable, cause, delayMs).reason == reasonLostShard
	}
	equal(t, []bool{lost("lost_shard", 50), lost("", 1000), lost("", 50)}, []bool{true, false, false})
}

// Once it is set, the first node responds to nothing. If it passed a probe, the client would rightly return to it.
type hangingNode struct{ atomic.Bool }

func (h *hangingNode) RoundTrip(r *http.Request) (*http.Response, error) {
	if h.Load() && r.Host == "a.invalid:1" {
		<-r.Context().Done()
		return nil, io.ErrUnexpectedEOF
	}
	return script(func(*http.Request) (int, string) { return 200, "{}" }).RoundTrip(r)
}

func TestHungNodeIsLeft(t *testing.T) {
	for _, timeout := range []time.Duration{time.Second, time.Minute} {
		var hangs hangingNode
		simulateOver(t, &hangs, func(t *testing.T, c *Client) {
			ctx, cancel := context.WithTimeout(t.Context(), timeout)
			defer cancel()
			synctest.Wait()
			equal(t, c.nodes.choose("", ""), "https://a.invalid:1")
			hangs.Store(true)
			equal(t, c.Delete(ctx, "k") == nil, timeout > attemptLimit)
			synctest.Wait()
			equal(t, c.nodes.choose("", ""), "https://b.invalid:1")
		})
	}
}

func TestIgnoredReadErrorCommitsNothing(t *testing.T) {
	simulate(t, func(r *http.Request) (int, string) {
		equal(t, r.Method, http.MethodGet)
		return 403, refusal(ErrPermissionDenied, false, OutcomeAttemptNotApplied)
	}, func(t *testing.T, c *Client) {
		is(t, c.Transact(t.Context(), func(tx *Tx) error {
			_, _ = tx.Get("k")
			tx.Put("k", nil)
			return nil
		}), ErrPermissionDenied)
	})
}

func TestLockEndsBeforeItsLease(t *testing.T) {
	simulate(t, func(r *http.Request) (int, string) {
		if r.Method == http.MethodPut {
			<-r.Context().Done()
			return 0, ""
		}
		time.Sleep(time.Second)
		return 200, `{"version":5}`
	}, func(t *testing.T, c *Client) {
		start := time.Now()
		lock, err := c.Lock(t.Context(), "k", 10*time.Second)
		is(t, err, nil)
		<-lock.Context().Done()
		is(t, context.Cause(lock.Context()), ErrLockLost)
		equal(t, time.Since(start), 9*time.Second)
		is(t, c.Delete(lock.Context(), "k"), ErrLockLost)
	})
}

// work serves two queues whose jobs arrive a second apart, and returns the events. Each handler takes a minute, and the
// job "lost" cannot be extended.
func work(t *testing.T, visibility time.Duration, jobs ...string) string {
	var mu sync.Mutex
	var events []string
	record := func(event string) {
		mu.Lock()
		defer mu.Unlock()
		events = append(events, event)
	}
	simulate(t, func(r *http.Request) (int, string) {
		body, _ := io.ReadAll(r.Body)
		switch {
		case strings.Contains(string(body), "panicked"):
			record("nack")
		case strings.Contains(string(body), `["lost"]`):
			return 200, `{"lost":[0]}`
		case strings.HasSuffix(r.URL.Path, "/receive"):
			if sleep(r.Context(), time.Second) && strings.Contains(r.URL.Path, "/busy/") && len(jobs) > 0 {
				defer func() { jobs = jobs[1:] }()
				return 200, `{"jobs":[` + jobs[0] + `]}`
			}
		}
		return 200, `{"results":[{}]}`
	}, func(t *testing.T, c *Client) {
		handler := func(ctx context.Context, job *Job) error {
			if record("+" + job.ID); job.ID == "panic" {
				panic("bug")
			}
			time.Sleep(time.Minute)
			if errors.Is(context.Cause(ctx), ErrJobLost) {
				record("lost")
			}
			record("-" + job.ID)
			return nil
		}
		opts := WorkOptions{Concurrency: 4, Visibility: visibility, IdleTimeout: 5 * time.Second}
		opts.OnError = func(*Job, error) { record("error") }
		is(t, c.Work(t.Context(), map[string]Handler{"busy": handler, "idle": handler}, opts), nil)
	})
	return strings.Join(events, " ")
}

func TestWorkerRunsSuspectAlone(t *testing.T) {
	jobs := []string{`{"id":"a"}`, `{"id":"s","suspect":true}`, `{"id":"b"}`}
	equal(t, work(t, time.Hour, jobs...), "+a -a +s -s +b -b")
	equal(t, work(t, 40*time.Second, jobs...), "+a +s -a +b -s -b") // The grace periods end first.
}

func TestWorkerKeepsLostGroupInOrder(t *testing.T) {
	events := work(t, time.Second, `{"id":"a","group":"g","receipt":"lost"}`, `{"id":"b","group":"g"}`)
	equal(t, events, "+a lost -a +b -b")
}

func TestWorkerSurvivesPanic(t *testing.T) {
	equal(t, work(t, time.Hour, `{"id":"panic"}`, `{"id":"b"}`), "+panic nack error +b -b")
}

func TestWorkerLeavesAnUnknownAckAlone(t *testing.T) {
	simulate(t, func(r *http.Request) (int, string) {
		if strings.HasSuffix(r.URL.Path, "/receive") {
			return 200, `{"jobs":[{"id":"a"}]}`
		}
		if body, _ := io.ReadAll(r.Body); !strings.Contains(string(body), `"add"`) {
			t.Errorf("a request without the payment: %s", body)
		}
		return 0, ""
	}, func(t *testing.T, c *Client) {
		serving, stop := context.WithCancel(t.Context())
		defer stop()
		var err error
		is(t, c.Work(serving, map[string]Handler{"q": func(ctx context.Context, job *Job) error {
			stop()
			err = c.Transact(ctx, func(tx *Tx) error {
				tx.Add("k", 1)
				tx.Ack(job)
				return nil
			})
			return nil
		}}, WorkOptions{Visibility: time.Hour}), nil)
		is(t, err, ErrOutcomeUnknown)
	})
}

func TestWorkerExtendsSoonAfterAnOutage(t *testing.T) {
	var recovery time.Time
	var extensions atomic.Int32
	simulate(t, func(r *http.Request) (int, string) {
		if strings.HasSuffix(r.URL.Path, "/extend") {
			if time.Now().Before(recovery) {
				return 0, ""
			}
			extensions.Add(1)
		}
		return 200, `{"jobs":[{"id":"a"}],"results":[{}]}`
	}, func(t *testing.T, c *Client) {
		recovery = time.Now().Add(21 * time.Second)
		serving, stop := context.WithCancel(t.Context())
		defer stop()
		is(t, c.Work(serving, map[string]Handler{"q": func(context.Context, *Job) error {
			stop()
			time.Sleep(23 * time.Second)
			return nil
		}}, WorkOptions{}), nil)
		equal(t, extensions.Load(), 1)
	})
}

// replay returns responses in order.
func replay(bodies ...string) script {
	return func(*http.Request) (int, string) {
		body := bodies[0]
		if bodies = bodies[1:]; strings.HasPrefix(body, `{"error"`) {
			return 400, body
		}
		return 200, body
	}
}

func TestResolveFindsRecordedAnswers(t *testing.T) {
	missing := refusal(ErrNotFound, false, OutcomeAttemptNotApplied)
	unknown := refusal("INTERNAL", false, OutcomeUnknown)
	simulate(t, replay(unknown, refusal(ErrAlreadyApplied, false, OutcomeNeverApplied)), func(t *testing.T, c *Client) {
		_, err := c.Resolve(t.Context(), c.Delete(t.Context(), "k", IdempotencyKey("i")))
		is(t, err, ErrAlreadyApplied)
	})
	simulate(t, replay(unknown, missing), func(t *testing.T, c *Client) {
		applied, err := c.Resolve(t.Context(), c.Persist(t.Context(), "k"))
		equal(t, []any{applied, err}, []any{false, nil})
	})
}

func TestCommitThatLosesARaceNeedsNoFurtherRequest(t *testing.T) {
	const repeat = `{"error":{"name":"ALREADY_APPLIED","outcome":"never_applied","result_json":"7"}}`
	simulate(t, replay(`{"results":[{}]}`, repeat), func(t *testing.T, c *Client) {
		var result int
		is(t, c.Transact(t.Context(), func(*Tx) error { return nil }, IdempotencyKey("i"), ForRequest(1, &result)), nil)
		equal(t, result, 7)
	})
}

func TestStalePageIsReadAgain(t *testing.T) {
	s := replay(`{"count":1,"cursor":"x","stale":true}`, `{"stale":true}`, `{"count":2,"cursor":null}`)
	simulate(t, s, func(t *testing.T, c *Client) {
		n, err := c.Count(t.Context(), Range{}, Filter{})
		equal(t, []any{n, err}, []any{int64(2), nil})
	})
}

func TestLoopKeepsItsSnapshotAndCountStartsAgain(t *testing.T) {
	const first = `{"items":[{"key":"a"},{"key":"b"}],"count":2,"cursor":"c","snapshot":"s"}`
	var sent []string
	simulate(t, func(r *http.Request) (int, string) {
		sent = append(sent, r.Method+" "+r.URL.Query().Get("snapshot"))
		switch len(sent) {
		case 2, 6:
			return 410, refusal(ErrSnapshotEnded, false, OutcomeAttemptNotApplied)
		case 3:
			return 200, `{"count":3}`
		}
		return 200, first
	}, func(t *testing.T, c *Client) {
		equal(t, Must(c.Count(t.Context(), Range{}, Filter{})), int64(3))
		var last error
		for _, last = range c.Scan(t.Context(), Range{}) {
			time.Sleep(2 * touchInterval)
		}
		is(t, last, ErrSnapshotEnded)
		synctest.Wait()
		equal(t, sent[3:], []string{"GET auto", "GET s", "GET s", "DELETE s"})
	})
}

func TestBatchedPutsApplyOnce(t *testing.T) {
	const written = `{"version":7}`
	full := refusal(ErrQuotaExceeded, false, OutcomeAttemptNotApplied)
	unknown := refusal(ErrOutcomeUnknown, true, OutcomeUnknown)
	for _, test := range []struct {
		responses      []string // to the batch; an empty one is lost
		canceled       bool
		alone, unknown int32
	}{
		{responses: []string{written + "," + written}},
		{responses: []string{written + "," + written}, canceled: true, unknown: 2},
		{responses: []string{written + "," + full}, alone: 1},
		{responses: []string{"", written + "," + unknown, unknown + "," + written}},
		{responses: []string{"", written + "," + full, full + "," + written}, unknown: 1},
	} {
		var ids []string
		var alone, unresolved atomic.Int32
		simulate(t, func(r *http.Request) (int, string) {
			if r.Method == http.MethodPut {
				alone.Add(1)
				return 200, written
			}
			time.Sleep(100 * time.Millisecond)
			results := test.responses[len(ids)]
			if ids = append(ids, r.Header.Get("Idempotency-Key")); results == "" {
				return 0, ""
			}
			return 207, `{"results":[` + results + `]}`
		}, func(t *testing.T, c *Client) {
			c.puts = &putBatcher{client: c, inFlight: putRequestsAtOnce}
			ctx, cancel := context.WithCancel(t.Context())
			defer cancel()
			if test.canceled {
				time.AfterFunc(2*maxQueueing, cancel)
			}
			var puts sync.WaitGroup
			for _, key := range []string{"a", "b"} {
				puts.Go(func() {
					if version, err := c.Put(ctx, key, nil); err == nil {
						equal(t, version, Version(7))
					} else {
						unresolved.Add(1)
						equal(t, Must(c.Resolve(t.Context(), err)), true)
					}
				})
			}
			puts.Wait()
			equal(t, []int32{alone.Load(), unresolved.Load()}, []int32{test.alone, test.unknown})
			equal(t, []int{len(ids), len(distinct(ids))}, []int{len(test.responses), 1})
		})
	}
}

func TestRetryLocksMatches(t *testing.T) {
	var filtered []bool // whether each lock request has a filter
	commits := 0
	simulate(t, func(r *http.Request) (int, string) {
		switch r.URL.Path {
		case "/v1/query":
			return 200, `{"items":[],"check_range":{}}`
		case "/v1/locks/release":
			return 200, `{}`
		case "/v1/locks":
			body, _ := io.ReadAll(r.Body)
			filtered = append(filtered, strings.Contains(string(body), `"where"`))
			return 200, `{"lock_token":"t","results":[]}`
		}
		if commits++; commits <= conflictsBeforeQueryLocks {
			return 412, `{"error":{"name":"CONDITION_FAILED","outcome":"never_applied","operation":1}}`
		}
		return 200, `{"results":[{},{}]}`
	}, func(t *testing.T, c *Client) {
		is(t, c.Transact(t.Context(), func(tx *Tx) error {
			_, err := tx.Query(Prefix("o"), Exists("open"))
			tx.Put("x", nil)
			return err
		}), nil)
		equal(t, filtered, []bool{true})
	})
}

// A versions responds with these feature versions in turn, and then repeats the last one.
type versions struct {
	reported []int
	asked    atomic.Int32
}

func (v *versions) RoundTrip(*http.Request) (*http.Response, error) {
	version := v.reported[min(int(v.asked.Add(1)), len(v.reported))-1]
	body := fmt.Sprintf(`{"cluster_name":"c","feature_version":%d}`, version)
	return &http.Response{StatusCode: http.StatusOK, Body: io.NopCloser(strings.NewReader(body))}, nil
}

func TestOldClusterIsRefusedButARestartIsAwaited(t *testing.T) {
	simulateOver(t, &versions{reported: []int{17, 17, 23}}, func(*testing.T, *Client) {})
	synctest.Test(t, func(t *testing.T) {
		wrap := func(http.RoundTripper) http.RoundTripper { return &versions{reported: []int{22}} }
		_, err := Connect(t.Context(), Config{Nodes: []string{"a.invalid:1"}, Token: "t", WrapTransport: wrap})
		is(t, err, ErrUnavailable)
		equal(t, strings.Contains(err.Error(), "feature version 22"), true)
	})
}

func TestWritesExpireWhenTheyAreAbandoned(t *testing.T) {
	var deadlines []string
	simulate(t, func(r *http.Request) (int, string) {
		deadlines = append(deadlines, r.Header.Get(deadlineHeader))
		return 200, `{"sum":1}`
	}, func(t *testing.T, c *Client) {
		time.Sleep(time.Second)
		_, err := c.Add(t.Context(), "k", 1)
		is(t, err, nil)
		abandoned := 5*time.Second + time.Second + attemptLimit + 2*responseGrace
		equal(t, deadlines, []string{fmt.Sprint(abandoned.Milliseconds())})
	})
}

func TestGrantToAbandonedAttemptIsReleased(t *testing.T) {
	var requests []string
	simulate(t, func(r *http.Request) (int, string) {
		requests = append(requests, r.Method+r.Header.Get("If-Match"))
		at := len(requests) - 1
		return []int{0, 409, 200, 200}[at], []string{"", `{"ticket":1}`, `{"version":7}`, "{}"}[at]
	}, func(t *testing.T, c *Client) {
		_, err := c.TryLock(t.Context(), "k", time.Minute)
		is(t, err, ErrLockHeld)
		time.Sleep(10 * time.Second)
		synctest.Wait()
		equal(t, requests, []string{"POST", "POST", "POST", `DELETE"7"`})
	})
}

func TestAttemptsOfAnExtensionShareAnIdempotencyKey(t *testing.T) {
	var keys []string
	simulate(t, func(r *http.Request) (int, string) {
		keys = append(keys, r.Header.Get("Idempotency-Key"))
		return []int{0, 200}[len(keys)-1], `{"lost":[]}`
	}, func(t *testing.T, c *Client) {
		job := wireJob{Receipt: "r"}.decode(&Queue{client: c, name: "q"}, time.Minute)
		is(t, job.Extend(t.Context()), nil)
		if len(keys) != 2 || keys[0] == "" || keys[0] != keys[1] {
			t.Fatalf("the attempts have the keys %q", keys)
		}
	})
}
