package krita

import (
	"context"
	"net/http"
	"path/filepath"
	"strings"
	"sync/atomic"
	"time"
)

// A tokenSource caches the access token.
type tokenSource struct {
	load    func(context.Context) (string, error)
	timeout time.Duration // limits a load for a call without a deadline
	loading chan struct{} // a mutex whose wait can be canceled
	token   atomic.Pointer[credential]
}

// A credential is one secret of a token.
type credential struct {
	secret string
	name   atomic.Pointer[string] // nil until a node has reported it
}

// succeeds reports whether a retry with this secret finds the idempotency records of the earlier one.
func (c *credential) succeeds(earlier *credential) bool {
	name, earlierName := c.name.Load(), earlier.name.Load()
	return name != nil && earlierName != nil && *name == *earlierName
}

// identify learns the name of a token that can rotate. A node reports it only while the secret is valid.
func (c *Client) identify(ctx context.Context, token *credential) {
	if token.name.Load() != nil || c.config.TokenFile == "" && c.config.TokenFunc == nil {
		return
	}
	ctx, cancel := context.WithTimeout(ctx, min(2*attemptLimit, remaining(ctx)/2))
	defer cancel()
	var identity struct{ Kind, Name string }
	req := request{method: http.MethodGet, path: "/v1/whoami", into: &identity, as: token, probe: true, lane: urgent}
	if _, err := c.send(ctx, req); err == nil && identity.Kind != "" {
		name := identity.Kind + ":" + identity.Name
		token.name.Store(&name)
	}
}

func newTokenSource(ctx context.Context, config Config) (*tokenSource, error) {
	s := &tokenSource{load: config.TokenFunc, timeout: config.Timeout, loading: make(chan struct{}, 1)}
	if config.TokenFile != "" {
		path, err := filepath.Abs(config.TokenFile) // The working directory may change.
		if err != nil {
			return nil, errorf(ErrConfiguration, "cannot find the token file: %w", err)
		}
		s.load = func(context.Context) (string, error) { return readText(path) }
	} else if s.load == nil {
		s.load = func(context.Context) (string, error) { return config.Token, nil }
	}
	s.token.Store(new(credential))
	if err := s.replace(ctx, s.current()); err != nil {
		return nil, err
	}
	return s, nil
}

func (s *tokenSource) current() *credential { return s.token.Load() }

// replace loads the token again, unless another call has already replaced the rejected one.
func (s *tokenSource) replace(ctx context.Context, rejected *credential) *Error {
	select {
	case s.loading <- struct{}{}:
	case <-ctx.Done():
		return interrupted(ctx)
	}
	// A TokenFunc may ignore its context. The call then ends without it, and its token serves later calls.
	done := make(chan *Error, 1)
	go func() {
		defer func() { <-s.loading }()
		done <- s.replaceLocked(ctx, rejected)
	}()
	select {
	case e := <-done:
		return e
	case <-ctx.Done():
		return interrupted(ctx)
	}
}

func (s *tokenSource) replaceLocked(ctx context.Context, rejected *credential) *Error {
	if s.current() != rejected {
		return nil
	}
	if _, ok := ctx.Deadline(); !ok {
		var cancel context.CancelFunc
		ctx, cancel = context.WithTimeout(ctx, s.timeout)
		defer cancel()
	}
	token, err := s.load(ctx)
	if err != nil {
		return errorf(ErrUnauthenticated, "cannot load the token: %w", err)
	}
	token = strings.TrimSpace(token)
	if strings.ContainsFunc(token, func(r rune) bool { return r <= ' ' || r > '~' }) {
		return errorf(ErrUnauthenticated, "a token must be ASCII text without spaces")
	}
	// A file that is being rewritten is empty for a moment, which must not make the client anonymous.
	if token != "" && token != rejected.secret {
		s.token.Store(&credential{secret: token})
	}
	return nil
}
