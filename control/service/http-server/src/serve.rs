//! The HTTP server of all ports. Its connection limit and timeouts apply before authentication.

use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::body::Body;
use axum::http::{HeaderValue, Request, StatusCode};
use axum::middleware::{Next, from_fn};
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::{TokioIo, TokioTimer};
use hyper_util::server::graceful::{GracefulShutdown, Watcher};
use tokio::net::{TcpListener, TcpStream, UnixListener};

use tokio::time::timeout;
use tower::Service as _;
use velo_runtime::scope::Scope;
use velo_socket::set_tcp_options;

use super::connection::{Connection, Connections, max_connections};
use super::peer::{ConnectionAddresses, LocalUser, UnixPeer};
use super::sendfile::{SendfileQueue, Socket};
use super::stall::{TimedBody, set_send_timeout};
use super::tls::Tls;

/// The first byte of a TLS connection.
const TLS_HANDSHAKE: u8 = 22;

/// The number of connections that may wait to be accepted. A client whose connection is dropped waits for seconds.
const BACKLOG: i32 = 4096;
/// The most that the kernel keeps for a TLS client beyond what the network can take. It counts for the memory limit.
const MAX_UNSENT_BYTES: u32 = 256 << 10;
/// Maximum wait for complete request headers, from the start of the connection or the previous response.
const HEADER_TIMEOUT: Duration = Duration::from_secs(30);
/// Delay after a failed `accept`. The usual cause, a lack of file descriptors, lasts a while.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(100);

/// Accepts connections until `stop` completes, then waits for the open requests. A request ends if its
/// client makes no progress for `stall_timeout`.
pub async fn serve(
    listener: TcpListener,
    router: Router,
    tls: Option<Arc<Tls>>,
    stall_timeout: Duration,
    stop: impl Future<Output = ()> + Send,
) {
    let _ = rustix::net::listen(&listener, BACKLOG);
    let open = Arc::<Connections>::default();
    let limit = max_connections();
    let connections = GracefulShutdown::new();

    let accept = async {
        for number in 0..u64::MAX {
            let stream = match listener.accept().await {
                Ok((stream, _)) => stream,
                Err(error) => {
                    tracing::debug!(%error, "cannot accept a connection");
                    tokio::time::sleep(ACCEPT_RETRY_DELAY).await;
                    continue;
                }
            };
            set_tcp_options(&stream);
            let connection = open.insert(number, limit).await;
            let serving = serve_connection(
                (stream, Arc::clone(&connection)),
                router.clone(),
                tls.clone(),
                stall_timeout,
                connections.watcher(),
            );
            let open = Arc::clone(&open);
            velo_runtime::spawn(async move {
                tokio::select! {
                    // Clients may disconnect at any time.
                    _ = serving => {}
                    () = connection.closed() => {}
                }
                open.remove(number);
            });
        }
    };
    tokio::select! {
        () = stop => {}
        () = accept => {}
    }
    drop(listener);
    connections.shutdown().await;
}

/// Serves one client. With TLS, local clients may still use plain HTTP, so commands need no certificate.
async fn serve_connection(
    (stream, connection): (TcpStream, Arc<Connection>),
    mut router: Router,
    tls: Option<Arc<Tls>>,
    stall_timeout: Duration,
    watcher: Watcher,
) -> anyhow::Result<()> {
    let addresses = ConnectionAddresses { peer: stream.peer_addr()?, local: stream.local_addr()? };
    set_send_timeout(&stream, stall_timeout);
    let user = Arc::<LocalUser>::default();
    let prepare = move |mut request: Request<Incoming>| {
        request.extensions_mut().insert(addresses);
        request.extensions_mut().insert(Arc::clone(&connection));
        request.extensions_mut().insert(Arc::clone(&user));
        request.map(|body| TimedBody::new(Body::new(body), stall_timeout))
    };
    let mut http = http1::Builder::new();
    http.timer(TokioTimer::new()).header_read_timeout(HEADER_TIMEOUT);
    // Otherwise hyper may copy the placeholders of file ranges.
    http.writev(true);
    if let Some(tls) = tls {
        let mut first = [0];
        timeout(HEADER_TIMEOUT, stream.peek(&mut first)).await??;
        if first == [TLS_HANDSHAKE] {
            socket2::SockRef::from(&stream).set_tcp_notsent_lowat(MAX_UNSENT_BYTES).ok();
            let stream = timeout(HEADER_TIMEOUT, tls.acceptor().accept(stream)).await??;
            // Without a `SendfileQueue`, bodies contain the real bytes.
            let service = service_fn(move |mut request: Request<Incoming>| {
                request.headers_mut().insert("x-forwarded-proto", HeaderValue::from_static("https"));
                router.clone().call(prepare(request))
            });
            return Ok(watcher.watch(http.serve_connection(TokioIo::new(stream), service)).await?);
        }
        if !addresses.same_machine() {
            router = Router::new()
                .fallback(|| async { (StatusCode::BAD_REQUEST, "velo: this port requires https://\n") });
        }
    }
    let ranges = SendfileQueue::default();
    let socket = Socket { stream, ranges: ranges.clone() };
    let service = service_fn(move |request: Request<Incoming>| {
        let request = prepare(request);
        let ranges = ranges.clone();
        let mut router = router.clone();
        // A router is always ready.
        async move { ranges.scope(router.call(request)).await }
    });
    Ok(watcher.watch(http.serve_connection(TokioIo::new(socket), service)).await?)
}

/// Serves a Unix socket for the node's user and group until the process exits. Replaces an existing socket.
pub fn serve_unix(path: &Path, router: Router) -> std::io::Result<()> {
    let _ = std::fs::remove_file(path);
    let listener = UnixListener::bind(path)?;
    std::fs::set_permissions(path, PermissionsExt::from_mode(0o660))?;
    velo_runtime::spawn_critical("api.sock", async move {
        // axum starts the tasks of the connections itself.
        let scope = Scope::current();
        let enter = move |request: Request<Body>, next: Next| scope.clone().enter(next.run(request));
        let service = router.layer(from_fn(enter)).into_make_service_with_connect_info::<UnixPeer>();
        axum::serve(listener, service).await.expect("axum retries after errors");
    });
    Ok(())
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
    use tokio::net::TcpStream;
    use tokio::sync::{Semaphore, oneshot};

    use super::*;
    use crate::STALL_TIMEOUT;

    const SHORT_STALL: Duration = Duration::from_millis(100);
    const TEST_TIMEOUT: Duration = Duration::from_secs(60);

    /// Sends a request to a new server with a short stall timeout.
    async fn send(router: Router, request: &str) -> TcpStream {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let mut client = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
        tokio::spawn(serve(listener, router, None, SHORT_STALL, std::future::pending()));
        client.write_all(request.as_bytes()).await.unwrap();
        client
    }

    #[tokio::test]
    async fn the_response_to_a_client_that_stops_reading_is_dropped() {
        let budget = Arc::new(Semaphore::new(1));
        let shared = Arc::clone(&budget);
        let router = Router::new().fallback(move || {
            let share = Arc::clone(&shared).try_acquire_owned().unwrap();
            let endless = futures_util::stream::unfold(share, |share| {
                std::future::ready(Some((std::io::Result::Ok(vec![0u8; 64 << 10]), share)))
            });
            std::future::ready(Body::from_stream(endless))
        });
        let mut client = send(router, "GET / HTTP/1.1\r\nHost: x\r\n\r\n").await;
        assert_eq!(client.read_u8().await.unwrap(), b'H');
        assert!(timeout(TEST_TIMEOUT, budget.acquire()).await.is_ok(), "the response still holds its share");
    }

    #[tokio::test]
    async fn a_stalled_upload_fails_but_a_slow_handler_responds() {
        let router = Router::new().fallback(|body: Body| async move {
            let is_complete = axum::body::to_bytes(body, 100).await.is_ok();
            tokio::time::sleep(5 * SHORT_STALL).await;
            if is_complete { StatusCode::OK } else { StatusCode::BAD_REQUEST }
        });
        let mut client = send(router, "PUT / HTTP/1.1\r\nHost: x\r\nContent-Length: 9\r\n\r\nhalf").await;
        let mut status = [0u8; 12];
        timeout(TEST_TIMEOUT, client.read_exact(&mut status)).await.unwrap().unwrap();
        assert_eq!(&status, b"HTTP/1.1 400");
    }

    #[tokio::test]
    async fn idle_connections_time_out_while_requests_are_served() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let router = Router::new().route("/", axum::routing::get(|| async { "here" }));
        let (stop, stopped) = oneshot::channel::<()>();
        let server = tokio::spawn(serve(listener, router, None, STALL_TIMEOUT, async {
            let _ = stopped.await;
        }));
        let mut idle = TcpStream::connect(address).await.unwrap();
        let mut active = TcpStream::connect(address).await.unwrap();
        active.write_all(b"GET / HTTP/1.1\r\nHost: x\r\nConnection: close\r\n\r\n").await.unwrap();
        let mut response = String::new();
        active.read_to_string(&mut response).await.unwrap();
        assert!(response.starts_with("HTTP/1.1 200") && response.ends_with("here"), "{response}");
        // A paused clock jumps to the header timeout when all tasks are idle.
        tokio::time::pause();
        assert_eq!(idle.read(&mut [0; 1]).await.unwrap_or(0), 0, "the connection is closed");
        stop.send(()).unwrap();
        server.await.unwrap();
    }
}
