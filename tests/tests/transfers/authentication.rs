//! Peers without a valid certificate receive no data.
//!
//! As a control, a member sends the same messages and must get a response.

use std::fs;
use std::io::{ErrorKind, Read as _, Write as _};
use std::net::{TcpStream, UdpSocket};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime};
use rustls::{ClientConfig, ClientConnection, DigitallySignedStruct, SignatureScheme};
use velo_fabric::tcp::plain::{PREAMBLE_BYTES, Preamble};
use velo_object::NodeId;
use velo_tests::{Cluster, Node, Settings, TIMEOUT, wait_until};
use velod::identity::{DATA_ALPN, SESSION_ALPN, certificate_info, cluster_of};

/// Accepts any server certificate.
#[derive(Debug)]
struct AcceptAnyServer;

impl ServerCertVerifier for AcceptAnyServer {
    fn verify_server_cert(
        &self,
        _: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        _: &ServerName<'_>,
        _: &[u8],
        _: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        Ok(ServerCertVerified::assertion())
    }
    fn verify_tls12_signature(
        &self,
        _: &[u8],
        _: &CertificateDer<'_>,
        _: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        Ok(HandshakeSignatureValid::assertion())
    }
    fn verify_tls13_signature(
        &self,
        _: &[u8],
        _: &CertificateDer<'_>,
        _: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        Ok(HandshakeSignatureValid::assertion())
    }
    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        rustls::crypto::aws_lc_rs::default_provider().signature_verification_algorithms.supported_schemes()
    }
}

/// A directory with a client certificate and key, or `None` for an anonymous client.
#[derive(Clone, Copy)]
struct Credentials<'a>(Option<&'a Path>);

impl Credentials<'_> {
    fn node(self) -> NodeId {
        let Some(dir) = self.0 else { return NodeId::from_bytes([7; 32]) };
        let der = CertificateDer::from_pem_file(dir.join("node.crt")).expect("a certificate");
        certificate_info(&der).expect("of an ed25519 key").node
    }

    fn client(self, alpn: &[u8]) -> ClientConnection {
        let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
        let config = ClientConfig::builder_with_provider(provider)
            .with_protocol_versions(&[&rustls::version::TLS13])
            .expect("TLS 1.3")
            .dangerous()
            .with_custom_certificate_verifier(Arc::new(AcceptAnyServer));
        let mut config = match self.0 {
            None => config.with_no_client_auth(),
            Some(dir) => {
                let chain = CertificateDer::pem_file_iter(dir.join("node.crt"))
                    .expect("a certificate")
                    .collect::<Result<_, _>>();
                let key = PrivateKeyDer::from_pem_file(dir.join("node.key")).expect("a key");
                config.with_client_auth_cert(chain.expect("a chain"), key).expect("they fit")
            }
        };
        config.alpn_protocols = vec![alpn.to_vec()];
        let name = ServerName::try_from("stranger.velo").expect("a name");
        ClientConnection::new(Arc::new(config), name).expect("a client")
    }
}

/// Encodes a session hello independently of velod: length, message type, protocol version, cluster, node,
/// boot number 1, no addresses, and an untrusted network.
fn hello(cluster: [u8; 32], node: NodeId) -> Vec<u8> {
    let body = [&[0, 3][..], &cluster, node.as_bytes(), &[1, 0, 0]].concat();
    [&(body.len() as u32).to_le_bytes()[..], &body].concat()
}

/// Sends a hello to a node. Returns the size of the first application data, or 0 if the node disconnects.
fn bytes_sent_to(node: &Node, alpn: &[u8], claim: Credentials<'_>) -> usize {
    let authority = CertificateDer::from_pem_file(identity(node).join("ca.crt")).expect("the authority");
    let hello = hello(cluster_of(&authority).expect("a cluster"), claim.node());
    let mut tls = claim.client(alpn);
    let mut tcp = TcpStream::connect(node.listen().expect("it listens")).expect("it accepts");
    tcp.set_read_timeout(Some(TIMEOUT)).expect("a deadline");
    let mut stream = rustls::Stream::new(&mut tls, &mut tcp);
    // The node may reject the handshake or the hello.
    let _ = stream.write_all(&hello);
    let _ = stream.flush();
    match stream.read(&mut [0; 4096]) {
        Ok(count) => count,
        Err(error) => {
            assert!(
                !matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::TimedOut),
                "the connection stays open"
            );
            0
        }
    }
}

fn identity(node: &Node) -> PathBuf {
    node.dir.join("data/identity")
}

fn put_something(cluster: &Cluster) -> String {
    let path = cluster.path("secret");
    fs::write(&path, vec![7; 300_000]).expect("a file");
    cluster.nodes[0].json(&["put", path.to_str().expect("UTF-8")])["id"].as_str().expect("an id").to_owned()
}

#[test]
fn peers_without_a_cluster_certificate_get_no_data() {
    let cluster = Cluster::start(2);
    put_something(&cluster);
    let target = &cluster.nodes[0];
    let member = identity(&cluster.nodes[1]);
    let foreign = Cluster::start(1);
    let foreign = identity(&foreign.nodes[0]);
    let response_bytes = bytes_sent_to(target, SESSION_ALPN, Credentials(Some(&member)));
    assert!(response_bytes > 0, "a member gets an answer (control)");
    for alpn in [SESSION_ALPN, DATA_ALPN] {
        assert_eq!(bytes_sent_to(target, alpn, Credentials(None)), 0, "no certificate");
        assert_eq!(bytes_sent_to(target, alpn, Credentials(Some(&foreign))), 0, "another cluster's");
    }
    let response_bytes = bytes_sent_to(target, SESSION_ALPN, Credentials(Some(&member)));
    assert!(response_bytes > 0, "a member still gets one");
}

#[test]
fn nodes_prefer_the_hybrid_key_exchange() {
    let cluster = Cluster::start(1);
    let listener = std::net::TcpListener::bind("127.0.0.1:0").expect("a port");
    let address = listener.local_addr().expect("an address");
    let token = cluster.nodes[0].json(&["cluster", "token"]);
    let joiner = Node::new(&cluster.path("joiner"), &velo_tests::Settings::default());
    let arguments =
        ["cluster", "join", &address.to_string(), "--token", token["token"].as_str().expect("a token")];
    let mut join = joiner.command(&arguments).spawn().expect("velo starts");
    let (mut tcp, _) = listener.accept().expect("a connection");
    let mut acceptor = rustls::server::Acceptor::default();
    let accepted = loop {
        assert!(acceptor.read_tls(&mut tcp).expect("readable") > 0);
        if let Some(accepted) = acceptor.accept().map_err(|(error, _)| error).expect("a hello") {
            break accepted;
        }
    };
    let _ = (join.kill(), join.wait());
    // A server takes the first group that it has, and sessions have the same groups on both sides.
    let expected = [rustls::NamedGroup::X25519MLKEM768, rustls::NamedGroup::X25519];
    assert_eq!(accepted.client_hello().named_groups(), Some(&expected[..]));
}

#[test]
fn rdma_keys_are_not_sent_to_unauthenticated_peers() {
    if !velo_tests::rdma::ready() {
        return;
    }
    let settings = velo_tests::rdma::settings("");
    let cluster = Cluster::start_with(2, &settings);
    let target = &cluster.nodes[0];
    let paths = "fabric_paths_opened_total{fabric=\"rdma\"}";
    // Memory keys are sent only in grants. Grants need a queue pair, which is offered only within a session.
    let granted = || target.counter("fabric_leases_granted_total{fabric=\"rdma\"}");
    let member = identity(&cluster.nodes[1]);
    let foreign = Cluster::start_with(1, &settings);
    let foreign = identity(&foreign.nodes[0]);
    let probe_unauthenticated = || {
        for alpn in [SESSION_ALPN, DATA_ALPN] {
            assert_eq!(bytes_sent_to(target, alpn, Credentials(None)), 0, "no certificate");
            assert_eq!(bytes_sent_to(target, alpn, Credentials(Some(&foreign))), 0, "another cluster's");
        }
    };
    probe_unauthenticated();
    assert_eq!((target.counter(paths), granted()), (0, 0), "a queue pair was made");
    velo_tests::rdma::warm_up(&cluster, 1, 0);
    let file = cluster.path("more");
    velo_tests::content::random_file(&file, 1, 4 << 20);
    let id = velo_tests::rdma::put(target, &file);
    velo_tests::rdma::get(&cluster.nodes[1], &id, &cluster.path("dest"));
    assert!(target.counter(paths) > 0 && granted() > 0, "the member has no grant");
    let read = cluster.nodes[1].counter("fabric_received_bytes_total{fabric=\"rdma\"}");
    assert!(read > 0, "the member has read nothing by its grants");
    // The same holds while a member has queue pairs and grants.
    let before = granted();
    probe_unauthenticated();
    assert_eq!(granted(), before, "an unauthenticated peer got a grant");
    assert!(bytes_sent_to(target, SESSION_ALPN, Credentials(Some(&member))) > 0);
}

#[test]
fn plain_streams_need_the_key_of_a_session_also_where_the_network_is_trusted() {
    for trusted in [false, true] {
        let cluster = Cluster::start_with(2, &Settings { trusted, ..Settings::default() });
        put_something(&cluster);
        let member = Credentials(Some(&identity(&cluster.nodes[1]))).node();
        let preamble = Preamble { node: member, session: [1; 16], stream: 0, nonce: [2; 16] };
        let mut torn = preamble.encode(&[0; 32]).to_vec();
        torn.truncate(PREAMBLE_BYTES - 1);
        for words in
            [&preamble.encode(&[0; 32])[..], &[b'V'; PREAMBLE_BYTES], &torn, b"GET / HTTP/1.1\r\n\r\n"]
        {
            let listen = cluster.nodes[0].listen().expect("it listens");
            let mut tcp = TcpStream::connect(listen).expect("it accepts");
            tcp.set_read_timeout(Some(TIMEOUT)).expect("a deadline");
            let _ = tcp.write_all(words);
            let mut got = Vec::new();
            if let Err(error) = tcp.read_to_end(&mut got) {
                assert_eq!(error.kind(), ErrorKind::ConnectionReset, "the connection stays open");
            }
            assert!(got.is_empty(), "{} bytes for {words:?}", got.len());
        }
    }
}

#[test]
fn a_revoked_node_gets_nothing_and_loses_its_sessions() {
    let cluster = Cluster::start(3);
    let id = put_something(&cluster);
    let dest = cluster.path("before");
    cluster.nodes[2].ok(&["get", &id, dest.to_str().expect("UTF-8")]);
    let revoked = cluster.nodes[2].id();
    let identity = identity(&cluster.nodes[2]);
    for node in &cluster.nodes[..2] {
        let response_bytes = bytes_sent_to(node, SESSION_ALPN, Credentials(Some(&identity)));
        assert!(response_bytes > 0, "before it is revoked it gets an answer");
    }
    cluster.nodes[0].ok(&["cluster", "revoke", &revoked]);
    for node in &cluster.nodes[..2] {
        wait_until("the revocation is known and its session closed", || {
            let status = node.socket().status().expect("velod responds");
            status.sessions.iter().all(|session| session.node.to_hex() != revoked)
        });
        for alpn in [SESSION_ALPN, DATA_ALPN] {
            assert_eq!(bytes_sent_to(node, alpn, Credentials(Some(&identity))), 0, "a revoked certificate");
        }
        wait_until("it is no member any more", || {
            let peers = node.json(&["peers"]);
            peers["peers"].as_array().is_some_and(|peers| {
                peers.iter().all(|peer| peer["node"] != revoked.as_str() || peer["state"] != "alive")
            })
        });
    }
    // New content does not reach it.
    let path = cluster.path("later");
    fs::write(&path, vec![9; 200_000]).expect("a file");
    let later = cluster.nodes[0].json(&["put", path.to_str().expect("UTF-8")])["id"]
        .as_str()
        .expect("an id")
        .to_owned();
    let dest = cluster.path("after");
    let refused = cluster.nodes[2].run(&["get", "--wait", "3s", &later, dest.to_str().expect("UTF-8")]);
    assert!(!refused.status.success(), "a revoked node got content");
    assert!(!dest.exists(), "a revoked node got content");
}

#[test]
fn unauthenticated_packets_get_no_response() {
    let cluster = Cluster::over("udp", 2);
    let id = put_something(&cluster);
    cluster.nodes[1].ok(&["get", &id, cluster.path("dest").to_str().expect("UTF-8")]);
    cluster.assert_carried_by("udp");
    let target = &cluster.nodes[0];
    let sent = "fabric_tx_datagrams_total{fabric=\"udp\"}";
    assert!(target.counter(sent) > 0, "a member is answered (control)");
    let udp = UdpSocket::bind("127.0.0.1:0").expect("a socket");
    udp.set_read_timeout(Some(Duration::from_millis(500))).expect("a deadline");
    let address = target.udp().expect("it listens");
    // All frame types, sealed and unsealed, for existing and unknown paths, in many sizes.
    for kind in 0..16u8 {
        for (flags, path) in [(0, 0x100u32), (2, 0x100), (3, 0x200), (2, 0), (2, u32::MAX)] {
            for length in [0, 1, 15, 16, 17, 32, 56, 64, 512, 1232, 9000] {
                let mut datagram = vec![0x5a; length.max(16)];
                datagram[..4].copy_from_slice(&[1 << 4 | kind, flags, 0, 0]);
                datagram[4..8].copy_from_slice(&path.to_le_bytes());
                datagram[8..16].copy_from_slice(&u64::MAX.to_le_bytes());
                udp.send_to(&datagram[..length], address).expect("a datagram");
            }
        }
    }
    let mut buffer = [0; 2048];
    assert!(udp.recv_from(&mut buffer).is_err(), "an unauthenticated datagram was answered");
    // And it still serves members.
    let path = cluster.path("more");
    fs::write(&path, vec![3; 2_000_000]).expect("a file");
    let more = target.json(&["put", path.to_str().expect("UTF-8")])["id"].as_str().expect("an id").to_owned();
    let before = target.counter(sent);
    cluster.nodes[1].ok(&["get", &more, cluster.path("more-dest").to_str().expect("UTF-8")]);
    assert!(target.counter(sent) > before, "packets carry no more");
}

#[test]
fn http_and_gossip_require_authentication() {
    let cluster = Cluster::start(1);
    let id = put_something(&cluster);
    let http = cluster.nodes[0].http().expect("it listens");
    let request = |path: &str, header: &str| {
        let mut tcp = TcpStream::connect(http).expect("it accepts");
        tcp.set_read_timeout(Some(Duration::from_secs(10))).expect("a deadline");
        write!(tcp, "GET {path} HTTP/1.1\r\nHost: {http}\r\n{header}Connection: close\r\n\r\n")
            .expect("a request");
        let mut response = Vec::new();
        tcp.read_to_end(&mut response).expect("an answer");
        String::from_utf8_lossy(&response).into_owned()
    };
    for path in ["/v1/status", "/v1/peers", "/v1/refs", &format!("/v1/blobs/{id}"), "/metrics"] {
        let refused = request(path, "");
        assert!(refused.starts_with("HTTP/1.1 401"), "{path}: {refused}");
        let refused = request(path, "Authorization: Bearer wrong\r\n");
        assert!(refused.starts_with("HTTP/1.1 401"), "{path}: {refused}");
    }
    assert!(request("/healthz", "").starts_with("HTTP/1.1 200"));
    let token = cluster.nodes[0].token();
    assert!(request("/v1/status", &format!("Authorization: Bearer {token}\r\n")).starts_with("HTTP/1.1 200"));
    let rebound =
        request("/v1/status", &format!("Authorization: Bearer {token}\r\nOrigin: http://evil.example\r\n"));
    assert!(rebound.starts_with("HTTP/1.1 403"), "another site's page: {rebound}");

    let gossip: std::net::SocketAddr = {
        let file = fs::read(cluster.nodes[0].dir.join("data/run/control.json")).expect("control runs");
        let value: serde_json::Value = serde_json::from_slice(&file).expect("JSON");
        value["gossip"].as_str().expect("its gossip address").parse().expect("an address")
    };
    let udp = UdpSocket::bind("127.0.0.1:0").expect("a socket");
    udp.set_read_timeout(Some(Duration::from_millis(500))).expect("a deadline");
    for length in [0usize, 1, 16, 64, 512, 1400] {
        udp.send_to(&vec![0x5a; length], gossip).expect("a datagram");
    }
    let mut buffer = [0; 2048];
    assert!(udp.recv_from(&mut buffer).is_err(), "an unauthenticated datagram was answered");
}
