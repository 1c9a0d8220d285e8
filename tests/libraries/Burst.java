// Sends a burst of requests with HttpClient. tests/python/http_libraries.py describes the arguments and the output.

import java.io.InputStream;
import java.net.URI;
import java.net.http.HttpClient;
import java.net.http.HttpRequest;
import java.net.http.HttpRequest.BodyPublishers;
import java.net.http.HttpResponse.BodyHandlers;
import java.nio.file.Files;
import java.nio.file.Path;
import java.security.KeyStore;
import java.security.cert.CertificateFactory;
import java.util.Collections;
import java.util.concurrent.Callable;
import java.util.concurrent.ExecutorService;
import java.util.concurrent.Executors;
import java.util.concurrent.Future;
import javax.net.ssl.SSLContext;
import javax.net.ssl.TrustManagerFactory;

final class Burst {
    private Burst() {
    }

    public static void main(String[] arguments) throws Exception {
        HttpClient client = HttpClient.newBuilder().sslContext(trusting(Path.of(arguments[0]))).build();
        HttpRequest.Builder base = HttpRequest.newBuilder().header("Authorization", "Bearer " + arguments[1]);
        URI url = URI.create(arguments[2]);
        HttpRequest scan = base.copy().uri(url.resolve(arguments[4])).build();
        HttpRequest put = base.copy().uri(url.resolve("/v1/kv/java")).PUT(BodyPublishers.ofString("value")).build();
        HttpRequest probe = base.copy().uri(url.resolve("/livez")).build();
        if (client.send(probe, BodyHandlers.discarding()).version() != HttpClient.Version.HTTP_2) {
            throw new IllegalStateException("the connection must use HTTP/2");
        }
        System.out.println("ready");
        System.in.read();
        Callable<Void> work = () -> {
            for (HttpRequest request : new HttpRequest[] {scan, put, scan, put}) {
                System.out.println(client.send(request, BodyHandlers.discarding()).statusCode());
            }
            return null;
        };
        ExecutorService pool = Executors.newCachedThreadPool();
        try {
            for (Future<Void> worker : pool.invokeAll(Collections.nCopies(Integer.parseInt(arguments[3]), work))) {
                worker.get();
            }
        } finally {
            pool.shutdown();
        }
    }

    private static SSLContext trusting(Path ca) throws Exception {
        KeyStore store = KeyStore.getInstance(KeyStore.getDefaultType());
        store.load(null, null);
        try (InputStream input = Files.newInputStream(ca)) {
            store.setCertificateEntry("ca", CertificateFactory.getInstance("X.509").generateCertificate(input));
        }
        TrustManagerFactory trust = TrustManagerFactory.getInstance(TrustManagerFactory.getDefaultAlgorithm());
        trust.init(store);
        SSLContext context = SSLContext.getInstance("TLS");
        context.init(null, trust.getTrustManagers(), null);
        return context;
    }
}
