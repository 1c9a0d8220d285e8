package krita

import (
	"cmp"
	"context"
	"crypto/tls"
	"errors"
	"net"
	"sync"
	"time"
)

const (
	dialTimeout = 10 * time.Second
	// headStart is how long an address has before the next is tried too, as in RFC 8305.
	headStart = 250 * time.Millisecond
	// lookupPatience is how long a lookup may take before a connection uses the last answer.
	lookupPatience = 100 * time.Millisecond
	maxHosts       = 1024
)

// A dialer opens connections, never through a proxy. A name may have an address for each node, so the dialer races
// them. The race includes the TLS handshake, because the kernel still accepts connections for a node that hangs.
type dialer struct {
	tlsFor func(host string) *tls.Config
	lookUp func(ctx context.Context, host string) ([]string, error)

	mu    sync.Mutex
	known map[string][]string // the last answer for each host
}

func newDialer(config Config) *dialer {
	d := &dialer{lookUp: net.DefaultResolver.LookupHost, known: map[string][]string{}}
	if config.CAFile != "" {
		d.tlsFor = clusterCA{config.TLS.RootCAs}.config
		return d
	}
	base := cmp.Or(config.TLS, &tls.Config{}).Clone()
	base.NextProtos = nil // Another transport may have added HTTP/2.
	d.tlsFor = func(host string) *tls.Config {
		own := base.Clone()
		own.ServerName = cmp.Or(own.ServerName, host)
		return own
	}
	return d
}

func (d *dialer) dial(ctx context.Context, network, address string) (net.Conn, error) {
	return d.race(ctx, address, func(ctx context.Context, _, address string) (net.Conn, error) {
		return new(net.Dialer).DialContext(ctx, network, address)
	})
}

func (d *dialer) dialTLS(ctx context.Context, network, address string) (net.Conn, error) {
	return d.race(ctx, address, func(ctx context.Context, host, address string) (net.Conn, error) {
		return (&tls.Dialer{Config: d.tlsFor(host)}).DialContext(ctx, network, address)
	})
}

// race returns the first connection. The next address starts after a failure or a head start.
func (d *dialer) race(
	ctx context.Context, address string, connect func(ctx context.Context, host, address string) (net.Conn, error),
) (net.Conn, error) {
	ctx, cancel := context.WithTimeout(ctx, dialTimeout)
	defer cancel()
	host, port, err := net.SplitHostPort(address)
	if err != nil {
		return nil, err
	}
	untried, err := d.resolve(ctx, host)
	if err != nil {
		return nil, err
	}
	connected, failed := make(chan net.Conn), make(chan error, len(untried))
	var errs []error
	for total := len(untried); len(errs) < total; {
		var next <-chan time.Time
		if len(untried) > 0 {
			go func(ip string) {
				conn, err := connect(ctx, host, net.JoinHostPort(ip, port))
				if err != nil {
					failed <- err
					return
				}
				select {
				case connected <- conn:
				case <-ctx.Done():
					_ = conn.Close()
					failed <- ctx.Err()
				}
			}(untried[0])
			untried, next = untried[1:], time.After(headStart)
		}
		select {
		case conn := <-connected:
			return conn, nil
		case err := <-failed:
			errs = append(errs, err)
		case <-next:
		}
	}
	return nil, errors.Join(errs...)
}

// resolve returns at least one address. Slow or absent DNS must not separate the client from nodes that it has reached.
func (d *dialer) resolve(ctx context.Context, host string) ([]string, error) {
	d.mu.Lock()
	known := d.known[host]
	d.mu.Unlock()
	if known == nil {
		return d.refresh(ctx, host)
	}
	fresh := make(chan []string, 1)
	go func() {
		// A late answer serves the next connection.
		ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), dialTimeout)
		defer cancel()
		found, _ := d.refresh(ctx, host)
		fresh <- found
	}()
	select {
	case found := <-fresh:
		if found != nil {
			return found, nil
		}
	case <-time.After(lookupPatience):
	}
	return known, nil
}

func (d *dialer) refresh(ctx context.Context, host string) ([]string, error) {
	found, err := d.lookUp(ctx, host)
	if err != nil || len(found) == 0 {
		return nil, cmp.Or[error](err, &net.DNSError{Err: "no address", Name: host})
	}
	d.mu.Lock()
	defer d.mu.Unlock()
	if len(d.known) >= maxHosts {
		clear(d.known)
	}
	d.known[host] = found
	return found, nil
}
