package krita

import (
	"cmp"
	"context"
	"crypto/tls"
	"crypto/x509"
	"encoding/binary"
	"errors"
	"fmt"
	"net"
	"net/http"
	"net/url"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"time"
	"unicode/utf16"
)

// Config has the settings of a [Client]. What it leaves empty comes from the environment variables that are named
// here, and then from the profile. The zero Config thus finds a demo in the working directory.
type Config struct {
	// Nodes are some of the cluster's addresses, as host, host:port or URL (KRITA_HOST, KRITA_PORT).
	Nodes []string
	// DisableDiscovery restricts the client to Nodes.
	DisableDiscovery bool
	// ClusterName guards against using another cluster (KRITA_CLUSTER_NAME).
	ClusterName string
	// Profile is a directory where "kritad init" or "kritad demo" was run, or the name of one in
	// ~/.config/krita/profiles (KRITA_PROFILE). The default is the working directory.
	Profile string

	// Token is a fixed access token (KRITA_TOKEN). Set at most one of Token, TokenFile and TokenFunc.
	Token string
	// TokenFile is read at the start, every minute, and when the cluster rejects its token (KRITA_TOKEN_FILE).
	TokenFile string
	// TokenFunc is called whenever TokenFile would be read, and never concurrently. It runs in its own
	// goroutine, so calls end at their deadlines even if it hangs.
	TokenFunc func(context.Context) (string, error)

	// CAFile is the cluster's CA certificate, or a directory with ca.crt (KRITA_TLS_CERT_PATH). Without one, the
	// client trusts the system's roots. Set at most one of CAFile, TLS and Insecure.
	CAFile string
	// TLS is a complete TLS configuration.
	TLS *tls.Config
	// Insecure turns TLS off.
	Insecure bool

	// Timeout limits a call whose context has no deadline, including its retries. The default is 10 seconds.
	Timeout time.Duration
	// IdempotencyPrefix is where [IdempotencyKey] stores its markers. The default is "~idempotency/".
	IdempotencyPrefix string
	// IdempotencyTTL is how long those markers last. The default is 24 hours.
	IdempotencyTTL time.Duration
	// OnCall is told about each call, for traces and metrics.
	OnCall CallHook
	// WrapTransport adds middleware, which sees each attempt of each request, and must not retry it.
	WrapTransport func(http.RoundTripper) http.RoundTripper
}

const demoDirectory = ".krita-demo"

// resolve applies the environment, the profile and the defaults. Afterwards, Nodes are URLs, and TLS includes CAFile.
func (c *Config) resolve() error {
	switch {
	case c.tokenSettings() > 1:
		return errors.New("set at most one of Token, TokenFile and TokenFunc")
	case c.trustSettings() > 1:
		return errors.New("set at most one of CAFile, TLS and Insecure")
	case c.Timeout < 0 || c.IdempotencyTTL < 0:
		return errors.New("a duration must not be negative")
	}
	c.Timeout = cmp.Or(c.Timeout, 10*time.Second)
	c.IdempotencyPrefix = cmp.Or(c.IdempotencyPrefix, "~idempotency/")
	c.IdempotencyTTL = cmp.Or(c.IdempotencyTTL, 24*time.Hour)

	for _, name := range strings.Fields("HOST PORT CLUSTER_NAME TOKEN TOKEN_FILE TLS_CERT_PATH PROFILE") {
		if text, isSet := os.LookupEnv("KRITA_" + name); isSet && strings.TrimSpace(text) == "" {
			return fmt.Errorf("KRITA_%s is empty: give it a value, or unset it", name)
		}
	}
	environment, port := environmentConfig()
	c.inherit(environment)
	// A caller with its own credentials may mean another cluster than the one in the working directory.
	hasURL := len(c.Nodes) > 0 && strings.Contains(c.Nodes[0], "://")
	if c.Profile != "" || c.tokenSettings() == 0 || c.trustSettings() == 0 && !hasURL {
		profile, profilePort, err := profileConfig(c.Profile)
		if err != nil {
			return err
		}
		if !c.reachesOnly(profile) {
			profile.TokenFile = ""
		}
		c.inherit(profile)
		port = cmp.Or(port, profilePort)
	}
	if len(c.Nodes) == 0 {
		if c.trustSettings() == 0 {
			return errors.New("no cluster found: set Config.Nodes, or set KRITA_PROFILE to the demo's directory")
		}
		c.Nodes = []string{"localhost"}
	}
	urls := make([]string, len(c.Nodes))
	for i, address := range c.Nodes {
		var err error
		if urls[i], err = baseURL(address, cmp.Or(port, "8080"), c.Insecure); err != nil {
			return err
		}
	}
	c.Nodes = urls
	return c.loadCA()
}

func (c *Config) tokenSettings() int {
	return countTrue(c.Token != "", c.TokenFile != "", c.TokenFunc != nil)
}
func (c *Config) trustSettings() int { return countTrue(c.CAFile != "", c.TLS != nil, c.Insecure) }

// reachesOnly reports whether c connects only to the profile's own nodes, or to those that its CA has certified.
func (c *Config) reachesOnly(profile Config) bool {
	isPlain := func(node string) bool { return strings.HasPrefix(strings.ToLower(node), "http:") }
	switch {
	case c.TLS != nil || slices.ContainsFunc(c.Nodes, isPlain):
		return false
	case c.Insecure:
		return profile.Insecure && len(c.Nodes) == 0
	case c.CAFile != "":
		given, _ := readText(cmp.Or(findFile(c.CAFile, "ca.crt"), c.CAFile)) // loadCA reports the error.
		own, err := readText(profile.CAFile)
		return err == nil && own == given
	}
	return profile.CAFile != "" || len(c.Nodes) == 0
}

func (c *Config) inherit(from Config) {
	c.ClusterName = cmp.Or(c.ClusterName, from.ClusterName)
	c.Profile = cmp.Or(c.Profile, from.Profile)
	if c.tokenSettings() == 0 {
		c.Token = from.Token
		c.TokenFile = from.TokenFile
	}
	if c.trustSettings() == 0 {
		c.CAFile = from.CAFile
		// A profile turns TLS off only for its own nodes.
		c.Insecure = from.Insecure && len(c.Nodes) == 0
	}
	if len(c.Nodes) == 0 {
		c.Nodes = from.Nodes
	}
}

func (c *Config) loadCA() error {
	if c.CAFile == "" {
		return nil
	}
	path := cmp.Or(findFile(c.CAFile, "ca.crt"), c.CAFile)
	pem, err := readText(path)
	if err != nil {
		return err
	}
	c.TLS = &tls.Config{RootCAs: x509.NewCertPool()}
	if !c.TLS.RootCAs.AppendCertsFromPEM(regexp.MustCompile(`(?m)^[ \t]+`).ReplaceAll([]byte(pem), nil)) {
		return fmt.Errorf("%s must contain a certificate in PEM form", path)
	}
	return nil
}

func environmentConfig() (c Config, port string) {
	get := func(name string) string { return strings.TrimSpace(os.Getenv(name)) }
	c = Config{
		ClusterName: get("KRITA_CLUSTER_NAME"),
		Profile:     get("KRITA_PROFILE"),
		Token:       get("KRITA_TOKEN"),
		CAFile:      get("KRITA_TLS_CERT_PATH"),
	}
	if c.Token == "" {
		c.TokenFile = get("KRITA_TOKEN_FILE")
	}
	// Docker and Kubernetes set KRITA_PORT=tcp://... when a service is called krita.
	if port = get("KRITA_PORT"); strings.Contains(port, "://") {
		port = ""
	}
	if host := get("KRITA_HOST"); host != "" || port != "" {
		c.Nodes = []string{cmp.Or(host, "localhost")}
	}
	return c, port
}

// profileConfig reads the named profile, which must exist, or else whatever the working directory has.
func profileConfig(name string) (c Config, port string, err error) {
	directories := []string{cmp.Or(name, ".")}
	if name == "demo" {
		directories = []string{demoDirectory, name}
	}
	if name != "" {
		home, _ := os.UserHomeDir() // Without one, the profile is reported as missing.
		root := cmp.Or(os.Getenv("XDG_CONFIG_HOME"), filepath.Join(home, ".config"))
		directories = append(directories, filepath.Join(root, "krita", "profiles", name))
	}
	for _, dir := range directories {
		c.TokenFile = findFile(dir, "admin.token", demoDirectory+"/admin.token")
		c.CAFile = findFile(dir, "certs/ca.crt", demoDirectory+"/certs/ca.crt")
		if path := findFile(dir, "krita.yaml", "node1/krita.yaml", demoDirectory+"/node1/krita.yaml"); path != "" {
			port, err = c.readNodeFile(path)
			return c, port, err
		}
		if c.TokenFile != "" || c.CAFile != "" || name == "" {
			return c, "", nil
		}
	}
	return c, "", fmt.Errorf("profile %q must have krita.yaml, admin.token or certs (searched %q)", name, directories)
}

// readNodeFile reads a node's configuration.
func (c *Config) readNodeFile(path string) (port string, err error) {
	text, err := readText(path)
	if err != nil {
		return "", err
	}
	document, err := parseYAML(text)
	if err != nil {
		return "", fmt.Errorf("%s: %w", path, err)
	}
	members, ok := document.(map[string]any)
	if !ok && document != nil {
		return "", fmt.Errorf("%s must be a mapping of settings", path)
	}
	settings := map[string]string{}
	for name, value := range members {
		settings[name], _ = value.(string)
	}
	c.Nodes = strings.Fields(strings.ReplaceAll(settings["peers"], ",", " "))
	peers, _ := members["peers"].([]any)
	for _, peer := range peers {
		if fields, ok := peer.(map[string]any); ok {
			peer = fields["address"]
		}
		if address, ok := peer.(string); ok {
			c.Nodes = append(c.Nodes, address)
		}
	}
	if len(c.Nodes) == 0 {
		c.Nodes = []string{"127.0.0.1"}
		if address := settings["advertised_address"]; address != "" && address != "auto" {
			c.Nodes[0] = address
		}
	}
	if dir := settings["tls_cert_path"]; dir != "" && c.CAFile == "" {
		if !filepath.IsAbs(dir) {
			dir = filepath.Join(filepath.Dir(path), dir)
		}
		c.CAFile = findFile(dir, "ca.crt")
	}
	c.ClusterName = settings["cluster_name"]
	c.Insecure = strings.EqualFold(settings["insecure"], "true")
	return settings["port"], nil
}

// readText reads a file in UTF-8, or in the encoding that its byte-order mark names.
func readText(path string) (string, error) {
	data, err := os.ReadFile(path)
	text := string(data)
	orders := map[string]binary.ByteOrder{"\xff\xfe": binary.LittleEndian, "\xfe\xff": binary.BigEndian}
	if order := orders[text[:min(2, len(text))]]; order != nil {
		units := make([]uint16, len(data)/2)
		for i := range units {
			units[i] = order.Uint16(data[2*i:])
		}
		text = string(utf16.Decode(units))
	}
	if strings.Contains(text, "\x00") {
		return "", fmt.Errorf("%s has NUL bytes, as in UTF-16 without a byte-order mark: save it as UTF-8", path)
	}
	return strings.TrimPrefix(text, "\ufeff"), err
}

// findFile returns the path of the first of names that exists in dir, or "".
func findFile(dir string, names ...string) string {
	for _, name := range names {
		path := filepath.Join(dir, name)
		if _, err := os.Stat(path); err == nil {
			return path
		}
	}
	return ""
}

func baseURL(address, defaultPort string, insecure bool) (string, error) {
	if !strings.Contains(address, "://") {
		if _, _, err := net.SplitHostPort(address); err != nil {
			address = net.JoinHostPort(strings.Trim(address, "[]"), defaultPort)
		}
		if insecure {
			address = "http://" + address
		} else {
			address = "https://" + address
		}
	}
	u, err := url.Parse(address)
	if err != nil || u.Hostname() == "" || u.Scheme != "http" && u.Scheme != "https" {
		return "", fmt.Errorf("a node must be host:port or an HTTP URL, not %q", address)
	}
	return u.Scheme + "://" + u.Host + strings.TrimSuffix(u.EscapedPath(), "/"), nil
}
