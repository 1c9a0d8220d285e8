package krita

import (
	"context"
	"crypto/ed25519"
	cryptorand "crypto/rand"
	"crypto/x509"
	"encoding/json"
	"errors"
	"math"
	"math/big"
	"math/rand/v2"
	"os"
	"path/filepath"
	"reflect"
	"strconv"
	"strings"
	"testing"
	"time"
)

func equal[T any](t *testing.T, got, want T) {
	t.Helper()
	if !reflect.DeepEqual(got, want) {
		t.Fatalf("got %+v, want %+v", got, want)
	}
}

func is(t *testing.T, err, want error) {
	t.Helper()
	if !errors.Is(err, want) {
		t.Fatalf("got error %v, want %v", err, want)
	}
}

func TestPrefix(t *testing.T) {
	for prefix, end := range map[string]string{"": "", "a/": "a0", "a\x7f": "a\x80", "a\xff": "b", "\xff\xff": ""} {
		equal(t, Prefix(prefix), Range{prefix, end})
	}
}

func TestInvalidOptions(t *testing.T) {
	for _, opts := range [][]Option{
		{{}}, {AtLeast(0)}, {TTL(0)}, {KeepTTL(), TTL(1)}, {IfAbsent(), IfVersion(1)},
		{IdempotencyKey("")}, {Fence(nil)},
	} {
		_, err := collect(opts, optTTL, optKeepTTL, optCondition, optIdempotency, optFence)
		is(t, err, ErrInvalidArgument)
	}
}

func TestBlindWriteEqualsItsSteps(t *testing.T) {
	random := rand.New(rand.NewPCG(1, 2))
	number := func() int64 { return random.Int64N(9) - 4 }
	combined := 0
	for range 5000 {
		b := make(buffer, 1+random.IntN(3))
		for i := range b {
			low, high := number()-2, number()+2
			ttl := time.Duration(random.IntN(3))
			b[i] = []mutation{
				{kind: deleteKind},
				{kind: putKind, value: []byte("2"), options: options{ttl: ttl, keepTTL: ttl == 0}},
				{kind: addKind, delta: number(), options: options{atLeast: &low, ttl: ttl}},
				{kind: addKind, delta: number(), options: options{atMost: &high}},
			}[random.IntN(4)]
		}
		if m, ok := b.blind("k"); ok {
			combined++
			stored := Entry{Exists: random.IntN(3) > 0, Value: strconv.AppendInt(nil, number(), 10)}
			got, gotErr := buffer{m}.apply("k", stored)
			want, wantErr := b.apply("k", stored)
			equal(t, []any{got, gotErr}, []any{want, wantErr})
		}
	}
	equal(t, combined > 2500, true)
	_, ok := buffer{{kind: addKind, delta: math.MaxInt64}, {kind: addKind, delta: 1}}.blind("k")
	equal(t, ok, false)
}

func TestProfile(t *testing.T) {
	for _, variable := range os.Environ() {
		if name, _, _ := strings.Cut(variable, "="); strings.HasPrefix(name, "KRITA_") {
			t.Setenv(name, "") // This restores the variable after the test.
			is(t, os.Unsetenv(name), nil)
		}
	}
	dir := t.TempDir()
	t.Setenv("KRITA_PROFILE", dir)
	t.Setenv("KRITA_PORT", "tcp://service:80")
	var forms []struct {
		Name, Text, Error string
		Nodes             []string
	}
	is(t, json.Unmarshal(Must(os.ReadFile("../typescript/tests/shared/profile_forms.json")), &forms), nil)
	save := func(text string) { is(t, os.WriteFile(filepath.Join(dir, "krita.yaml"), []byte(text), 0o600), nil) }
	for _, form := range forms {
		t.Run(form.Name, func(t *testing.T) {
			save(form.Text)
			var c Config
			err := c.resolve()
			if form.Error != "" {
				equal(t, err != nil && strings.Contains(err.Error(), form.Error), true)
				return
			}
			is(t, err, nil)
			equal(t, c.ClusterName, "shop")
			equal(t, strings.Join(c.Nodes, " "), "http://"+strings.Join(form.Nodes, " http://"))
		})
	}
	save("port: 9\ninsecure: true\n")
	other := Config{Nodes: []string{"other"}}
	is(t, other.resolve(), nil)
	equal(t, other.Nodes, []string{"https://other:9"})

	is(t, os.WriteFile(filepath.Join(dir, "admin.token"), []byte("own"), 0o600), nil)
	own, plain := Config{Insecure: true}, Config{Insecure: true, Nodes: []string{"other"}}
	is(t, own.resolve(), nil)
	is(t, plain.resolve(), nil)
	equal(t, []int{own.tokenSettings(), plain.tokenSettings()}, []int{1, 0})
	t.Setenv("KRITA_TOKEN", "")
	equal(t, new(Config).resolve() != nil, true)
}

func TestCertificateNames(t *testing.T) {
	for name, want := range map[string]bool{"host": true, "*.node.krita.internal": true, "other": false} {
		public, private, err := ed25519.GenerateKey(nil)
		is(t, err, nil)
		template := &x509.Certificate{SerialNumber: big.NewInt(1), DNSNames: []string{name}}
		template.NotAfter = time.Now().Add(forever)
		der, err := x509.CreateCertificate(cryptorand.Reader, template, template, public, private)
		is(t, err, nil)
		chain, err := x509.ParseCertificates(der)
		is(t, err, nil)
		ca := clusterCA{x509.NewCertPool()}
		equal(t, ca.verify(chain, "host") == nil, false)
		ca.roots.AddCert(chain[0])
		equal(t, ca.verify(chain, "host") == nil, want)
	}
}

// A watch has no deadline, and its load would otherwise block the loads of all other calls.
func TestTokenLoadWithoutDeadlineTimesOut(t *testing.T) {
	_, err := newTokenSource(context.Background(), Config{
		Timeout: time.Millisecond,
		TokenFunc: func(ctx context.Context) (string, error) {
			<-ctx.Done()
			return "", ctx.Err()
		},
	})
	is(t, err, context.DeadlineExceeded)
}

// ownJSON has an alias, a computed member, and members that it omits while they are empty.
type ownJSON struct {
	Count int   `json:"count,omitempty"`
	Tags  []any `json:"tags,omitempty"`
}

func (o *ownJSON) UnmarshalJSON(data []byte) error {
	return json.Unmarshal(data, &struct{ Count, Number, Tags any }{&o.Count, &o.Count, &o.Tags})
}

func (o *ownJSON) MarshalJSON() ([]byte, error) {
	type plain ownJSON
	return json.Marshal(struct {
		*plain
		Double int
	}{(*plain)(o), 2 * o.Count})
}

func TestTypeWithItsOwnJSONMethodsLosesNothing(t *testing.T) {
	var read struct{ Lines []ownJSON }
	for _, line := range []string{`{"count":0,"tags":[]}`, `{"number":2}`, `{"count":1,"double":7}`, `{"added":0}`} {
		stored := Entry{Value: Value(`{"lines":[` + line + `]}`)}
		is(t, stored.Value.JSON(&read), nil)
		equal(t, isOutdated(read), line == `{"added":0}`)
		equal(t, checkReplaceable(stored, read) != nil, line == `{"added":0}`)
	}
}

func TestJSONWritesLoseNothing(t *testing.T) {
	type book struct{ Stock int }
	var read book
	stored := Entry{Key: "k", Value: Value(`{"stock":1,"price":5}`)}
	is(t, stored.Value.JSON(&read), nil)
	equal(t, read.Stock == 1 && isOutdated(read), true)
	is(t, checkReplaceable(stored, &read), ErrInvalidArgument)
	for _, replaceable := range []string{"", "text", `{"stock":1}`} {
		is(t, checkReplaceable(Entry{Value: Value(replaceable)}, read), nil)
	}
	_, err := encodeJSON("\xff")
	is(t, err, ErrInvalidArgument)
	_, err = encodeJSON("\ufffd" + `\ufffd`)
	is(t, err, nil)
}
