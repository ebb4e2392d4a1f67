//! The connection on which velod forwards calls from other nodes ([`Request::Serve`](crate::Request::Serve)).

use parking_lot::Mutex;
use velo_object::Failure;

use std::sync::Arc;

use crate::client::unexpected;
use crate::{Caller, Client, ClientError, Connection, Request, Response};

/// A call from another node.
#[derive(Debug)]
pub struct Call {
    /// The call id to pass to [`Responder::respond`].
    pub call: u64,
    /// The sender.
    pub from: Caller,
    /// The encoded request.
    pub payload: Vec<u8>,
}

/// Receives calls.
#[derive(Debug)]
pub struct Calls(Connection);

/// Responds to calls from any thread, in any order.
#[derive(Debug, Clone)]
pub struct Responder(Arc<Mutex<Connection>>);

impl Client {
    /// Dedicates this connection to calls from other nodes. velod closes the previous such connection.
    ///
    /// # Errors
    /// [`ClientError`].
    pub fn serve(mut self) -> Result<(Calls, Responder), ClientError> {
        match self.call(&Request::Serve, &[])?.0 {
            Response::Done => {}
            other => return Err(unexpected(other)),
        }
        let response_connection = self.connection.try_clone()?;
        Ok((Calls(self.connection), Responder(Arc::new(Mutex::new(response_connection)))))
    }
}

impl Calls {
    /// Waits for the next call.
    ///
    /// # Errors
    /// [`ClientError::Frame`] when velod has gone away.
    pub fn next_call(&mut self) -> Result<Call, ClientError> {
        match self.0.receive_response(None)?.0 {
            Response::Incoming { call, from, payload } => Ok(Call { call, from, payload }),
            other => Err(unexpected(other)),
        }
    }

    /// Returns a function that closes the connection, which interrupts [`Calls::next_call`].
    ///
    /// # Errors
    /// Fails if the socket cannot be cloned.
    pub fn closer(&self) -> std::io::Result<impl FnOnce() + Send + 'static> {
        let stream = self.0.stream().try_clone()?;
        Ok(move || {
            let _ = stream.shutdown(std::net::Shutdown::Both);
        })
    }
}

impl Responder {
    /// Completes a call with a response or a refusal.
    ///
    /// # Errors
    /// [`ClientError::Frame`].
    pub fn respond(&self, call: u64, reply: Result<Vec<u8>, Failure>) -> Result<(), ClientError> {
        let mut connection = self.0.lock();
        Ok(connection.send_request(&Request::Respond { call, reply }, &[])?)
    }
}
