package krita

import (
	"context"
	"os"
	"path/filepath"
	"strings"
	"sync/atomic"
)

// A tokenSource caches the access token.
type tokenSource struct {
	load    func(context.Context) (string, error)
	loading chan struct{} // a mutex whose wait can be canceled
	token   atomic.Pointer[string]
}

func newTokenSource(ctx context.Context, config Config) (*tokenSource, error) {
	s := &tokenSource{load: config.TokenFunc, loading: make(chan struct{}, 1)}
	if config.TokenFile != "" {
		path, err := filepath.Abs(config.TokenFile) // The working directory may change.
		if err != nil {
			return nil, errorf(ErrConfiguration, "cannot find the token file: %w", err)
		}
		s.load = func(context.Context) (string, error) {
			data, err := os.ReadFile(path)
			return string(data), err
		}
	} else if s.load == nil {
		s.load = func(context.Context) (string, error) { return config.Token, nil }
	}
	s.token.Store(new(string))
	if err := s.replace(ctx, ""); err != nil {
		return nil, err
	}
	return s, nil
}

func (s *tokenSource) current() string { return *s.token.Load() }

// replace loads the token again, unless another call has already replaced the rejected one.
func (s *tokenSource) replace(ctx context.Context, rejected string) *Error {
	select {
	case s.loading <- struct{}{}:
		defer func() { <-s.loading }()
	case <-ctx.Done():
		return interrupted(ctx)
	}
	if s.current() != rejected {
		return nil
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
	if token != "" {
		s.token.Store(&token)
	}
	return nil
}
