package krita

import (
	"encoding/json"
	"os"
	"testing"
)

func TestClusterIsChosenByTheRulesOfAllClients(t *testing.T) {
	var cases []struct {
		Name, Own, Chosen string
		Seeds, Used       []string
		Answers           map[string]clusterReply
	}
	is(t, json.Unmarshal(Must(os.ReadFile("../typescript/tests/shared/identity_rules.json")), &cases), nil)
	for _, c := range cases {
		var replies []clusterReply
		for node, reply := range c.Answers {
			reply.node = node
			replies = append(replies, reply)
		}
		chosen, ok := successor(c.Own, c.Seeds, c.Used, replies)
		if c.Own == "" {
			first, err := firstChoice(replies)
			chosen, ok = first, err == nil
		}
		if !ok {
			chosen.ID = ""
		}
		equal(t, c.Name+": "+chosen.ID, c.Name+": "+c.Chosen)
	}
}
