//! The accept path: protocol detection, the choice of a core, and refusals. TLS uses real certificates.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use crate::support::{Link, World};
use bytes::{Bytes, BytesMut};
use futures_util::io::{AsyncReadExt, AsyncWriteExt};
use krita_net::accept::{FirstBytes, classify};
use krita_net::certificates::{self, CertificateSet};
use krita_net::connect::{ConnectError, ConnectOptions, connect};
use krita_net::tls::client_config;
use krita_net::{
    AcceptError, AcceptFailure, AcceptOptions, Accepted, Connection, ConnectionOptions, Incoming,
    ReceiveError, TlsConfig, accept, server_name_for_core,
};
use krita_proto::error::ErrorCode;
use krita_proto::frame::{self, Flags, FrameKind, FrameReader, HELLO_BODY_BYTES_MAX};
use krita_proto::v1;
use krita_runtime::{CoreId, Stream, TaskClass};

fn options(tls: Option<TlsConfig>) -> AcceptOptions {
    AcceptOptions::new(tls, CoreId(0), 4)
}

fn hello() -> v1::Hello {
    v1::Hello { protocol_version: 1, cluster_name: "test".into(), ..Default::default() }
}

fn node_hello() -> v1::Hello {
    v1::Hello { node: Some(v1::NodeIdentity::default()), ..hello() }
}

fn frame_bytes<M: frame::FrameMessage>(message: &M) -> Vec<u8> {
    let mut bytes = BytesMut::new();
    frame::encode(&mut bytes, Flags::NONE, 9, message).unwrap();
    bytes.to_vec()
}

fn certificates() -> (CertificateSet, TlsConfig) {
    let set = certificates::generate(&["db1.example.org".into(), "192.0.2.7".into()]).unwrap();
    let tls = tls(&set);
    (set, tls)
}

fn tls(set: &CertificateSet) -> TlsConfig {
    TlsConfig::from_pem(set.ca_crt.as_bytes(), set.node_crt.as_bytes(), set.node_key.as_bytes()).unwrap()
}

fn here(accepted: Result<Accepted, AcceptError>) -> Incoming {
    match accepted.unwrap() {
        Accepted::Here(incoming) => *incoming,
        Accepted::Elsewhere { core, .. } => panic!("sent to {core}"),
        Accepted::Http(_) => panic!("taken for HTTP"),
    }
}

fn failure(accepted: Result<Accepted, AcceptError>) -> AcceptFailure {
    match accepted {
        Ok(_) => panic!("accepted"),
        Err(error) => {
            assert!(error.to_string().contains("10.0.0.1"), "the log line names the peer: {error}");
            error.failure
        }
    }
}

/// Sends raw bytes to an accepting core. Returns the failure, and the bytes that the core sent before it closed the
/// connection.
fn send_raw(with_tls: bool, input: &[u8]) -> (AcceptFailure, Vec<u8>) {
    let world = World::default();
    let tls = with_tls.then(|| certificates().1);
    world.block_on(async {
        let (mut near, far) = world.pair();
        near.write_all(input).await.unwrap();
        let (accepted, answer) =
            futures_util::future::join(accept(&world, far, Bytes::new(), &options(tls)), async {
                let mut answer = Vec::new();
                near.read_to_end(&mut answer).await.unwrap();
                drop(near);
                answer
            })
            .await;
        (failure(accepted), answer)
    })
}

fn error_in(answer: &[u8]) -> v1::Error {
    let mut reader = FrameReader::new(HELLO_BODY_BYTES_MAX);
    reader.feed(answer);
    let frame = reader.next_frame().unwrap().expect("an answer");
    assert_eq!(frame.correlation, 0);
    frame.decode().unwrap()
}

#[test]
fn hello_is_accepted_with_a_pipelined_request() {
    for chunk in [1, 5, usize::MAX] {
        let world = World::with_link(Link { chunk, capacity: 1 << 18 });
        world.block_on(async {
            let (mut near, far) = world.pair();
            // The first request does not wait for the answer to the hello.
            near.write_all(&frame_bytes(&hello())).await.unwrap();
            near.write_all(&frame_bytes(&v1::Get { key: "k".into(), ..Default::default() })).await.unwrap();
            let mut incoming = here(accept(&world, far, Bytes::new(), &options(None)).await);
            assert_eq!((incoming.hello, incoming.correlation), (hello(), 9));
            assert!(!incoming.connection.peer_is_node());
            incoming.connection.accept(9, &v1::HelloReply::default()).unwrap();
            assert_eq!(incoming.connection.receive().await.unwrap().kind, FrameKind::Get);
        });
    }
}

#[test]
fn protocol_detection_never_misclassifies_incomplete_first_bytes() {
    for (input, expected) in [
        (&[0x16, 3, 1, 2, 0, 1, 0, 1][..], FirstBytes::Tls),
        (b"GET / HTTP/1.1\r\n", FirstBytes::Http1),
        (b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n", FirstBytes::Http2),
        (b"POST /v1 HTTP/1.1\r\n", FirstBytes::Http1),
        (&frame_bytes(&hello()), FirstBytes::Native),
        // The first two bytes of a hello of 0x316 + 4 bytes are the same as those of a TLS record.
        (&[0x16, 3, 0, 0, 1, 0, 0, 0], FirstBytes::Native),
        (&[0x0c, 0, 1, 0, 1, 0, 0, 0], FirstBytes::Native),
        (&[12, 0, 0, 0, 1, 0, 1, 0], FirstBytes::Garbage),
        (&[11, 0, 0, 0, 1, 0, 0, 0], FirstBytes::Garbage),
        (b"SSH-2.0-OpenSSH_9.6\r\n", FirstBytes::Garbage),
        (&[0xff; 16], FirstBytes::Garbage),
        (b"GETX", FirstBytes::Garbage),
    ] {
        assert_eq!(classify(input), expected, "{input:?}");
        for length in 0..input.len() {
            let early = classify(&input[..length]);
            assert!(early == expected || early == FirstBytes::Undecided, "{early:?} of {input:?}");
        }
    }
}

#[test]
fn silent_peer_hits_the_hello_timeout() {
    let (_, tls) = certificates();
    for tls in [None, Some(tls)] {
        for input in [&b""[..], &[0x16], &frame_bytes(&hello())[..17]] {
            let world = World::default();
            world.block_on(async {
                let (mut near, far) = world.pair();
                near.write_all(input).await.unwrap();
                let with_tls = tls.is_some();
                let accepted = accept(&world, far, Bytes::new(), &options(tls.clone())).await;
                let failure = failure(accepted);
                if input.len() < 8 || !with_tls {
                    assert!(matches!(failure, AcceptFailure::Timeout), "{failure:?}");
                }
            });
            assert!(world.passed() <= Duration::from_secs(7), "{:?}", world.passed());
        }
    }
}

#[test]
fn unknown_protocol_is_closed_without_a_response() {
    for with_tls in [false, true] {
        let (failure, answer) = send_raw(with_tls, b"\xff\xfe\xfd garbage garbage");
        assert!(matches!(failure, AcceptFailure::Garbage), "{failure:?}");
        assert_eq!(answer, b"");
    }
    let (failure, answer) = send_raw(true, &[0x16, 3, 1, 0, 4, 9, 9, 9, 9, 9]);
    assert!(matches!(failure, AcceptFailure::Tls(_)), "{failure:?}");
    assert_eq!(answer.first(), Some(&0x15), "an alert");
}

#[test]
fn plain_text_on_a_tls_port_gets_an_error() {
    let (failure, answer) = send_raw(true, &frame_bytes(&hello()));
    assert!(matches!(failure, AcceptFailure::PlainText));
    assert_eq!(error_in(&answer).message, "this port requires TLS");
    let (failure, answer) = send_raw(true, b"GET / HTTP/1.1\r\nHost: x\r\n\r\n");
    assert!(matches!(failure, AcceptFailure::Http));
    let answer = String::from_utf8(answer).unwrap();
    assert!(answer.starts_with("HTTP/1.1 400 ") && answer.ends_with("this port requires TLS\n"), "{answer}");
}

/// A ClientHello of TLS 1.2 with one cipher suite and the given extensions.
fn old_client_hello(extensions: &[u8]) -> Vec<u8> {
    let length = |bytes: &[u8]| u16::try_from(bytes.len()).unwrap().to_be_bytes();
    let hello =
        [&[3, 3][..], &[7; 32], &[0, 0, 2, 0xc0, 0x2b, 1, 0], &length(extensions), extensions].concat();
    let handshake = [&[1, 0][..], &length(&hello), &hello].concat();
    [&[0x16, 3, 1][..], &length(&handshake), &handshake].concat()
}

#[test]
fn client_without_tls_13_is_refused_with_a_tls_version_error() {
    let signature_algorithms = [0, 13, 0, 4, 0, 2, 4, 3];
    let only_tls_12 = [&signature_algorithms[..], &[0, 43, 0, 3, 2, 3, 3]].concat();
    for extensions in [&[][..], &signature_algorithms, &only_tls_12] {
        let (failure, answer) = send_raw(true, &old_client_hello(extensions));
        assert!(matches!(failure, AcceptFailure::TlsVersion), "{failure:?}");
        assert_eq!(answer.first(), Some(&0x15), "an alert");
    }
}

#[test]
fn tls_to_a_plain_port_gets_an_alert() {
    let (failure, answer) = send_raw(false, &[0x16, 3, 1, 2, 0, 1, 0, 1]);
    assert!(matches!(failure, AcceptFailure::Encrypted));
    assert_eq!(answer, [0x15, 3, 3, 0, 2, 2, 40]);
}

#[test]
fn invalid_hello_is_refused_with_a_reason() {
    let (failure, answer) = send_raw(false, &frame_bytes(&v1::Get::default()));
    assert!(matches!(failure, AcceptFailure::Hello(ReceiveError::Frame(_))), "{failure:?}");
    assert_eq!(error_in(&answer).message, "expected a frame of kind Hello, found Get");

    let (failure, answer) = send_raw(false, &frame_bytes(&v1::Hello { protocol_version: 2, ..hello() }));
    assert!(matches!(failure, AcceptFailure::Version(2)));
    assert_eq!(error_in(&answer).code, ErrorCode::WrongCluster as u32);

    let oversize = v1::Hello { client: "x".repeat(HELLO_BODY_BYTES_MAX), ..hello() };
    let (failure, _) = send_raw(false, &frame_bytes(&oversize));
    assert!(matches!(failure, AcceptFailure::Garbage), "{failure:?}");

    let mut undecodable = frame_bytes(&hello());
    let last = undecodable.len() - 1;
    undecodable[last] = 0xff;
    let (failure, answer) = send_raw(false, &undecodable);
    assert!(matches!(failure, AcceptFailure::Hello(_)), "{failure:?}");
    assert_eq!(error_in(&answer).code, ErrorCode::InvalidArgument as u32);
}

#[test]
fn peer_frame_from_a_client_closes_the_connection() {
    let world = World::default();
    world.block_on(async {
        let (mut near, far) = world.pair();
        near.write_all(&frame_bytes(&hello())).await.unwrap();
        near.write_all(&frame_bytes(&v1::Identify::default())).await.unwrap();
        let mut incoming = here(accept(&world, far, Bytes::new(), &options(None)).await);
        let refused = incoming.connection.receive().await;
        assert!(matches!(refused, Err(ReceiveError::NotANode(FrameKind::Identify))));
    });
}

#[test]
fn unknown_frame_kind_gets_an_error_without_closing_the_connection() {
    let world = World::default();
    world.block_on(async {
        let (mut near, far) = world.pair();
        near.write_all(&frame_bytes(&hello())).await.unwrap();
        let mut incoming = here(accept(&world, far, Bytes::new(), &options(None)).await);
        let mut unknown = frame_bytes(&v1::Get::default());
        unknown[4] = 0;
        near.write_all(&unknown).await.unwrap();
        near.write_all(&frame_bytes(&v1::Get::default())).await.unwrap();
        assert_eq!(incoming.connection.receive().await.unwrap().kind, FrameKind::Get);
        let mut near = Connection::plain(&world, near, &ConnectionOptions::default());
        let answer = near.receive().await.unwrap();
        assert_eq!(answer.correlation, 9);
        assert_eq!(answer.decode::<v1::Error>().unwrap().code, ErrorCode::InvalidArgument as u32);
        // Garbage after the hello ends the connection, with an answer that says why.
        near.sender().send_body(FrameKind::Get, Flags::NONE, 1, &[0xff; 8]).unwrap();
        let frame = incoming.connection.receive().await.unwrap();
        assert!(frame.decode::<v1::Get>().is_err());
    });
}

/// Opens a TLS stream as a third-party client would, without this crate's connecting code.
async fn stock_client(
    near: Stream,
    ca: &CertificateSet,
    name: &str,
) -> io::Result<futures_rustls::client::TlsStream<Stream>> {
    let config = client_config(ca.ca_crt.as_bytes()).unwrap();
    let connector = futures_rustls::TlsConnector::from(config);
    connector.connect(name.to_owned().try_into().unwrap(), near).await
}

#[test]
fn tls_client_can_connect_by_host_name_ip_address_or_core_name() {
    let (set, tls) = certificates();
    let core = server_name_for_core(0);
    for name in ["db1.example.org", "192.0.2.7", "localhost", "127.0.0.1", "::1", &core] {
        let world = World::default();
        world.block_on(async {
            let (near, far) = world.pair();
            let client = async {
                let mut near = stock_client(near, &set, name).await.unwrap();
                near.write_all(&frame_bytes(&hello())).await.unwrap();
                near.flush().await.unwrap();
                let mut answer = [0; 16];
                near.read_exact(&mut answer).await.unwrap();
                assert_eq!(answer[4], FrameKind::HelloReply as u8);
                near
            };
            let server = async {
                let accepted = accept(&world, far, Bytes::new(), &options(Some(tls.clone()))).await;
                let mut incoming = here(accepted);
                assert!(!incoming.connection.peer_is_node(), "it has shown no certificate");
                incoming.connection.accept(incoming.correlation, &v1::HelloReply::default()).unwrap();
                incoming
            };
            futures_util::future::join(client, server).await;
        });
    }
}

#[test]
fn wrong_host_name_or_ca_fails_the_handshake() {
    let (set, tls) = certificates();
    let (foreign, _) = certificates();
    for (ca, name) in
        [(&set, "elsewhere.example.org"), (&set, "node.krita.internal"), (&foreign, "localhost")]
    {
        let world = World::default();
        world.block_on(async {
            let (near, far) = world.pair();
            let client = stock_client(near, ca, name);
            let options = options(Some(tls.clone()));
            let server = accept(&world, far, Bytes::new(), &options);
            let (client, server) = futures_util::future::join(client, server).await;
            assert!(client.is_err(), "{name}");
            assert!(matches!(failure(server), AcceptFailure::Tls(_) | AcceptFailure::Closed));
        });
    }
}

#[test]
fn node_hello_requires_a_node_certificate() {
    let (set, tls) = certificates();
    let world = World::default();
    world.block_on(async {
        let (near, far) = world.pair();
        let client = async {
            let mut near = stock_client(near, &set, "localhost").await.unwrap();
            near.write_all(&frame_bytes(&node_hello())).await.unwrap();
            near.flush().await.unwrap();
            let mut answer = Vec::new();
            near.read_to_end(&mut answer).await.unwrap();
            assert_eq!(error_in(&answer).code, ErrorCode::PermissionDenied as u32);
        };
        let options = options(Some(tls));
        let server = accept(&world, far, Bytes::new(), &options);
        let ((), server) = futures_util::future::join(client, server).await;
        assert!(matches!(failure(server), AcceptFailure::NotANode));
    });
}

/// Serves every connection: accepts the hello, passes connections to other cores, and answers gets.
fn serve(world: &World, address: &str, tls: Option<TlsConfig>) {
    let address: SocketAddr = address.parse().unwrap();
    let task = world.clone();
    world.spawn(TaskClass::Foreground, "server", async move {
        let world = task;
        let listener = world.listen(address).await.unwrap();
        loop {
            let mut stream = listener.accept().await.unwrap();
            let mut options = options(tls.clone());
            let mut received = Bytes::new();
            let mut incoming = loop {
                match accept(&world, stream, received, &options).await {
                    Ok(Accepted::Here(incoming)) => break incoming,
                    Ok(Accepted::Elsewhere { core, stream: moved, received: bytes }) => {
                        assert_ne!(core, options.core);
                        options.core = core;
                        stream = world.attach(moved.detach()).unwrap();
                        received = bytes;
                    }
                    Ok(Accepted::Http(_)) | Err(_) => return,
                }
            };
            let reply = v1::HelloReply { core: options.core.0.into(), cores: 4, ..Default::default() };
            incoming.connection.accept(incoming.correlation, &reply).unwrap();
            assert_eq!(incoming.connection.peer_is_node(), incoming.hello.node.is_some());
            let (mut receiver, sender) = incoming.connection.split();
            while let Ok(frame) = receiver.receive().await {
                sender.send(Flags::NONE, frame.correlation, &v1::GetReply::default()).unwrap();
            }
        }
    });
}

fn to(address: &str, core: Option<u16>, tls: Option<TlsConfig>) -> ConnectOptions {
    ConnectOptions {
        address: address.into(),
        core,
        tls,
        timeout: Duration::from_secs(3),
        connection: ConnectionOptions::default(),
    }
}

#[test]
fn handoff_to_the_requested_core_loses_no_bytes() {
    let (_, tls) = certificates();
    for tls in [None, Some(tls)] {
        for chunk in [1, 100, usize::MAX] {
            let world = World::with_link(Link { chunk, capacity: 1 << 18 });
            serve(&world, "127.0.0.1:8080", tls.clone());
            world.block_on(async {
                world.let_tasks_run().await;
                for (wanted, served) in [(None, 0), (Some(0), 0), (Some(3), 3), (Some(4), 0)] {
                    let options = to("127.0.0.1:8080", wanted, tls.clone());
                    let (mut connection, reply) = connect(&world, &options, node_hello()).await.unwrap();
                    assert_eq!((reply.core, reply.cores), (served, 4));
                    connection.sender().send(Flags::NONE, 77, &v1::Get::default()).unwrap();
                    assert_eq!(connection.receive().await.unwrap().correlation, 77);
                }
            });
        }
    }
}

#[test]
fn failed_connection_attempt_reports_its_cause() {
    let (_, ours) = certificates();
    let (_, foreign) = certificates();
    let world = World::default();
    serve(&world, "127.0.0.1:8080", Some(ours.clone()));
    serve(&world, "127.0.0.1:8081", Some(ours.clone()));
    serve(&world, "127.0.0.1:8082", None);
    world.block_on(async {
        world.let_tasks_run().await;
        let refused = connect(&world, &to("127.0.0.1:8080", Some(1), None), node_hello()).await;
        assert_eq!(refused.err().unwrap().to_string(), "refused: this port requires TLS");
        let foreign = connect(&world, &to("127.0.0.1:8081", Some(1), Some(foreign)), node_hello()).await;
        assert!(matches!(foreign, Err(ConnectError::Tls(_))));
        let plain = connect(&world, &to("127.0.0.1:8082", None, Some(ours.clone())), node_hello()).await;
        let text = plain.err().unwrap().to_string();
        assert!(text.contains("HandshakeFailure"), "{text}");
        let unreachable = connect(&world, &to("127.0.0.1:9", None, None), node_hello()).await;
        assert!(matches!(unreachable, Err(ConnectError::Io(_))));
        let _silent = world.listen("127.0.0.1:8083".parse().unwrap()).await.unwrap();
        for tls in [None, Some(ours)] {
            let silent = connect(&world, &to("127.0.0.1:8083", None, tls), node_hello()).await;
            assert!(matches!(silent, Err(ConnectError::Timeout)));
        }
    });
}

#[test]
fn server_rejects_a_certificate_from_another_ca() {
    let (set, tls_of_server) = certificates();
    let (foreign, _) = certificates();
    // This client trusts the server, but presents a certificate from another CA.
    let mixed =
        TlsConfig::from_pem(set.ca_crt.as_bytes(), foreign.node_crt.as_bytes(), foreign.node_key.as_bytes());
    let world = World::default();
    serve(&world, "127.0.0.1:8080", Some(tls_of_server));
    world.block_on(async {
        world.let_tasks_run().await;
        let refused =
            connect(&world, &to("127.0.0.1:8080", Some(0), Some(mixed.unwrap())), node_hello()).await;
        let text = refused.err().unwrap().to_string();
        assert!(text.contains("UnknownCA") || text.contains("DecryptError"), "{text}");
    });
}

#[test]
fn error_for_an_unusable_certificate_file_names_the_file() {
    let (set, _) = certificates();
    let (other, _) = certificates();
    let load = |ca: &str, crt: &str, key: &str| {
        TlsConfig::from_pem(ca.as_bytes(), crt.as_bytes(), key.as_bytes()).err().unwrap().to_string()
    };
    assert!(load("", &set.node_crt, &set.node_key).contains("ca.crt"));
    assert!(load(&set.ca_crt, "nonsense", &set.node_key).contains("node.crt"));
    assert!(load(&set.ca_crt, &set.node_crt, "").contains("node.key"));
    assert!(load(&set.ca_crt, &set.node_crt, &other.node_key).contains("does not match"));
    assert!(Arc::strong_count(&client_config(set.ca_crt.as_bytes()).unwrap()) == 1);
}

#[test]
fn key_exchange_uses_p384_only_if_the_client_offers_no_faster_curve() {
    use rustls::crypto::ring::kx_group::{SECP384R1, X25519};
    use rustls_pki_types::CertificateDer;
    use rustls_pki_types::pem::PemObject as _;

    let (set, tls) = certificates();
    let mut roots = rustls::RootCertStore::empty();
    roots.add(CertificateDer::from_pem_slice(set.ca_crt.as_bytes()).unwrap()).unwrap();
    for (kx_groups, expected) in [(vec![X25519, SECP384R1], X25519), (vec![SECP384R1], SECP384R1)] {
        let provider = rustls::crypto::CryptoProvider { kx_groups, ..krita_net::tls::crypto_provider() };
        let config = rustls::ClientConfig::builder_with_provider(Arc::new(provider))
            .with_protocol_versions(&[&rustls::version::TLS13])
            .unwrap()
            .with_root_certificates(roots.clone())
            .with_no_client_auth();
        let world = World::default();
        world.block_on(async {
            let (near, far) = world.pair();
            let client = async {
                let connector = futures_rustls::TlsConnector::from(Arc::new(config));
                let mut session =
                    connector.connect("db1.example.org".try_into().unwrap(), near).await.unwrap();
                session.write_all(&frame_bytes(&hello())).await.unwrap();
                session.flush().await.unwrap();
                session
            };
            let options = options(Some(tls.clone()));
            let (accepted, session) =
                futures_util::future::join(accept(&world, far, Bytes::new(), &options), client).await;
            assert_eq!(here(accepted).hello, hello());
            assert_eq!(session.get_ref().1.negotiated_key_exchange_group().unwrap().name(), expected.name());
        });
    }
}
