package main

// TestClusterLedgerGuide runs these tests on the code of docs/develop/ledger.md.

import (
	"context"
	"fmt"
	"os/exec"
	"regexp"
	"strconv"
	"strings"
	"sync"
	"testing"

	"krita.internal/krita"
)

var ctx = context.Background()

func expect(t *testing.T, want string, r Transfer) {
	t.Helper()
	if _, err := db.Get(ctx, "ledger/account/"+r.Target); err != nil {
		krita.Must(db.PutJSON(ctx, "ledger/account/"+r.Target, true))
	}
	if got, err := transfer(ctx, r); got != want || err != nil {
		t.Errorf("%v: got %q and %v, want %q", r, got, err, want)
	}
}

func TestRepeatsReturnTheFirstResult(t *testing.T) {
	expect(t, "paid", Transfer{"in", "{cy}/external", "{cy}/cash", 1000})
	var repeats sync.WaitGroup
	for range 8 {
		repeats.Add(1)
		go func() {
			defer repeats.Done()
			expect(t, "paid", Transfer{"a", "{cy}/cash", "{di}/cash", 700})
		}()
	}
	repeats.Wait()
	expect(t, "declined", Transfer{"b", "{cy}/cash", "{di}/cash", 700})
	expect(t, "paid", Transfer{"more", "{cy}/external", "{cy}/cash", 1000})
	expect(t, "declined", Transfer{"b", "{cy}/cash", "{di}/cash", 700})
	if got := fmt.Sprint(krita.Must(statement(ctx, "{di}/cash")), krita.Must(trialBalance(ctx))); got != "[700] 0" {
		t.Errorf("got the statement and total %s", got)
	}
}

func TestMalformedNamesAreInvalid(t *testing.T) {
	expect(t, "invalid", Transfer{"", "{cy}/cash", "{di}/cash", 5})
	expect(t, "invalid", Transfer{"a/b", "{cy}/cash", "{di}/cash", 5})
	expect(t, "invalid", Transfer{"n", "{cy}/cash/external", "{di}/cash", 5})
	expect(t, "invalid", Transfer{"n", "{cy/x}/external", "{di}/cash", 5})
	expect(t, "invalid", Transfer{"n", "{cy}/cash", "fees", 5})
	expect(t, "invalid", Transfer{"n", "{cy}/cash", "{di}/cash/x", 5})
	expect(t, "invalid", Transfer{"n", "{cy}/cash", "{dé}/cash", 5})
	expect(t, "invalid", Transfer{"n", "{cy}/cash", "{di}/cash\n", 5})
	expect(t, "invalid", Transfer{strings.Repeat("n", 65), "{cy}/cash", "{di}/cash", 5})
}

func TestTransferInsideATagTakesOneLogEntry(t *testing.T) {
	const scrape = `curl -fsS --noproxy '*' --cacert "$KRITA_TLS_CERT_PATH/ca.crt" ` +
		`-H "Authorization: Bearer $ADMIN_TOKEN" "https://$KRITA_HOST:$KRITA_PORT/metrics"`
	series := regexp.MustCompile(`krita_core_work_total\{.*kind="entry".* (\d+)`)
	entries := func() (sum int) {
		metrics := krita.Must(exec.Command("sh", "-c", scrape).Output())
		for _, match := range series.FindAllStringSubmatch(string(metrics), -1) {
			sum += krita.Must(strconv.Atoi(match[1]))
		}
		return sum
	}
	expect(t, "paid", Transfer{"in", "{ed}/external", "{ed}/cash", 100_000})
	before := entries()
	for id := range 200 {
		expect(t, "paid", Transfer{strconv.Itoa(id), "{ed}/cash", "{ed}/savings", 100})
	}
	// The margin covers the node's own entries.
	if used := entries() - before; used < 200 || used > 240 {
		t.Errorf("200 transfers took %d log entries", used)
	}
}
