//! Tests the record layer against rustls as the peer, and key updates in the middle of a transfer.

use std::io::{ErrorKind, Read as _, Write as _};
use std::net::{Shutdown, TcpListener};
use std::ops::Range;

use parking_lot::Mutex;
use rustls::crypto::aws_lc_rs::{cipher_suite, default_provider};
use rustls::pki_types::PrivateKeyDer;
use rustls::{
    ClientConfig, ClientConnection, Connection, ServerConfig, ServerConnection, SupportedCipherSuite,
};
use velo_object::BlobId;

use super::record::{
    CLOSE_NOTIFY, HEADER_BYTES, MAX_PLAINTEXT_BYTES, OVERHEAD_BYTES, Opened, Opener, RECORDS_PER_KEY, Sealer,
    body_bytes,
};
use super::*;
use crate::pool::Pool;
use crate::{ProtocolError, ReadKind, Refusal, Served, ServedContent};

/// The suites that velod offers.
fn suites() -> [SupportedCipherSuite; 2] {
    [cipher_suite::TLS13_AES_128_GCM_SHA256, cipher_suite::TLS13_CHACHA20_POLY1305_SHA256]
}

/// The secrets of a handshake, by their labels in a key log.
#[derive(Debug, Default)]
struct Secrets(Mutex<HashMap<String, Vec<u8>>>);

impl rustls::KeyLog for Secrets {
    fn log(&self, label: &str, _: &[u8], secret: &[u8]) {
        self.0.lock().insert(label.to_owned(), secret.to_vec());
    }
}

/// Completes a handshake in memory. Returns the client and the server.
fn handshake(suite: SupportedCipherSuite) -> (Connection, Connection, Arc<Secrets>) {
    let identity = rcgen::generate_simple_self_signed(["node.velo".to_owned()]).unwrap();
    let provider =
        Arc::new(rustls::crypto::CryptoProvider { cipher_suites: vec![suite], ..default_provider() });
    let mut roots = rustls::RootCertStore::empty();
    roots.add(identity.cert.der().clone()).unwrap();
    let client = ClientConfig::builder_with_provider(provider.clone()).with_safe_default_protocol_versions();
    let mut client = client.unwrap().with_root_certificates(roots).with_no_client_auth();
    let key = PrivateKeyDer::Pkcs8(identity.signing_key.serialize_der().into());
    let server = ServerConfig::builder_with_provider(provider).with_safe_default_protocol_versions();
    let mut server = server
        .unwrap()
        .with_no_client_auth()
        .with_single_cert(vec![identity.cert.der().clone()], key)
        .unwrap();
    let secrets = Arc::new(Secrets::default());
    client.key_log = secrets.clone();
    prepare_client(&mut client);
    prepare_server(&mut server);
    let mut client = ClientConnection::new(Arc::new(client), "node.velo".try_into().unwrap()).unwrap().into();
    let mut server = ServerConnection::new(Arc::new(server)).unwrap().into();
    for _ in 0..2 {
        rustls_receive(&mut server, &rustls_send(&mut client, b"")).unwrap();
        rustls_receive(&mut client, &rustls_send(&mut server, b"")).unwrap();
    }
    (client, server, secrets)
}

/// Returns the pending records of `peer`, followed by those for `content`.
fn rustls_send(peer: &mut Connection, content: &[u8]) -> Vec<u8> {
    peer.writer().write_all(content).unwrap();
    let mut records = Vec::new();
    while peer.wants_write() {
        peer.write_tls(&mut records).unwrap();
    }
    records
}

fn rustls_receive(peer: &mut Connection, mut records: &[u8]) -> Result<Vec<u8>, rustls::Error> {
    let mut content = Vec::new();
    while !records.is_empty() {
        peer.read_tls(&mut records).unwrap();
        let mut part = vec![0; peer.process_new_packets()?.plaintext_bytes_to_read()];
        peer.reader().read_exact(&mut part).unwrap();
        content.extend(part);
    }
    Ok(content)
}

fn seal(sealer: &mut Sealer, content: &[u8]) -> Vec<u8> {
    let mut record = vec![0; content.len() + OVERHEAD_BYTES];
    record[HEADER_BYTES..][..content.len()].copy_from_slice(content);
    sealer.seal(&mut record, content.len());
    record
}

fn open(opener: &mut Opener, mut records: &[u8]) -> Result<Vec<u8>, ProtocolError> {
    let mut content = Vec::new();
    while let Some((header, rest)) = records.split_first_chunk() {
        let mut body = rest[..body_bytes(header)?].to_vec();
        if let Opened::Data(len) = opener.open(header, &mut body)? {
            content.extend(&body[..len]);
        }
        records = &rest[body.len()..];
    }
    Ok(content)
}

fn record_layer(keys: &TlsKeys) -> (Sealer, Opener) {
    (Sealer::new(&keys.send).unwrap(), Opener::new(&keys.receive).unwrap())
}

/// Returns the record layer of a client, and rustls as its server.
fn with_rustls_server() -> (Sealer, Opener, Connection) {
    let (client, server, _) = handshake(suites()[0]);
    let (sealer, opener) = record_layer(&TlsKeys::extract(client).unwrap());
    (sealer, opener, server)
}

fn pattern(len: usize) -> Vec<u8> {
    (0..len).map(|i| (i % 251) as u8).collect()
}

#[test]
fn records_interoperate_with_rustls_in_both_roles() {
    for suite in suites().into_iter().chain([cipher_suite::TLS13_AES_256_GCM_SHA384]) {
        for is_client in [true, false] {
            let (client, server, _) = handshake(suite);
            let (local, mut peer) = if is_client { (client, server) } else { (server, client) };
            let (mut sealer, mut opener) = record_layer(&TlsKeys::extract(local).unwrap());
            // More than 256 records, so that the sequence number carries into its second byte.
            for content in (0..300).chain([MAX_PLAINTEXT_BYTES - 1, MAX_PLAINTEXT_BYTES]).map(pattern) {
                assert_eq!(rustls_receive(&mut peer, &seal(&mut sealer, &content)).unwrap(), content);
                assert_eq!(open(&mut opener, &rustls_send(&mut peer, &content)).unwrap(), content);
            }
            let fragmented = pattern(3 * MAX_PLAINTEXT_BYTES + 1);
            assert_eq!(open(&mut opener, &rustls_send(&mut peer, &fragmented)).unwrap(), fragmented);
        }
    }
}

/// Data streams derive key updates from an exporter secret, but rustls uses the traffic secret. Given the
/// traffic secret, both must derive the same keys.
#[test]
fn key_updates_match_rustls_given_the_traffic_secrets() {
    for suite in suites() {
        let (client, mut peer, secrets) = handshake(suite);
        let mut keys = TlsKeys::extract(client).unwrap();
        keys.send.update_secret.copy_from_slice(&secrets.0.lock()["CLIENT_TRAFFIC_SECRET_0"]);
        keys.receive.update_secret.copy_from_slice(&secrets.0.lock()["SERVER_TRAFFIC_SECRET_0"]);
        let (mut sealer, mut opener) = record_layer(&keys);
        for _ in 0..3 {
            peer.refresh_traffic_keys().unwrap();
            assert_eq!(open(&mut opener, &rustls_send(&mut peer, b"in")).unwrap(), b"in");
            let mut update = [0; 64];
            let len = sealer.seal_key_update(&mut update);
            let records = [&update[..len], &seal(&mut sealer, b"out")].concat();
            assert_eq!(rustls_receive(&mut peer, &records).unwrap(), b"out");
        }
    }
}

#[test]
fn a_key_update_from_another_secret_is_an_error() {
    let (_, mut opener, mut peer) = with_rustls_server();
    peer.refresh_traffic_keys().unwrap();
    let result = open(&mut opener, &rustls_send(&mut peer, b"content"));
    assert_eq!(result, Err(ProtocolError::Record("decryption failed")));
}

#[test]
fn oversized_records_are_rejected_as_by_rustls() {
    for excess in [1, 256] {
        let content = pattern(MAX_PLAINTEXT_BYTES + excess);
        let (client, mut peer, _) = handshake(suites()[0]);
        let keys = TlsKeys::extract(client).unwrap();
        let record = seal(&mut Sealer::new(&keys.send).unwrap(), &content);
        assert_eq!(rustls_receive(&mut peer, &record), Err(rustls::Error::PeerSentOversizedRecord));
        let reason = if excess == 1 { "plaintext too long" } else { "length out of range" };
        assert_eq!(open(&mut Opener::new(&keys.send).unwrap(), &record), Err(ProtocolError::Record(reason)));
    }
}

#[test]
fn a_missing_record_is_detected_by_both_sides() {
    let (mut sealer, mut opener, mut peer) = with_rustls_server();
    seal(&mut sealer, b"lost");
    assert_eq!(rustls_receive(&mut peer, &seal(&mut sealer, b"next")), Err(rustls::Error::DecryptError));
    let bad_record_mac = ProtocolError::Alert(20);
    assert_eq!(open(&mut opener, &rustls_send(&mut peer, b"")), Err(bad_record_mac));

    let (_, mut opener, mut peer) = with_rustls_server();
    rustls_send(&mut peer, b"lost");
    assert!(open(&mut opener, &rustls_send(&mut peer, b"next")).is_err());
}

#[test]
fn close_notify_is_distinguished_from_truncation() {
    for (missing, expected) in [(0, Ok(0)), (1, Err(ErrorKind::UnexpectedEof))] {
        let (mut sealer, mut opener, mut peer) = with_rustls_server();
        let mut alert = [0; 64];
        let len = sealer.seal_alert(&mut alert, CLOSE_NOTIFY);
        rustls_receive(&mut peer, &alert[..len - missing]).unwrap();
        peer.read_tls(&mut io::empty()).unwrap();
        assert_eq!(peer.reader().read(&mut [0]).map_err(|error| error.kind()), expected);

        peer.send_close_notify();
        let mut record = rustls_send(&mut peer, b"");
        let (header, body) = record.split_first_chunk_mut().unwrap();
        assert_eq!(opener.open(header, body), Ok(Opened::Closed));
    }
}

/// Serves [`pattern`] for every request: from memory, or from a file that has this many bytes of it.
struct PatternSource(Option<usize>);

impl Serve for PatternSource {
    fn serve(&self, _: NodeId, _: &BlobId, _: ReadKind, range: Range<u64>) -> Result<Served, Refusal> {
        let len = (range.end - range.start) as u32;
        let content = self.0.map_or(ServedContent::Bytes(pattern(len as usize).into()), |file_len| {
            let mut file = tempfile::tempfile().unwrap();
            file.write_all(&[&[0], &pattern(len as usize)[..file_len]].concat()).unwrap();
            ServedContent::File { file: Arc::new(file), offset_bytes: 1 }
        });
        Ok(Served { content, len, lease: Box::new(()) })
    }

    fn sent(&self, _: NodeId, _: u64) {}
}

fn socket_pair() -> (TcpStream, TcpStream) {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    (TcpStream::connect(listener.local_addr().unwrap()).unwrap(), listener.accept().unwrap().0)
}

/// Adds `paths` to a fabric, and reads `len` bytes with tag 1 over the first of them.
fn read_over(paths: Vec<(TcpStream, TlsKeys)>, len: u32) -> Result<Vec<u8>, ReadError> {
    read_from(PatternSource(None), paths, len)
}

fn read_from(
    source: PatternSource,
    paths: Vec<(TcpStream, TlsKeys)>,
    len: u32,
) -> Result<Vec<u8>, ReadError> {
    let options = TcpOptions { stall_timeout: Duration::from_secs(60), ..TcpOptions::default() };
    let mut tcp = Tcp::new(options, Arc::new(source)).unwrap();
    for (id, (stream, keys)) in (0..).zip(paths) {
        tcp.add_path(TcpPath { id, peer: NodeId::from_bytes([1; 32]), stream, tls: Some(keys) }).unwrap();
    }
    let buffer = Pool::new(1 << 20).unwrap().take().unwrap();
    tcp.post_read(
        0,
        Read { tag: 1, blob: BlobId::of(b""), read_kind: ReadKind::Blob, offset_bytes: 0, len, buffer },
    )
    .unwrap();
    let mut completions = Vec::new();
    loop {
        tcp.poll(Instant::now(), &mut completions);
        for completion in completions.drain(..) {
            if let Completion::Read { buffer, result, .. } = completion {
                return result.map(|_| buffer.as_ref().to_vec());
            }
        }
    }
}

#[test]
fn a_truncated_response_fails_the_read() {
    let content = pattern(20);
    let mut frames = Vec::new();
    Frame::Hello.encode(&mut frames);
    Frame::Data { tag: 1, len: 20 }.encode(&mut frames);
    frames.extend(&content);
    // Two records, so that one of the cuts is a record boundary within the payload.
    let (first, second) = frames.split_at(frames.len() - 10);
    let total = frames.len() + 2 * OVERHEAD_BYTES;
    for len in 0..=total {
        let (client, mut peer, _) = handshake(suites()[0]);
        let (local, mut remote) = socket_pair();
        let records = [rustls_send(&mut peer, first), rustls_send(&mut peer, second)].concat();
        remote.write_all(&records[..len]).unwrap();
        remote.shutdown(Shutdown::Write).unwrap();
        let expected = if len == total { Ok(content.clone()) } else { Err(ReadError::PathClosed) };
        assert_eq!(read_over(vec![(local, TlsKeys::extract(client).unwrap())], 20), expected, "{len} bytes");
    }
}

#[test]
fn keys_are_updated_at_any_position_within_a_chunk() {
    let content = pattern(1 << 20);
    let positions = 0..=sealed::RECORDS_PER_CHUNK as u64 + 1;
    for (records_left, file_len) in positions.flat_map(|left| [(left, None), (left, Some(1 << 20))]) {
        let (client, server, _) = handshake(suites()[0]);
        let mut client = TlsKeys::extract(client).unwrap();
        let mut server = TlsKeys::extract(server).unwrap();
        for keys in [&mut client.send, &mut client.receive, &mut server.send, &mut server.receive] {
            keys.sequence = RECORDS_PER_KEY - records_left;
        }
        let (local, remote) = socket_pair();
        let result = read_from(PatternSource(file_len), vec![(local, client), (remote, server)], 1 << 20);
        assert_eq!(result.map(|bytes| bytes == content), Ok(true), "{records_left} records left");
    }
}

#[test]
fn a_file_that_is_cut_short_fails_only_its_read() {
    let (client, server, _) = handshake(suites()[0]);
    let (local, remote) = socket_pair();
    let paths = vec![(local, TlsKeys::extract(client).unwrap()), (remote, TlsKeys::extract(server).unwrap())];
    assert_eq!(read_from(PatternSource(Some(100_000)), paths, 1 << 20), Err(ReadError::PathClosed));
}
