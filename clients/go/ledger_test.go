package krita_test

import (
	"flag"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"
)

var manual = flag.String("manual", "../..", "the source tree whose ledger guide is tested")

// TestClusterLedgerGuide builds the guide's program as a reader does, and runs it and testdata/ledger_test.go with the
// guide's token on a new node.
func TestClusterLedgerGuide(t *testing.T) {
	guide := string(must(os.ReadFile(*manual + "/docs/develop/ledger.md")))
	blocks := func(mark string) (code string) {
		for _, match := range regexp.MustCompile("(?s)```"+mark+"\n(.*?)```").FindAllStringSubmatch(guide, -1) {
			code += match[1]
		}
		return code
	}
	dir, kritad := t.TempDir(), must(filepath.Abs(must(exec.LookPath(os.Getenv("KRITAD")))))
	check(os.WriteFile(filepath.Join(dir, "main.go"), []byte(blocks("go ledger")), 0o600))
	check(os.WriteFile(filepath.Join(dir, "main_test.go"), must(os.ReadFile("testdata/ledger_test.go")), 0o600))
	install := regexp.MustCompile("`(go mod init .*?)`").FindStringSubmatch(guide)[1]
	script := "export ADMIN_TOKEN=$KRITA_TOKEN\n" + blocks("sh") +
		strings.ReplaceAll(install, "CHECKOUT", `"$CHECKOUT"`) + "\ngo run .\ngo test -count=1 . >&2"

	var messages strings.Builder
	cmd := exec.Command(kritad, "demo", "--temporary", "--", "sh", "-ec", script)
	cmd.Dir, cmd.Stderr = dir, &messages
	cmd.Env = append(slices.DeleteFunc(os.Environ(), func(v string) bool { return strings.HasPrefix(v, "KRITA_") }),
		"CHECKOUT="+must(filepath.Abs("../..")), "PATH="+filepath.Dir(kritad)+":"+os.Getenv("PATH"))
	output, err := cmd.Output()
	if err != nil {
		t.Fatalf("%v\n%s%s", err, output, &messages)
	}
	// The webhooks arrive in either order.
	sorted := func(text string) []string { return slices.Sorted(slices.Values(strings.Split(text, "\n"))) }
	if !slices.Equal(sorted(string(output)), sorted(blocks("text"))) {
		t.Errorf("the guide shows other output than this:\n%s", output)
	}
}
