//! An HTTP proxy on loopback that injects faults into S3 requests. With [`Fault::Respond`], it also serves as a mock of
//! the services that issue credentials. Each connection carries one request.

use std::io::{self, BufRead, BufReader, Read, Write};
use std::net::{TcpListener, TcpStream};
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::thread;

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use rustls::{ServerConfig, ServerConnection, StreamOwned};
use rustls_pki_types::pem::PemObject;
use rustls_pki_types::{CertificateDer, PrivateKeyDer};

/// A request that the proxy has received.
#[derive(Clone, Debug)]
pub struct Request {
    /// Such as `PUT`.
    pub method: String,
    /// The path and the query.
    pub target: String,
    /// The body.
    pub body: Vec<u8>,
    headers: Vec<(String, String)>,
}

/// What the proxy does with a request.
#[derive(Clone, Debug)]
pub enum Fault {
    /// Forwards it.
    None,
    /// Responds with this status and S3 error code.
    Error(u16, &'static str),
    /// Responds with this status and body.
    Respond(u16, String),
    /// Reports a successful upload, without forwarding the request.
    Acknowledge,
    /// Closes the connection without forwarding the request.
    CutRequest,
    /// Forwards the request, and closes the connection without a response.
    CutResponse,
    /// Forwards the request, and closes the connection in the middle of the response's body.
    CutBody,
    /// Answers the first request of a listing with 1,000 invented objects, so that the real ones are on the next page.
    /// Forwards any other request.
    LongListing,
}

type Rule = Arc<dyn Fn(&Request) -> Fault + Send + Sync>;

/// A running proxy. Dropping it stops it.
pub struct Proxy {
    port: u16,
    shared: Arc<Shared>,
}

struct Shared {
    upstream: Upstream,
    tls: Option<Arc<ServerConfig>>,
    rule: Mutex<Rule>,
    received: Mutex<Vec<String>>,
    is_stopped: AtomicBool,
}

impl Request {
    /// The value of a header, or nothing. `name` is in lower case.
    pub fn header(&self, name: &str) -> &str {
        self.headers.iter().find(|(found, _)| found == name).map_or("", |(_, value)| value)
    }

    /// Whether the request has this method, and its target contains `text`.
    pub fn is(&self, method: &str, text: &str) -> bool {
        self.method == method && self.target.contains(text)
    }

    fn read(from: &mut impl BufRead) -> io::Result<Self> {
        let mut lines = from.lines();
        let first = lines.next().ok_or(io::ErrorKind::UnexpectedEof)??;
        let mut words = first.split(' ').map(str::to_owned);
        let (method, target) = (words.next().unwrap_or_default(), words.next().unwrap_or_default());
        let mut request = Self { method, target, body: Vec::new(), headers: Vec::new() };
        for line in lines {
            let line = line?;
            let Some((name, value)) = line.split_once(':') else { break };
            request.headers.push((name.to_ascii_lowercase(), value.trim().to_owned()));
        }
        request.body = vec![0; request.header("content-length").parse().unwrap_or(0)];
        from.read_exact(&mut request.body)?;
        Ok(request)
    }
}

/// The real server.
#[derive(Clone, Copy, Debug)]
pub(super) struct Upstream {
    pub(super) port: u16,
    /// A listing continues after the key in its token. MinIO expects that key in base64, and SeaweedFS as it is.
    pub(super) has_base64_tokens: bool,
}

impl Proxy {
    pub(super) fn start(upstream: Upstream, ca_file: Option<&Path>) -> Self {
        let listener = TcpListener::bind(("127.0.0.1", 0)).expect("loopback has a free port");
        let port = listener.local_addr().expect("it is bound").port();
        let shared = Arc::new(Shared {
            upstream,
            tls: ca_file.map(tls_configuration),
            rule: Mutex::new(Arc::new(|_| Fault::None)),
            received: Mutex::default(),
            is_stopped: AtomicBool::new(false),
        });
        let serving = shared.clone();
        thread::spawn(move || {
            for client in
                listener.incoming().flatten().take_while(|_| !serving.is_stopped.load(Ordering::SeqCst))
            {
                let shared = serving.clone();
                // An error means that the client has gone.
                thread::spawn(move || match shared.tls.clone().map(ServerConnection::new) {
                    Some(tls) => {
                        shared.serve(StreamOwned::new(tls.expect("the configuration is valid"), client))
                    }
                    None => shared.serve(client),
                });
            }
        });
        Self { port, shared }
    }

    /// The proxy's URL, for `AWS_ENDPOINT_URL`.
    pub fn endpoint(&self) -> String {
        format!("{}://127.0.0.1:{}", if self.shared.tls.is_some() { "https" } else { "http" }, self.port)
    }

    /// Decides the fate of all further requests. The rule may block, in order to hold a request back.
    pub fn set_rule(&self, rule: impl Fn(&Request) -> Fault + Send + Sync + 'static) {
        *self.shared.rule.lock().expect("no thread panics with it") = Arc::new(rule);
    }

    /// Returns `METHOD TARGET` for each request since the last call.
    pub fn take_requests(&self) -> Vec<String> {
        std::mem::take(&mut self.shared.received.lock().expect("no thread panics with it"))
    }
}

impl Drop for Proxy {
    fn drop(&mut self) {
        self.shared.is_stopped.store(true, Ordering::SeqCst);
        // This wakes the listening thread.
        let _ = TcpStream::connect(("127.0.0.1", self.port));
    }
}

impl Shared {
    fn serve(&self, client: impl Read + Write) -> io::Result<()> {
        let mut client = BufReader::new(client);
        let request = Request::read(&mut client)?;
        let line = format!("{} {}", request.method, request.target);
        self.received.lock().expect("no thread panics with it").push(line);
        let rule = self.rule.lock().expect("no thread panics with it").clone();
        let bytes = match rule(&request) {
            Fault::Error(status, code) => {
                response(status, &format!("<Error><Code>{code}</Code><Message>Injected.</Message></Error>"))
            }
            Fault::Respond(status, body) => response(status, &body),
            Fault::Acknowledge => {
                b"HTTP/1.1 200 OK\r\netag: \"0\"\r\ncontent-length: 0\r\nconnection: close\r\n\r\n".to_vec()
            }
            Fault::CutRequest => Vec::new(),
            Fault::CutResponse => self.forward(&request).map(|_| Vec::new())?,
            Fault::CutBody => {
                let mut bytes = self.forward(&request)?;
                let head = bytes.windows(4).position(|four| four == b"\r\n\r\n").map_or(0, |at| at + 4);
                bytes.truncate(head.midpoint(bytes.len()));
                bytes
            }
            Fault::LongListing
                if request.is("GET", "delimiter=") && !request.is("GET", "continuation-token=") =>
            {
                response(200, &invented_page(&request.target, self.upstream))
            }
            Fault::None | Fault::LongListing => self.forward(&request)?,
        };
        client.get_mut().write_all(&bytes)?;
        client.get_mut().flush()
    }

    fn forward(&self, request: &Request) -> io::Result<Vec<u8>> {
        let headers: String =
            request.headers.iter().map(|(name, value)| format!("{name}: {value}\r\n")).collect();
        let head =
            format!("{} {} HTTP/1.1\r\n{headers}connection: close\r\n\r\n", request.method, request.target);
        let mut server = TcpStream::connect(("127.0.0.1", self.upstream.port))?;
        // The server may reject a request before it has read the body.
        let _ = server.write_all(&[head.as_bytes(), &request.body].concat());
        let (mut bytes, mut buffer) = (Vec::new(), vec![0; 64 << 10]);
        // SeaweedFS sometimes keeps the connection open after its response.
        while !is_complete(&bytes, &request.method) {
            match server.read(&mut buffer) {
                Err(error) if bytes.is_empty() => return Err(error),
                Ok(0) | Err(_) => break,
                Ok(count) => bytes.extend_from_slice(&buffer[..count]),
            }
        }
        Ok(bytes)
    }
}

fn is_complete(response: &[u8], method: &str) -> bool {
    let Some(end) = response.windows(4).position(|four| four == b"\r\n\r\n") else { return false };
    let (head, body) = (String::from_utf8_lossy(&response[..end]).to_lowercase(), &response[end + 4..]);
    let length = head.lines().find_map(|line| line.strip_prefix("content-length: ")?.parse().ok());
    let has_no_body = method == "HEAD" || head.starts_with("http/1.1 204");
    has_no_body || length.map_or(body.ends_with(b"\r\n0\r\n\r\n"), |length| body.len() >= length)
}

fn response(status: u16, body: &str) -> Vec<u8> {
    format!("HTTP/1.1 {status} Injected\r\ncontent-length: {}\r\nconnection: close\r\n\r\n{body}", body.len())
        .into()
}

/// A full page of objects that sort before all real ones.
fn invented_page(target: &str, upstream: Upstream) -> String {
    let prefix = target.split(['?', '&']).find_map(|pair| pair.strip_prefix("prefix=")).unwrap_or_default();
    let mut pieces = prefix.split('%');
    let start = pieces.next().unwrap_or_default().to_owned();
    let prefix = pieces.fold(start, |decoded, piece| {
        let byte = u8::from_str_radix(&piece[..2], 16).expect("the client encodes its query");
        format!("{decoded}{}{}", char::from(byte), &piece[2..])
    });
    let key = |number| format!("{prefix}!{number:04}");
    let rest = "<LastModified>2026-01-01T00:00:00Z</LastModified><Size>1</Size>";
    let objects: String =
        (0..1_000).map(|it| format!("<Contents><Key>{}</Key>{rest}</Contents>", key(it))).collect();
    let token = if upstream.has_base64_tokens { BASE64_STANDARD.encode(key(999)) } else { key(999) };
    format!(
        "<ListBucketResult>{objects}<NextContinuationToken>{token}</NextContinuationToken></ListBucketResult>"
    )
}

fn tls_configuration(ca_file: &Path) -> Arc<ServerConfig> {
    let set = krita_net::certificates::generate(&["127.0.0.1".to_owned()]).expect("certificates can be made");
    std::fs::write(ca_file, set.ca_crt).expect("the test's directory is writable");
    let certificate = CertificateDer::from_pem_slice(set.node_crt.as_bytes()).expect("it is PEM");
    let key = PrivateKeyDer::from_pem_slice(set.node_key.as_bytes()).expect("it is PEM");
    let builder = ServerConfig::builder_with_provider(Arc::new(krita_net::tls::crypto_provider()));
    let builder =
        builder.with_safe_default_protocol_versions().expect("ring supports them").with_no_client_auth();
    Arc::new(builder.with_single_cert(vec![certificate], key).expect("the key matches"))
}
