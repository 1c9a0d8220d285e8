// A program for the Go client of release 59a6f54. Do not edit it. It needs an empty cluster.
package main

import (
	"context"
	"errors"
	"fmt"
	"iter"
	"os"
	"time"

	"krita.internal/krita"
)

var ctx = context.Background()

func main() {
	token := func(context.Context) (string, error) { return os.Getenv("KRITA_TOKEN"), nil }
	db := krita.Must(krita.Connect(ctx, krita.Config{TokenFunc: token, Timeout: time.Minute}))
	defer db.Close()
	for _, part := range []func(*krita.Client){keys, queries, transactions, idempotencyKeys, locks, queues} {
		part(db)
	}
	fmt.Println("finished")
}

func check(err error) {
	if err != nil {
		panic(err)
	}
}

func prints(want string, values ...any) {
	if got := fmt.Sprintln(values...); got != want+"\n" {
		panic(fmt.Sprintf("got %q, want %q", got, want))
	}
}

func fails(err error, code krita.Code) *krita.Error {
	var failure *krita.Error
	if !errors.Is(err, code) || !errors.As(err, &failure) {
		panic(fmt.Sprintf("got %v, want %v", err, code))
	}
	return failure
}

func keysOf(entries iter.Seq2[krita.Entry, error]) (found []string) {
	for entry, err := range entries {
		check(err)
		found = append(found, entry.Key)
	}
	return found
}

func keys(db *krita.Client) {
	var version krita.Version
	version = krita.Must(db.Put(ctx, "session", []byte("ann"), krita.IfAbsent(), krita.TTL(time.Hour)))
	entry := krita.Must(db.Wait(ctx, "session"))
	prints("ann true true false", entry.Value, entry.Exists, entry.Version == version, entry.ExpiresAt.IsZero())
	_, err := db.Put(ctx, "session", nil, krita.IfAbsent())
	failure := fails(err, krita.ErrConditionFailed)
	prints("true false", failure.CurrentVersion == version, failure.Retry)

	check(db.Touch(ctx, "session", time.Hour))
	check(db.Persist(ctx, "session"))
	version = krita.Must(db.Put(ctx, "session", []byte("bob"), krita.KeepTTL()))
	prints("true", krita.Must(db.Get(ctx, "session")).ExpiresAt.IsZero())
	check(db.Delete(ctx, "session", krita.IfVersion(version)))
	_, err = db.Get(ctx, "session")
	fails(err, krita.ErrNotFound)

	prints("5", krita.Must(db.Add(ctx, "stock", 5, krita.AtMost(5))))
	_, err = db.Add(ctx, "stock", -6, krita.AtLeast(0))
	prints("stock", fails(err, krita.ErrOutOfBounds).Key)
}

func queries(db *krita.Client) {
	type sale struct {
		Total int64  `json:"total"`
		State string `json:"state"`
	}
	krita.Must(db.PutJSON(ctx, "sale/1", sale{250, "open"}))
	krita.Must(db.PutJSON(ctx, "sale/2", sale{50, "paid"}))
	sales := krita.Prefix("sale/")
	prints("[sale/2]", keysOf(db.Scan(ctx, sales, krita.Reverse(), krita.Limit(1), krita.KeysOnly())))
	prints("[sale/2]", keysOf(db.Scan(ctx, sales.After("sale/1"))))
	due := krita.And(krita.Ge("total", 100), krita.In("state", "open", "late"), krita.Not(krita.Exists("note")))
	prints("[sale/1]", keysOf(db.Query(ctx, sales, due, krita.Select("total"))))
	prints("2", krita.Must(db.Count(ctx, sales, krita.Or(krita.Eq("state", "open"), krita.Lt("total", 100)))))
	prints("0", krita.Must(db.Count(ctx, krita.Only("sale/1"), krita.Where("total < 100"))))
	var first sale
	check(krita.Must(db.Get(ctx, "sale/1")).Value.JSON(&first))
	prints("{250 open}", first)
}

func transactions(db *krita.Client) {
	krita.Must(db.PutJSON(ctx, "acct/ann", 100))
	check(db.Transact(ctx, func(tx *krita.Tx) error {
		tx.PutJSON("acct/ann", tx.Int("acct/ann")-5)
		tx.Add("acct/bob", 5)
		tx.Put("acct/closed", nil)
		tx.Delete("acct/closed")
		prints("95", krita.Must(krita.Must(tx.GetForUpdate("acct/ann")).Int()))
		prints("5", krita.Must(tx.GetUnvalidated("stock")))
		prints("[95 5]", krita.Must(tx.Scan(krita.Prefix("acct/"))))
		prints("1", len(krita.Must(tx.Query(krita.Prefix("sale/"), krita.Gt("total", 100)))))
		return nil
	}))
	prints("[95 5]", krita.Must(db.GetTogether(ctx, "acct/ann", "acct/bob")))
	check(db.Transact(ctx, func(tx *krita.Tx) error {
		results := krita.Must(tx.Batch(krita.GetStep("acct/ann"), krita.GetForUpdateStep("acct/bob"),
			krita.GetUnvalidatedStep("stock"), krita.PatchStep("tea", map[string]int{"left": 9}).OrCreate(),
			krita.ScanStep(krita.Prefix("acct/"))))
		prints("[95] [5] [5] [95 5]", results[0], results[1], results[2], results[4])
		return nil
	}))
	prints(`{"left":9}`, krita.Must(db.Get(ctx, "tea")))
}

func idempotencyKeys(db *krita.Client) {
	refund := func(tx *krita.Tx) error {
		tx.Add("refunded", 30)
		return nil
	}
	prints("false", krita.Must(db.WasApplied(ctx, "refund-1")))
	check(db.Transact(ctx, refund, krita.IdempotencyKey("refund-1")))
	fails(db.Transact(ctx, refund, krita.IdempotencyKey("refund-1")), krita.ErrAlreadyApplied)
	prints("true 30", krita.Must(db.WasApplied(ctx, "refund-1")), krita.Must(db.Get(ctx, "refunded")))
}

// No call has an unknown outcome here, so only the signature is checked.
var _ func(*krita.Client, context.Context, error) (bool, error) = (*krita.Client).Resolve

func locks(db *krita.Client) {
	watch := krita.Must(db.Watch(ctx, krita.Prefix("report/"), krita.WatchOptions{Initial: true}))
	defer watch.Close()
	prints("true", krita.Must(watch.Next()).Kind == krita.ChangeReady)

	lock := krita.Must(db.Lock(ctx, "nightly", time.Minute))
	_, err := db.TryLock(ctx, "nightly", time.Minute)
	fails(err, krita.ErrLockHeld)
	check(db.Transact(lock.Context(), func(tx *krita.Tx) error {
		tx.Put("report/today", []byte("done"))
		return nil
	}, krita.Fence(lock)))
	prints("true true", lock.Held(), lock.FencingNumber() > 0)
	check(lock.Release(ctx))

	for change, err := range watch.Changes() {
		check(err)
		prints("put report/today done true", change.Kind, change.Key, change.Value, change.Cursor != "")
		return
	}
	panic("the watch has ended")
}

func queues(db *krita.Client) {
	emails := db.Queue("emails")
	id := krita.Must(emails.Send(ctx, krita.NewJob{JSON: 7, At: time.Now().Add(time.Hour)}))
	prints("true", krita.Must(emails.Cancel(ctx, id)))

	var sent *krita.SentJob
	check(db.Transact(ctx, func(tx *krita.Tx) error {
		sent = tx.Send("emails", krita.NewJob{Body: []byte("order/7"), Group: "ann"})
		return nil
	}))
	job := krita.Must(emails.Receive(ctx, krita.ReceiveOptions{Limit: 2, Visibility: time.Minute}))[0]
	prints("true order/7 ann 1", job.ID == sent.ID, job.Body, job.Group, job.Attempts)
	check(job.Extend(ctx))
	check(job.Release(ctx, 0))

	working, stop := context.WithCancel(ctx)
	defer stop()
	deliver := func(ctx context.Context, job *krita.Job) error {
		defer stop()
		return db.Transact(ctx, func(tx *krita.Tx) error {
			tx.Add("emails-sent", 1)
			tx.Ack(job)
			return nil
		})
	}
	check(db.Work(working, map[string]krita.Handler{"emails": deliver}, krita.WorkOptions{Concurrency: 2}))
	prints("1", krita.Must(db.Get(ctx, "emails-sent")))
}
