package krita

import (
	"context"
	"encoding/json"
	"os"
	"slices"
	"testing"
	"time"
)

func TestLimitFollowsTheRuleOfAllClients(t *testing.T) {
	var steps []struct {
		Rule, Load   string
		Times, Limit int
		AtMs         int `json:"at_ms"`
		InFlight     int `json:"in_flight"`
	}
	if err := json.Unmarshal(Must(os.ReadFile("../typescript/tests/shared/limit_rule.json")), &steps); err != nil {
		t.Fatal(err)
	}
	l, start := limit{}, time.Now()
	for _, step := range steps {
		shown := map[string]load{"served": served, "overloaded": overloaded}[step.Load]
		now := start.Add(time.Duration(step.AtMs) * time.Millisecond)
		for range step.Times {
			l.adapt(shown, step.InFlight, now)
		}
		if int(min(l.at(now), 128)) != step.Limit {
			t.Fatalf("%s: the limit is %v", step.Rule, l.attempts)
		}
	}
}

func TestBacklogYieldsToNewCallsButIsNotStarved(t *testing.T) {
	g := &gate{slots: 1}
	if !g.enter(context.Background(), 0) || g.enter(context.Background(), 0) || g.fresh.Len() > 0 {
		t.Fatal("only the first call must get the slot, and the second must leave the queue")
	}
	var waiters []*waiter
	for _, age := range []int{1, 1, -1, -1, -1, -1, -1, -1} {
		since := time.Now().Add(time.Duration(-age) * time.Hour)
		waiters = append(waiters, &waiter{since: since, granted: make(chan struct{})})
		g.fresh.PushBack(waiters[len(waiters)-1])
	}
	var order []int
	for range waiters {
		g.exit(served)
		for i, w := range waiters {
			select {
			case <-w.granted:
				order, w.granted = append(order, i), nil
			default:
			}
		}
	}
	if !slices.Equal(order, []int{2, 3, 4, 5, 6, 0, 7, 1}) {
		t.Fatal(order)
	}
}
