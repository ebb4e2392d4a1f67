//! The background work for circuits: announces routes, serves the requests of neighbours, and forwards bytes.

use std::io::{self, ErrorKind};
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use rustix::process::{Resource, getrlimit};
use tokio::io::AsyncWriteExt;
use tokio::net::TcpStream;
use tokio::net::tcp::{ReadHalf, WriteHalf};
use tokio::sync::{Semaphore, mpsc};
use tokio::time::{Instant, sleep};
use velo_object::{Failure, FailureCode, NodeId};

use super::circuit::{self, Incoming, Leg};
use super::registry::Session;
use super::wire::{CircuitRequest, Frame};
use super::{Shared, accept, dial};

/// Maximum number of circuits through one gateway. Each may need a local port.
const MAX_CIRCUITS: u64 = 24_576;
/// Minimum interval between two announcements.
const ANNOUNCE_INTERVAL: Duration = Duration::from_millis(100);
/// Size of the buffer that one direction of a circuit has while bytes flow.
const BUFFER_BYTES: usize = 120 << 10;
const LOSS_SAMPLE_INTERVAL: Duration = Duration::from_secs(1);

pub(super) fn start(shared: &Arc<Shared>, requests: mpsc::Receiver<Incoming>) {
    shared.runtime.spawn(follow_changes(shared.clone()));
    shared.runtime.spawn(serve_all(shared.clone(), requests));
}

/// Sends changed routes to the neighbours, and starts the direct dials for new relayed sessions.
async fn follow_changes(shared: Arc<Shared>) {
    let mut announced = Vec::new();
    loop {
        shared.circuits.changed.notified().await;
        let routes = shared.circuits.routes.lock().announcement();
        let has_changed = routes != announced;
        let frame = Frame::Routes(routes.clone());
        announced = routes;
        for session in shared.registry.all() {
            let is_new = session.is_new.swap(false, Relaxed);
            if is_new && session.is_relayed() {
                tokio::spawn(dial::replace_with_direct(shared.clone(), session));
            } else if (is_new || has_changed) && shared.options.relay && session.carries_circuits() {
                // A session that cannot send is closing.
                let _ = session.send(&frame);
            }
        }
        sleep(ANNOUNCE_INTERVAL).await;
    }
}

async fn serve_all(shared: Arc<Shared>, mut requests: mpsc::Receiver<Incoming>) {
    // Circuits get at most half of the file descriptors.
    let max = getrlimit(Resource::Nofile).current.map_or(MAX_CIRCUITS, |files| MAX_CIRCUITS.min(files / 4));
    let permits = Arc::new(Semaphore::new(max as usize));
    while let Some((session, seq, request)) = requests.recv().await {
        let shared = shared.clone();
        let permit = permits.clone().try_acquire_owned();
        tokio::spawn(async move {
            let result = match permit {
                Ok(_permit) => serve(&shared, &session, seq, request).await,
                Err(_) => {
                    let message = format!("a gateway carries {max} connections already: add gateways");
                    Err(Failure::new(FailureCode::Busy, message))
                }
            };
            if let Err(reason) = result {
                tracing::debug!(peer = %session.node.short(), %reason, "no circuit");
                // The neighbour ignores this if it has had a reply.
                let _ = session.send(&Frame::Reply { seq, reply: Err(reason) });
            }
        });
    }
}

async fn serve(
    shared: &Arc<Shared>,
    previous: &Session,
    seq: u64,
    request: CircuitRequest,
) -> Result<(), Failure> {
    let CircuitRequest { token, mut trail, route } = request;
    trail.push(previous.node);
    let accept_leg = async {
        let leg = Leg::new(&shared.circuits, previous, token);
        previous.send(&Frame::Reply { seq, reply: Ok(Vec::new()) }).map_err(Failure::unavailable)?;
        leg.connect().await.map_err(Failure::unavailable)
    };
    if route.is_empty() {
        let gateways: Vec<NodeId> = trail[1..].iter().rev().copied().collect();
        if gateways.is_empty() {
            return Err(Failure::invalid("a circuit needs a gateway"));
        }
        return accept::handle_circuit(shared, accept_leg.await?, previous.address, gateways)
            .await
            .map_err(Failure::unavailable);
    }
    if !shared.options.relay {
        return Err(Failure::denied("`net.relay` is off on a gateway"));
    }
    // Within a zone, a node that one member cannot dial is usually down. Further dials would only add load.
    if !shared.is_in_zone(&trail[0]) {
        dial::dial_exit(shared, &route).await;
    }
    let (mut outgoing, next) = circuit::extend(shared, &trail, &route).await.map_err(Failure::unavailable)?;
    let mut incoming = accept_leg.await?;
    let (from_previous, to_previous) = incoming.split();
    let (from_next, to_next) = outgoing.split();
    let both_directions = async {
        tokio::try_join!(
            forward(shared, from_previous, to_next, &next),
            forward(shared, from_next, to_previous, previous)
        )
    };
    let _holds = (previous.hold().await, next.hold().await);
    shared.counters.circuits.fetch_add(1, Relaxed);
    // The sessions detect a neighbour that has vanished or was revoked.
    tokio::select! {
        _ = both_directions => {}
        () = previous.closed() => {}
        () = next.closed() => {}
    }
    shared.counters.circuits.fetch_sub(1, Relaxed);
    Ok(())
}

/// Copies one direction of a circuit. Most circuits are idle sessions, which hold no buffer.
async fn forward(
    shared: &Shared,
    from: ReadHalf<'_>,
    mut to: WriteHalf<'_>,
    receiver: &Session,
) -> io::Result<()> {
    let mut sampled_at = Instant::now();
    loop {
        from.readable().await?;
        let mut buffer = Vec::with_capacity(BUFFER_BYTES);
        match from.try_read_buf(&mut buffer) {
            Ok(0) => return to.shutdown().await,
            Ok(bytes) => shared.counters.relayed_bytes.fetch_add(bytes as u64, Relaxed),
            Err(error) if error.kind() == ErrorKind::WouldBlock => continue,
            Err(error) => return Err(error),
        };
        to.write_all(&buffer).await?;
        if sampled_at.elapsed() >= LOSS_SAMPLE_INTERVAL {
            sampled_at = Instant::now();
            let stream: &TcpStream = to.as_ref();
            if let Some(loss_ppm) = velo_fabric::retransmitted_ppm(stream) {
                receiver.health.lock().relay_loss_ppm = Some(loss_ppm);
            }
        }
    }
}
