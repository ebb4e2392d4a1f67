//! The connection that forwards calls from other nodes to velo-control, and receives the responses.

use std::collections::HashMap;
use std::net::Shutdown;
use std::os::unix::net::UnixStream;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc::{SyncSender, sync_channel};
use std::thread::Builder;

use parking_lot::Mutex;
use tokio::sync::oneshot;
use velo_object::Failure;
use velo_socket::{Caller, Connection, Request, Response};

use super::Context;
use crate::session::{CallReply, Sessions};

/// Maximum number of calls that wait for a response.
const MAX_CALLS: usize = 1024;
/// Maximum number of calls that wait to be sent to velo-control.
const MAX_QUEUED_CALLS: usize = 64;

/// The connection that currently receives calls.
#[derive(Debug, Default)]
pub(crate) struct CallForwarder {
    current_connection: Mutex<Option<(u64, UnixStream)>>,
    next_connection_id: AtomicU64,
}

struct PendingCalls {
    waiting: Mutex<HashMap<u64, oneshot::Sender<CallReply>>>,
    next_call_id: AtomicU64,
    queue: SyncSender<Response>,
}

impl PendingCalls {
    fn forward_call(&self, from: Caller, payload: Vec<u8>, reply: oneshot::Sender<CallReply>) {
        let call = self.next_call_id.fetch_add(1, Ordering::Relaxed);
        {
            let mut waiting = self.waiting.lock();
            if waiting.len() >= MAX_CALLS {
                // Drop the calls whose senders no longer wait.
                waiting.retain(|_, reply| !reply.is_closed());
            }
            if waiting.len() >= MAX_CALLS {
                let _ = reply.send(Err(Failure::busy("velo-control is busy on that node")));
                return;
            }
            waiting.insert(call, reply);
        }
        if self.queue.try_send(Response::Incoming { call, from, payload }).is_err()
            && let Some(reply) = self.waiting.lock().remove(&call)
        {
            let _ = reply.send(Err(Failure::busy("velo-control is busy on that node")));
        }
    }
}

impl CallForwarder {
    /// Closes the current connection.
    pub(super) fn close(&self, sessions: &Sessions) {
        let mut current = self.current_connection.lock();
        if let Some((_, stream)) = current.take() {
            sessions.set_call_handler(None);
            let _ = stream.shutdown(Shutdown::Both);
        }
    }

    fn register(&self, sessions: &Sessions, stream: UnixStream, pending: &Arc<PendingCalls>) -> u64 {
        let connection_id = self.next_connection_id.fetch_add(1, Ordering::Relaxed);
        let mut current = self.current_connection.lock();
        if let Some((_, old)) = current.replace((connection_id, stream)) {
            let _ = old.shutdown(Shutdown::Both);
        }
        let pending = pending.clone();
        sessions.set_call_handler(Some(Arc::new(move |from, payload, reply| {
            pending.forward_call(from, payload, reply);
        })));
        connection_id
    }

    fn unregister(&self, sessions: &Sessions, connection_id: u64) {
        let mut current = self.current_connection.lock();
        if current.as_ref().is_some_and(|(id, _)| *id == connection_id) {
            *current = None;
            sessions.set_call_handler(None);
        }
    }
}

/// Runs until the connection closes. This thread reads responses, and a second thread writes calls.
pub(super) fn serve(context: &Context, mut connection: Connection) {
    let (Ok(mut writer), Ok(stream)) = (connection.try_clone(), connection.stream().try_clone()) else {
        return;
    };
    let Ok(shutdown_handle) = stream.try_clone() else { return };
    let (queue, calls) = sync_channel(MAX_QUEUED_CALLS);
    let pending =
        Arc::new(PendingCalls { waiting: Mutex::default(), next_call_id: AtomicU64::new(1), queue });
    let connection_id = context.call_forwarder.register(&context.sessions, stream, &pending);
    // The handler is installed before this acknowledgement, and calls are sent only after it.
    let started = writer.send_response(&Response::Done, &[]);
    let write = move || {
        while let Ok(call) = calls.recv() {
            if writer.send_response(&call, &[]).is_err() {
                let _ = shutdown_handle.shutdown(Shutdown::Both);
                return;
            }
        }
    };
    let spawned = started.is_ok() && Builder::new().name("velod-calls".to_owned()).spawn(write).is_ok();
    if spawned {
        read_responses(&mut connection, &pending);
    }
    context.call_forwarder.unregister(&context.sessions, connection_id);
    pending.waiting.lock().clear();
}

fn read_responses(connection: &mut Connection, pending: &PendingCalls) {
    loop {
        match connection.receive_request(None) {
            Ok((Request::Respond { call, reply }, _)) => {
                if let Some(waiting) = pending.waiting.lock().remove(&call) {
                    let _ = waiting.send(reply);
                }
            }
            Ok(_) => {
                tracing::warn!("unexpected request from velo-control on the response connection");
                return;
            }
            Err(_) => return,
        }
    }
}
