use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};

use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};
use tokio::io::{AsyncBufReadExt as _, BufReader};
use tokio::net::TcpListener;
use tokio_rustls::TlsAcceptor;

use super::connection::Stream;
use super::framing::{Framing, Next};
use super::*;

const CONTENT: &str = "HTTP/1.1 206 \r\ncontent-length: 7\r\n\r\ncontent";

/// Returns the content of a response that arrives in random parts, and the bytes after it. `None` if it is incomplete.
fn decode(mut wire: &[u8], random: &mut StdRng) -> io::Result<Option<(Vec<u8>, Vec<u8>)>> {
    let mut input = BytesMut::new();
    let mut framing: Option<Framing> = None;
    let mut content = Vec::new();
    loop {
        match framing.as_mut().map(|framing| framing.next(&mut input)).transpose()? {
            Some(Next::End) => return Ok(Some((content, [&input, wire].concat()))),
            Some(Next::Content(bytes)) if !input.is_empty() => {
                let len = random.random_range(1..=bytes.min(input.len() as u64)) as usize;
                content.extend(input.split_to(len));
                framing.iter_mut().for_each(|framing| framing.consume(len));
                continue;
            }
            None => {
                framing = Head::parse(&mut input)?.map(|head| head.framing);
                if framing.is_some() {
                    continue;
                }
            }
            Some(_) => {}
        }
        if wire.is_empty() {
            return Ok(None);
        }
        let (part, rest) = wire.split_at(random.random_range(1..=wire.len()));
        input.extend(part);
        wire = rest;
    }
}

#[test]
fn a_body_is_the_same_however_it_arrives_and_a_cut_one_has_no_end() {
    for seed in 0..500 {
        let random = &mut StdRng::seed_from_u64(seed);
        let content: Vec<u8> =
            (0..random.random_range(0..200)).map(|_| b"\r\n0a"[random.random_range(0..4)]).collect();
        let mut wire = b"HTTP/1.1 103 Early Hints\r\n\r\n".repeat(random.random_range(0..2));
        if random.random() {
            wire.extend(format!("HTTP/1.1 206 OK\r\nContent-Length: {}\r\n\r\n", content.len()).bytes());
            wire.extend(&content);
        } else {
            wire.extend(b"HTTP/1.1 206 OK\r\nContent-Length: 1\r\nTransfer-Encoding: Chunked\r\n\r\n");
            for chunk in content.chunks(random.random_range(1..50)) {
                wire.extend([format!("{:X};a=b\r\n", chunk.len()).as_bytes(), chunk, b"\r\n"].concat());
            }
            wire.extend(b"0\r\nTrailer: a\r\n\r\n");
        }
        let followed = [&wire, &b"next"[..]].concat();
        assert_eq!(decode(&followed, random).unwrap(), Some((content, b"next".to_vec())), "seed {seed}");
        assert_eq!(decode(&wire[..random.random_range(0..wire.len())], random).unwrap(), None, "seed {seed}");
    }
}

#[test]
fn invalid_framing_is_an_error() {
    let chunked = |body: &str| format!("HTTP/1.1 200 \r\ntransfer-encoding: chunked\r\n\r\n{body}");
    for wire in [
        "SSH-2.0\r\n".to_owned(),
        "HTTP/1.1 200 \r\ncontent-length: 1\r\ncontent-length: 2\r\n\r\nab".to_owned(),
        "HTTP/1.1 200 \r\ncontent-length: +1\r\n\r\na".to_owned(),
        format!("HTTP/1.1 200 \r\na: {}", "b".repeat(1 << 20)),
        chunked("\r\n"),
        chunked("1\r\nab\r\n"),
        chunked(&"1".repeat(1 << 20)),
    ] {
        let error = decode(wire.as_bytes(), &mut StdRng::seed_from_u64(0)).expect_err("invalid");
        assert_eq!(error.kind(), io::ErrorKind::InvalidData);
    }
}

/// Starts a server that closes each connection after these responses. Returns its URL and its number of connections.
async fn serve(responses: &'static [&'static str], tls: Option<TlsAcceptor>) -> (String, Arc<AtomicUsize>) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("http{}://{}/a", if tls.is_some() { "s" } else { "" }, listener.local_addr().unwrap());
    let connections = Arc::new(AtomicUsize::new(0));
    let counter = Arc::clone(&connections);
    tokio::spawn(async move {
        while let Ok((socket, _)) = listener.accept().await {
            counter.fetch_add(1, Relaxed);
            let stream: Box<dyn Stream> = match &tls {
                Some(tls) => match tls.accept(socket).await {
                    Ok(stream) => Box::new(stream),
                    Err(_) => continue,
                },
                None => Box::new(socket),
            };
            tokio::spawn(async move {
                let mut stream = BufReader::new(stream);
                for response in responses {
                    while stream.read_line(&mut String::new()).await? > 2 {}
                    stream.write_all(response.as_bytes()).await?;
                }
                stream.shutdown().await
            });
        }
    });
    (url, connections)
}

async fn get(url: &str, trust: Trust) -> Result<Option<Response>, RemoteError> {
    send(url, &crate::client::client().get(url).header(RANGE, "bytes=0-6").build().unwrap(), trust).await
}

async fn text(url: &str, trust: Trust) -> reqwest::Result<String> {
    get(url, trust).await.unwrap().expect("a direct response").text().await
}

#[tokio::test]
async fn a_connection_is_reused_until_its_server_closes_it() {
    // The server reads the third request, and does not answer it.
    let (url, connections) = serve(&[CONTENT, CONTENT, ""], None).await;
    for expected in [1, 1, 2, 2, 3] {
        assert_eq!(text(&url, Trust::Host).await.unwrap(), "content");
        assert_eq!(connections.load(Relaxed), expected);
    }
}

#[tokio::test]
async fn a_connection_is_reused_if_only_the_last_chunk_is_unread() {
    const CHUNKED: &str = "HTTP/1.1 206 OK\r\nTransfer-Encoding: chunked\r\n\r\n7\r\ncontent\r\n0\r\n\r\n";
    let (url, connections) = serve(&[CHUNKED, CHUNKED], None).await;
    let mut response = get(&url, Trust::Host).await.unwrap().unwrap();
    assert_eq!(response.chunk().await.unwrap().unwrap(), "content");
    drop(response);
    // The end has arrived, so the task that reads it needs one turn.
    tokio::task::yield_now().await;
    assert_eq!(text(&url, Trust::Host).await.unwrap(), "content");
    assert_eq!(connections.load(Relaxed), 1);
}

#[tokio::test]
async fn an_unread_body_does_not_reach_the_next_request() {
    let (url, connections) = serve(&[CONTENT, CONTENT], None).await;
    drop(get(&url, Trust::Host).await.unwrap());
    assert_eq!(text(&url, Trust::Host).await.unwrap(), "content");
    assert_eq!(connections.load(Relaxed), 2);
}

#[tokio::test]
async fn only_a_body_without_framing_may_end_with_its_connection() {
    let (url, _) = serve(&["HTTP/1.0 206 \r\n\r\ncontent"], None).await;
    assert_eq!(text(&url, Trust::Host).await.unwrap(), "content");
    let (url, _) = serve(&["HTTP/1.1 206 \r\ncontent-length: 8\r\n\r\ncontent"], None).await;
    text(&url, Trust::Host).await.expect_err("a byte is missing");
}

#[tokio::test]
async fn only_buckets_trust_their_bundle() {
    crate::install_tls_provider();
    let certified = rcgen::generate_simple_self_signed(["127.0.0.1".to_owned()]).unwrap();
    let bundle = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&bundle, certified.cert.pem()).unwrap();
    crate::ca_bundle::load(bundle.path().to_str().unwrap());
    let key = rustls::pki_types::PrivateKeyDer::Pkcs8(certified.signing_key.serialize_der().into());
    let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
    let config = rustls::ServerConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()
        .unwrap()
        .with_no_client_auth();
    let config = config.with_single_cert(vec![certified.cert.der().clone()], key).unwrap();
    let (url, _) = serve(&[CONTENT, CONTENT], Some(Arc::new(config).into())).await;
    assert_eq!(text(&url, Trust::Buckets).await.unwrap(), "content");
    let error = get(&url, Trust::Host).await.expect_err("an unknown issuer").to_string();
    assert!(error.contains("certificate authority"), "{error}");
    let error = get(&url.replace("127.0.0.1", "localhost"), Trust::Buckets).await.expect_err("another name");
    assert!(error.to_string().contains("not valid for name"), "{error}");
}

#[test]
fn a_request_has_its_host_once_and_no_password() {
    let request = crate::client::client().get("https://user:secret@[::1]:8443/a b?c#d").header(ACCEPT, "x");
    let text = String::from_utf8(encode(&request.build().unwrap())).unwrap();
    assert!(text.starts_with("GET /a%20b?c HTTP/1.1\r\nhost: [::1]:8443\r\nuser-agent: velo/"), "{text}");
    assert!(text.ends_with("\r\nauthorization: Basic dXNlcjpzZWNyZXQ=\r\naccept: x\r\n\r\n"), "{text}");
}
