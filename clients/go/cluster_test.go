package krita_test

// These tests cover what the conformance suite does not, against a real node.

import (
	"context"
	"errors"
	"flag"
	"fmt"
	"os"
	"os/exec"
	"strings"
	"sync"
	"testing"
	"time"

	"krita.internal/krita"
)

// TestMain runs the tests again inside a temporary cluster, so that they never write to a configured one.
func TestMain(m *testing.M) {
	const inside = "INSIDE_TEMPORARY_CLUSTER"
	flag.Parse()
	if kritad := os.Getenv("KRITAD"); kritad == "" {
		fmt.Println("SKIP: the examples and the cluster tests need KRITAD, the path of kritad")
		check(flag.Set("test.skip", "^Example|^TestCluster"))
	} else if os.Getenv(inside) == "" {
		args := append([]string{"demo", "--temporary", "--"}, os.Args...)
		cmd := exec.Command(kritad, args...)
		cmd.Env = []string{inside + "=1"}
		for _, variable := range os.Environ() {
			if !strings.HasPrefix(variable, "KRITA_") {
				cmd.Env = append(cmd.Env, variable)
			}
		}
		cmd.Stdout, cmd.Stderr = os.Stdout, os.Stderr
		if err := cmd.Run(); err != nil {
			fmt.Println(err)
			os.Exit(1)
		}
		return
	}
	m.Run()
}

func must[T any](value T, err error) T {
	check(err)
	return value
}

func prints(t *testing.T, want string, got ...any) {
	t.Helper()
	if text := strings.TrimSpace(fmt.Sprintln(got...)); text != want {
		t.Errorf("got %s, want %s", text, want)
	}
}

func fails(t *testing.T, err, want error) {
	t.Helper()
	if !errors.Is(err, want) {
		t.Errorf("got error %v, want %v", err, want)
	}
}

func TestClusterInnerFailures(t *testing.T) {
	ctx, db := connect()
	defer db.Close()
	inner := func(*krita.Tx) error {
		_, err := db.Put(ctx, "inner", []byte("text"), krita.IdempotencyKey("inner"))
		return err
	}
	check(inner(nil))
	err := db.Transact(ctx, inner, krita.IdempotencyKey("outer"))
	fails(t, err, krita.ErrInvalidArgument)
	prints(t, "false false", errors.Is(err, krita.ErrAlreadyApplied), must(db.WasApplied(ctx, "outer")))
	fails(t, db.Transact(ctx, func(tx *krita.Tx) error {
		tx.PutJSON("inner", tx.Int("missing")+tx.Int("inner"))
		return nil
	}), krita.ErrNotAnInteger)
}

func TestClusterBatchValidatesAllButUnvalidatedReads(t *testing.T) {
	ctx, db := connect()
	defer db.Close()
	for changed, want := range map[string]string{"price": "1", "plain": "2", "row/0": "2"} {
		at := "batch/" + changed + "/"
		must(db.Put(ctx, at+"price", []byte("5")))
		must(db.Put(ctx, at+"row/1", []byte(`{"a":{"x":1},"n":12345678901234567890.10}`), krita.TTL(time.Hour)))
		attempts := 0
		check(db.Transact(ctx, func(tx *krita.Tx) error {
			results := must(tx.Batch(krita.GetUnvalidatedStep(at+"price"), krita.GetStep(at+"plain"),
				krita.GetForUpdateStep(at+"next"),
				krita.PatchStep(at+"row/1", map[string]any{"a": map[string]any{"x": nil, "y": 2}}),
				krita.ScanStep(krita.Prefix(at+"row/"), krita.Reverse())))
			prints(t, `5 false {"a":{"y":2},"n":12345678901234567890.10}`,
				string(results[0][0].Value), results[2][0].Exists, string(results[4][0].Value))
			tx.Add(at+"price", 1)
			prints(t, "6", string(must(tx.GetUnvalidated(at+"price")).Value))
			if attempts++; attempts == 1 {
				must(db.Put(ctx, at+changed, []byte("7")))
			}
			return nil
		}))
		prints(t, want+" false", attempts, must(db.Get(ctx, at+"row/1")).ExpiresAt.IsZero())
	}
}

func TestClusterExpiry(t *testing.T) {
	ctx, db := connect()
	defer db.Close()
	expires := func() bool { return !must(db.Get(ctx, "ttl")).ExpiresAt.IsZero() }
	fails(t, db.Touch(ctx, "ttl", time.Hour), krita.ErrNotFound)
	must(db.Add(ctx, "ttl", 1, krita.TTL(time.Hour)))
	must(db.Add(ctx, "ttl", 1, krita.IdempotencyKey("ttl-add")))
	var repeat *krita.Error
	_, err := db.Add(ctx, "ttl", 1, krita.IdempotencyKey("ttl-add"))
	prints(t, "true 2", errors.As(err, &repeat), string(repeat.Result))
	must(db.Put(ctx, "ttl", nil, krita.KeepTTL()))
	prints(t, "true", expires())
	check(db.Persist(ctx, "ttl"))
	prints(t, "false", expires())
	check(db.Touch(ctx, "ttl", time.Hour))
	prints(t, "true", expires())
	version := must(db.Put(ctx, "ttl", nil, krita.IdempotencyKey("ttl-put")))
	prints(t, "false", expires())
	check(db.Delete(ctx, "ttl", krita.IfVersion(version)))
	prints(t, "false", must(db.GetTogether(ctx, "ttl", "ttl"))[1].Exists)
}

func TestClusterFilters(t *testing.T) {
	ctx, db := connect()
	defer db.Close()
	must(db.Put(ctx, "doc/1", []byte(`{"n":9007199254740993,"s":"ab","tags":["x"],"at":"2026-01-01T01:00:00+01:00"}`)))
	must(db.Put(ctx, "doc/2", []byte(`{"n":9007199254740992,"s":null}`)))
	for want, filters := range [][]krita.Filter{
		{krita.Or(), krita.In[int]("n"), krita.Not(krita.Filter{})},
		{
			krita.Eq("n", int64(1<<53+1)), krita.Eq("s", nil), krita.In("s", "ab", "c"), krita.StartsWith("s", "a"),
			krita.Contains("tags", "x"), krita.Eq("at", time.Date(2026, 1, 1, 0, 0, 0, 0, time.UTC)),
			krita.Eq("at", time.Date(2026, 1, 1, 0, 9, 21, 0, time.FixedZone("", 561))),
			krita.Eq("s", (*time.Time)(nil)),
		},
		{{}, krita.And(krita.Exists("s"), krita.Gt("n", 0))},
	} {
		for _, filter := range filters {
			if got, err := db.Count(ctx, krita.Prefix("doc/"), filter); err != nil || got != int64(want) {
				t.Errorf("%v matches %d, %v; want %d", filter, got, err, want)
			}
		}
	}
	var doc any
	for entry, err := range db.Scan(ctx, krita.Only("doc/1"), krita.Select("n")) {
		check(must(entry, err).Value.JSON(&doc))
	}
	prints(t, "map[n:9007199254740993]", doc)
}

func TestClusterScansSeeOwnWrites(t *testing.T) {
	ctx, db := connect()
	defer db.Close()
	r := krita.Prefix("own/")
	for _, name := range []string{"a", "b", "c", "d", "e"} {
		must(db.Put(ctx, "own/"+name, []byte(name)))
	}
	check(db.Transact(ctx, func(tx *krita.Tx) error {
		tx.Delete("own/e")
		tx.Add("own/cc", 7)
		prints(t, "[d 7]", must(tx.Scan(r, krita.Reverse(), krita.Limit(2))))
		prints(t, "[b c 7]", must(tx.Scan(r.After("own/a"), krita.Limit(3))))
		return nil
	}))
	fails(t, db.Transact(ctx, func(tx *krita.Tx) error {
		tx.Delete("own/a")
		_, _ = tx.Query(r, krita.Exists("x"))
		return nil
	}), errors.ErrUnsupported)
	prints(t, "a", must(db.Get(ctx, "own/a")))
}

func TestClusterConflictsRunAgain(t *testing.T) {
	ctx, db := connect()
	defer db.Close()
	r := krita.Prefix("seen/")
	reads := map[string]func(*krita.Tx) ([]krita.Entry, error){
		"keys":    func(tx *krita.Tx) ([]krita.Entry, error) { return tx.GetMany("seen/a", "seen/b") },
		"scan":    func(tx *krita.Tx) ([]krita.Entry, error) { return tx.Scan(r, krita.KeysOnly()) },
		"reverse": func(tx *krita.Tx) ([]krita.Entry, error) { return tx.Scan(r, krita.Reverse()) },
		"query":   func(tx *krita.Tx) ([]krita.Entry, error) { return tx.Query(r, krita.And()) },
	}
	for name, read := range reads {
		for _, ending := range []string{"read", "write", "error"} {
			runs := 0
			err := db.Transact(ctx, func(tx *krita.Tx) error {
				must(read(tx))
				if runs++; runs == 1 {
					must(db.Add(ctx, "seen/a", 1))
				}
				if ending == "write" {
					tx.Add("conflicts", 1)
				} else if ending == "error" && runs == 1 {
					return errors.New("a state that never existed")
				}
				return nil
			})
			if err != nil || runs != 2 {
				t.Errorf("%s, %s: %d runs, %v", name, ending, runs, err)
			}
		}
	}
	prints(t, "4", must(db.Get(ctx, "conflicts")))
}

func TestClusterContention(t *testing.T) {
	ctx, db := connect()
	defer db.Close()
	ctx, cancel := context.WithTimeout(ctx, time.Minute)
	defer cancel()
	var wg sync.WaitGroup
	for i := range 32 {
		wg.Add(1)
		go func() {
			defer wg.Done()
			err := db.Transact(ctx, func(tx *krita.Tx) error {
				tx.PutJSON("busy", must(must(tx.GetMany("busy"))[0].Int())+1)
				return nil
			}, krita.IdempotencyKey(fmt.Sprint("busy-", i/2)))
			if err != nil {
				fails(t, err, krita.ErrAlreadyApplied)
			}
		}()
	}
	wg.Wait()
	prints(t, "16", must(db.Get(ctx, "busy")))
}

func TestClusterJobEndings(t *testing.T) {
	ctx, db := connect()
	defer db.Close()
	q := db.Queue("jobs/a b")
	id := must(q.Send(ctx, krita.NewJob{At: time.Now().Add(time.Hour)}))
	prints(t, "true false", must(q.Cancel(ctx, id)), must(q.Cancel(ctx, id)))
	must(q.Send(ctx, krita.NewJob{JSON: 7, Group: "g", DeduplicationID: "d", Delay: time.Millisecond}))
	check(must(q.Receive(ctx, krita.ReceiveOptions{}))[0].Release(ctx, 0))
	job := must(q.Receive(ctx, krita.ReceiveOptions{}))[0]
	prints(t, "7 g 1 false", job.Body, job.Group, job.Attempts, must(q.Cancel(ctx, job.ID)))
	check(job.Extend(ctx))
	check(job.DeadLetter(ctx, errors.New(strings.Repeat("€", 1000))))
	fails(t, job.Extend(ctx), krita.ErrJobLost)
}

func TestGuideQuotesTheExamples(t *testing.T) {
	words := func(path string) string { return strings.Join(strings.Fields(string(must(os.ReadFile(path)))), " ") }
	examples := words("example_test.go") + words("examples/transfer/main.go")
	blocks := strings.Split(words("../../docs/develop/go.md")+words("README.md"), "```go ")[1:]
	prints(t, "true", len(blocks) > 0)
	for _, block := range blocks {
		if code, _, _ := strings.Cut(block, " ```"); !strings.Contains(examples, code) {
			t.Errorf("no example has this code: %s", code)
		}
	}
}
