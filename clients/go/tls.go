package krita

import (
	"crypto/tls"
	"crypto/x509"
)

// nodeName matches the certificate of every node, whose address may have changed since it was issued.
const nodeName = "any.node.krita.internal"

// A clusterCA trusts the certificates that it has issued for the dialed host, or for nodeName.
type clusterCA struct{ roots *x509.CertPool }

func (ca clusterCA) config(host string) *tls.Config {
	return &tls.Config{
		ServerName:         host,
		InsecureSkipVerify: true, // VerifyConnection replaces the standard check, which takes only one name.
		VerifyConnection:   func(s tls.ConnectionState) error { return ca.verify(s.PeerCertificates, host) },
	}
}

// verify checks a server's chain, which crypto/tls never leaves empty.
func (ca clusterCA) verify(chain []*x509.Certificate, host string) error {
	opts := x509.VerifyOptions{DNSName: nodeName, Roots: ca.roots, Intermediates: x509.NewCertPool()}
	if chain[0].VerifyHostname(host) == nil {
		opts.DNSName = host
	}
	for _, certificate := range chain[1:] {
		opts.Intermediates.AddCert(certificate)
	}
	if _, err := chain[0].Verify(opts); err != nil {
		return &tls.CertificateVerificationError{UnverifiedCertificates: chain, Err: err}
	}
	return nil
}
