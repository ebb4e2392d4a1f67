//! Unauthenticated peers must receive no application data. These tests count the bytes sent to them.

use std::io::{Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::sync::Arc;
use std::time::{Duration, Instant};

use rcgen::KeyPair;
use rustls::{ClientConfig, ClientConnection};
use velo_object::{Failure, NodeId};
use velo_socket::join::MAX_JOIN_BYTES;
use velo_socket::{Caller, ErrorCode};

use super::authority::{Authority, key, node_of};
use super::{Node, TIMEOUT, connect_nodes, eventually};
use crate::identity::{DATA_ALPN, SESSION_ALPN, crypto_provider, server_name};
use crate::session::wire::{Frame, Hello, VERSION};

#[derive(Debug)]
struct AcceptAnyServer;

impl rustls::client::danger::ServerCertVerifier for AcceptAnyServer {
    fn verify_server_cert(
        &self,
        _: &rustls_pki_types::CertificateDer<'_>,
        _: &[rustls_pki_types::CertificateDer<'_>],
        _: &rustls_pki_types::ServerName<'_>,
        _: &[u8],
        _: rustls_pki_types::UnixTime,
    ) -> Result<rustls::client::danger::ServerCertVerified, rustls::Error> {
        Ok(rustls::client::danger::ServerCertVerified::assertion())
    }
    fn verify_tls12_signature(
        &self,
        _: &[u8],
        _: &rustls_pki_types::CertificateDer<'_>,
        _: &rustls::DigitallySignedStruct,
    ) -> Result<rustls::client::danger::HandshakeSignatureValid, rustls::Error> {
        Ok(rustls::client::danger::HandshakeSignatureValid::assertion())
    }
    fn verify_tls13_signature(
        &self,
        _: &[u8],
        _: &rustls_pki_types::CertificateDer<'_>,
        _: &rustls::DigitallySignedStruct,
    ) -> Result<rustls::client::danger::HandshakeSignatureValid, rustls::Error> {
        Ok(rustls::client::danger::HandshakeSignatureValid::assertion())
    }
    fn supported_verify_schemes(&self) -> Vec<rustls::SignatureScheme> {
        crypto_provider().signature_verification_algorithms.supported_schemes()
    }
}

/// A client with this certificate, or with none.
pub(super) fn client(alpn: &[u8], identity: Option<(&Authority, &KeyPair, i64, i64)>) -> Arc<ClientConfig> {
    let builder = ClientConfig::builder_with_provider(crypto_provider())
        .with_protocol_versions(&[&rustls::version::TLS13])
        .expect("TLS 1.3")
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(AcceptAnyServer));
    let mut config = match identity {
        Some((authority, key, age_s, expires_in_s)) => {
            let (chain, key) = authority.chain(key, age_s, expires_in_s);
            builder.with_client_auth_cert(chain, key.into()).expect("a key")
        }
        None => builder.with_no_client_auth(),
    };
    config.alpn_protocols = vec![alpn.to_vec()];
    Arc::new(config)
}

pub(super) fn dial(address: SocketAddr) -> TcpStream {
    let stream = TcpStream::connect(address).expect("connect");
    stream.set_read_timeout(Some(TIMEOUT)).expect("a timeout");
    stream
}

/// Performs the handshake, sends `payload`, and counts the application bytes received until the connection
/// ends.
fn application_bytes(address: SocketAddr, config: Arc<ClientConfig>, payload: &[u8]) -> usize {
    let mut tcp = dial(address);
    let node = node_of(&key());
    let mut tls = ClientConnection::new(config, server_name(&node)).expect("a client");
    let _ = tls.writer().write_all(payload);
    let mut received = 0;
    let started = Instant::now();
    loop {
        assert!(started.elapsed() < TIMEOUT, "the server did not close the connection");
        while tls.wants_write() {
            if tls.write_tls(&mut tcp).is_err() {
                break;
            }
        }
        let ended = match tls.read_tls(&mut tcp) {
            Ok(0) | Err(_) => true,
            Ok(_) => tls.process_new_packets().is_err(),
        };
        let mut buffer = [0; 4096];
        while let Ok(count @ 1..) = tls.reader().read(&mut buffer) {
            received += count;
        }
        if ended {
            return received;
        }
    }
}

fn hello(authority: &Authority, node: NodeId, version: u32) -> Vec<u8> {
    let hello =
        Hello { version, cluster: authority.cluster(), node, boot: 1, listen: Vec::new(), trusted: true };
    let hello = Frame::Hello(hello).encode().expect("encode");
    let ping = Frame::Ping.encode().expect("encode");
    [hello, ping].concat()
}

#[test]
fn unauthenticated_peers_receive_no_data() {
    let authority = Authority::new();
    let foreign = Authority::new();
    let target = Node::new(&authority);
    let member_key = key();
    let outsider = key();
    let revoked = key();
    target.sessions.set_revoked(vec![node_of(&revoked)]);
    type Case<'a> = (&'a str, Option<(&'a Authority, &'a KeyPair, i64, i64)>, NodeId);
    let cases: [Case<'_>; 5] = [
        ("no certificate", None, node_of(&outsider)),
        ("another cluster", Some((&foreign, &outsider, 60, 3600)), node_of(&outsider)),
        ("expired", Some((&authority, &outsider, 60, -10)), node_of(&outsider)),
        ("not yet valid", Some((&authority, &outsider, -600, 3600)), node_of(&outsider)),
        ("revoked", Some((&authority, &revoked, 60, 3600)), node_of(&revoked)),
    ];
    for (description, identity, node) in cases {
        for alpn in [SESSION_ALPN, DATA_ALPN] {
            let bytes = application_bytes(
                target.address(),
                client(alpn, identity),
                &hello(&authority, node, VERSION),
            );
            assert_eq!(bytes, 0, "{description}");
        }
    }
    assert!(target.sessions.status().is_empty());
    assert!(target.quiet_for(Duration::from_millis(50)), "the engine must receive no events");

    // Positive control: with a valid certificate the same client does receive bytes.
    let identity = Some((&authority, &member_key, 60, 3600));
    let payload = hello(&authority, node_of(&member_key), VERSION + 1);
    assert!(application_bytes(target.address(), client(SESSION_ALPN, identity), &payload) > 0);
    // A data stream still needs a session.
    assert_eq!(application_bytes(target.address(), client(DATA_ALPN, identity), b"x"), 0);
    // Other protocols are refused.
    assert_eq!(application_bytes(target.address(), client(b"h2", identity), b"x"), 0);
}

#[test]
fn non_tls_connections_receive_no_data() {
    let authority = Authority::new();
    let target = Node::with(&authority, key(), 3600, |options| options.trusted = true);
    let preamble =
        velo_fabric::tcp::plain::Preamble { node: target.node, session: [0; 16], stream: 0, nonce: [1; 16] };
    let forged = preamble.encode(&[0; 32]);
    let cases: [&[u8]; 4] =
        [b"GET / HTTP/1.1\r\n\r\n", &forged, &[b'V'; 112], &[0x16, 3, 1, 0, 5, 1, 2, 3, 4, 5]];
    for payload in cases {
        let mut stream = dial(target.address());
        stream.write_all(payload).expect("sent");
        let mut received = Vec::new();
        let _ = stream.read_to_end(&mut received);
        // Input that looks like TLS may get an alert, but nothing else.
        assert!(received.is_empty() || (payload[0] == 0x16 && received[0] == 21), "{received:?}");
    }
}

#[test]
fn rejects_forged_and_replayed_preambles() {
    let authority = Authority::new();
    let trusting = || Node::with(&authority, key(), 3600, |options| options.trusted = true);
    let a = trusting();
    let b = trusting();
    connect_nodes(&a, &b);
    let session = a.sessions.shared.registry.get(&b.node).expect("a session");
    let preamble =
        velo_fabric::tcp::plain::Preamble { node: a.node, session: session.id, stream: 900, nonce: [1; 16] };
    let good = preamble.encode(&session.stream_key);
    let mut wrong_key = session.stream_key;
    wrong_key[0] ^= 1;
    let refused = |bytes: &[u8]| {
        let mut stream = dial(b.address());
        stream.write_all(bytes).expect("sent");
        matches!(stream.read(&mut [0; 1]), Ok(0) | Err(_))
    };
    assert!(refused(&preamble.encode(&wrong_key)), "another key");
    let other = velo_fabric::tcp::plain::Preamble { session: [7; 16], ..preamble };
    assert!(refused(&other.encode(&session.stream_key)), "another session");
    assert!(b.quiet_for(Duration::from_millis(50)));
    let mut stream = dial(b.address());
    stream.write_all(&good).expect("sent");
    b.wait(|event| matches!(event, crate::session::SessionEvent::Stream { .. }).then_some(()));
    assert!(refused(&good), "replayed");
    assert!(b.quiet_for(Duration::from_millis(50)));
}

#[test]
fn a_server_of_another_cluster_gets_no_session() {
    let authority = Authority::new();
    let foreign = Authority::new();
    let a = Node::new(&authority);
    let b = Node::new(&foreign);
    a.sessions.set_members(vec![b.member()]);
    a.sessions.connect(b.node);
    a.wait_down(b.node);
    assert!(b.quiet_for(Duration::from_millis(50)));
    // A member other than the dialled one receives nothing either.
    let c = Node::new(&authority);
    a.sessions.set_members(vec![velo_socket::Member { addresses: vec![c.address()], ..b.member() }]);
    a.sessions.connect(b.node);
    a.wait_down(b.node);
    assert!(c.quiet_for(Duration::from_millis(50)));
}

#[test]
fn revocation_ends_live_sessions_and_survives_a_restart() {
    let authority = Authority::new();
    let a = Node::new(&authority);
    let b = Node::new(&authority);
    connect_nodes(&a, &b);
    a.sessions.set_revoked(vec![b.node]);
    assert!(a.wait_down(b.node).contains("revoked"));
    b.wait_down(a.node);
    b.sessions.connect(a.node);
    b.wait_down(a.node);
    a.sessions.connect(b.node);
    assert!(a.wait_down(b.node).contains("revoked"));

    // The signed list on disk applies before velo-control has sent one.
    let c = Node::new(&authority);
    let path = velo_config::Paths::new(c.dir.path().to_owned()).revoked();
    std::fs::write(&path, authority.revocation_list(&[b.node])).expect("written");
    c.sessions.reload_identity().expect("a good list");
    b.sessions.set_members(vec![c.member()]);
    b.sessions.connect(c.node);
    b.wait_down(c.node);
    assert!(c.quiet_for(Duration::from_millis(50)));
    // An invalid list is an error, not an empty list.
    for bad in [Authority::new().revocation_list(&[]), b"garbage".to_vec(), Vec::new()] {
        std::fs::write(&path, bad).expect("written");
        assert!(c.sessions.reload_identity().is_err());
    }
}

#[test]
fn a_session_ends_on_certificate_expiry_and_resumes_after_renewal() {
    let authority = Authority::new();
    let a = Node::new(&authority);
    let b = Node::with(&authority, key(), 3, |_| {});
    connect_nodes(&a, &b);
    assert!(a.wait_down(b.node).contains("expired"));
    b.wait_down(a.node);
    b.sessions.connect(a.node);
    b.wait_down(a.node);
    authority.write_identity(b.dir.path(), &b.key, 3600);
    b.sessions.reload_identity().expect("renewed");
    b.sessions.connect(a.node);
    b.wait_up(a.node);
    a.wait_up(b.node);
    // The identity files of another node are rejected.
    authority.write_identity(b.dir.path(), &key(), 3600);
    assert!(b.sessions.reload_identity().is_err());
    assert!(b.sessions.is_up(&a.node));
}

#[test]
fn half_open_connections_are_limited_and_time_out() {
    let authority = Authority::new();
    let target = Node::new(&authority);
    let idle: Vec<_> = (0..200).map(|_| dial(target.address())).collect();
    eventually("excess connections are rejected", || {
        target.sessions.counters().half_open_limited.load(std::sync::atomic::Ordering::Relaxed) >= 60
    });
    // The handshake timeout closes them, and then other nodes can connect.
    for mut stream in idle {
        match stream.read(&mut [0; 1]) {
            Ok(read) => assert_eq!(read, 0),
            Err(error) => assert_ne!(
                error.kind(),
                std::io::ErrorKind::WouldBlock,
                "the server did not close the connection"
            ),
        }
    }
    let member = Node::new(&authority);
    connect_nodes(&member, &target);
}

#[test]
fn an_expired_node_requests_renewal_only_from_members() {
    let authority = Authority::new();
    let foreign = Authority::new();
    let expired_node = Node::with(&authority, key(), -10, |_| {});
    let member = Node::new(&authority);
    let outsider = Node::new(&foreign);
    for node in [&member, &outsider] {
        node.sessions.set_call_handler(Some(Arc::new(|from, payload, reply| {
            assert!(matches!(from, Caller::Unauthenticated(_)), "{from:?}");
            let _ = reply.send(if payload == b"renew" {
                Ok(b"renewed".to_vec())
            } else {
                Err(Failure::invalid("what?"))
            });
        })));
    }
    expired_node.sessions.set_members(vec![member.member(), outsider.member()]);
    let call = |node: &Node, payload: &[u8]| expired_node.sessions.call(node.node, payload.to_vec(), TIMEOUT);
    assert_eq!(call(&member, b"renew").expect("a response"), b"renewed");
    assert_eq!(call(&member, b"else").expect_err("refused").code, ErrorCode::Denied);
    let large = call(&member, &[0; MAX_JOIN_BYTES + 1]).expect_err("too large").message;
    assert!(large.contains("has expired"), "{large}");
    // Foreign and revoked nodes do not receive the request.
    assert_eq!(call(&outsider, b"renew").expect_err("another cluster").code, ErrorCode::Unreachable);
    expired_node.sessions.set_revoked(vec![member.node]);
    assert_eq!(call(&member, b"renew").expect_err("revoked").code, ErrorCode::Unreachable);
}
