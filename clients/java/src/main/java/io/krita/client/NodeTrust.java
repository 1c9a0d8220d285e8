package io.krita.client;

import static java.nio.charset.StandardCharsets.UTF_8;

import java.io.ByteArrayInputStream;
import java.io.IOException;
import java.io.InputStream;
import java.net.Socket;
import java.nio.file.Files;
import java.nio.file.Path;
import java.security.GeneralSecurityException;
import java.security.KeyStore;
import java.security.cert.Certificate;
import java.security.cert.CertificateException;
import java.security.cert.CertificateFactory;
import java.security.cert.X509Certificate;
import java.util.Collection;
import java.util.List;
import java.util.regex.Pattern;
import javax.net.ssl.SSLContext;
import javax.net.ssl.SSLEngine;
import javax.net.ssl.TrustManager;
import javax.net.ssl.TrustManagerFactory;
import javax.net.ssl.X509ExtendedTrustManager;

/**
 * Trusts the cluster's CA. The chain is always verified. The certificate must then name either the host or
 * Krita's internal domain, which identifies a node at any address.
 */
final class NodeTrust extends X509ExtendedTrustManager {
    private static final Pattern NODE_NAME = Pattern.compile("(?i)(\\*|any)\\.node\\.krita\\.internal");
    private static final int DNS_NAME = 2;

    private final X509ExtendedTrustManager standard;

    private NodeTrust(X509ExtendedTrustManager standard) {
        this.standard = standard;
    }

    static SSLContext contextOf(Path ca) {
        Path file = Files.isDirectory(ca) ? ca.resolve("ca.crt") : ca;
        String text = Profile.read(file).replaceAll("(?m)^[ \\t]+|[ \\t]+$", "");
        try (InputStream pem = new ByteArrayInputStream(text.getBytes(UTF_8))) {
            KeyStore anchors = KeyStore.getInstance(KeyStore.getDefaultType());
            anchors.load(null, null);
            for (Certificate certificate : CertificateFactory.getInstance("X.509").generateCertificates(pem)) {
                anchors.setCertificateEntry("ca" + anchors.size(), certificate);
            }
            if (anchors.size() == 0) {
                throw new CertificateException("the file has no certificate");
            }
            TrustManagerFactory factory = TrustManagerFactory.getInstance("PKIX");
            factory.init(anchors);
            TrustManager trust = new NodeTrust((X509ExtendedTrustManager) factory.getTrustManagers()[0]);
            SSLContext context = SSLContext.getInstance("TLS");
            context.init(null, new TrustManager[] {trust}, null);
            return context;
        } catch (IOException | GeneralSecurityException e) {
            throw new IllegalArgumentException("cannot load the CA certificate " + file + ": " + e, e);
        }
    }

    @Override
    public void checkServerTrusted(X509Certificate[] chain, String type, SSLEngine engine) throws CertificateException {
        Collection<List<?>> names = chain[0].getSubjectAlternativeNames();
        if (names != null && names.stream().anyMatch(NodeTrust::isNodeName)) {
            standard.checkServerTrusted(chain, type);
        } else {
            standard.checkServerTrusted(chain, type, engine);
        }
    }

    @Override
    public void checkServerTrusted(X509Certificate[] chain, String type, Socket socket) throws CertificateException {
        standard.checkServerTrusted(chain, type, socket);
    }

    @Override
    public void checkServerTrusted(X509Certificate[] chain, String type) throws CertificateException {
        standard.checkServerTrusted(chain, type);
    }

    @Override
    public void checkClientTrusted(X509Certificate[] chain, String type, SSLEngine engine) throws CertificateException {
        standard.checkClientTrusted(chain, type, engine);
    }

    @Override
    public void checkClientTrusted(X509Certificate[] chain, String type, Socket socket) throws CertificateException {
        standard.checkClientTrusted(chain, type, socket);
    }

    @Override
    public void checkClientTrusted(X509Certificate[] chain, String type) throws CertificateException {
        standard.checkClientTrusted(chain, type);
    }

    @Override
    public X509Certificate[] getAcceptedIssuers() {
        return standard.getAcceptedIssuers();
    }

    private static boolean isNodeName(List<?> name) {
        return name.get(0).equals(DNS_NAME) && NODE_NAME.matcher((String) name.get(1)).matches();
    }
}
