//! The messages with which a member passes an HTTP request on to another, since 0.17.0.

use serde::{Deserialize, Serialize};

/// The names and values of headers.
pub type Headers = Vec<(String, Vec<u8>)>;

/// One step of an exchange. The caller numbers its exchanges.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub enum Step {
    /// Starts the request.
    Open {
        /// The method.
        method: String,
        /// The path and the query.
        target: String,
        /// The headers.
        headers: Headers,
    },
    /// Answers [`Progress::WantsBody`].
    Body(Chunk),
    /// Waits briefly for more progress.
    Poll,
    /// Ends the exchange early.
    Close,
}

/// A part of a body.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct Chunk {
    /// The bytes, which may be none.
    #[serde(with = "serde_bytes")]
    pub bytes: Vec<u8>,
    /// Whether the body ends with them.
    pub is_last: bool,
}

/// The response to a [`Step`].
#[derive(Debug, Clone, Serialize, Deserialize)]
pub enum Progress {
    /// The handler is still working.
    Pending,
    /// The handler waits for the request's body.
    WantsBody,
    /// The status, the headers and the start of the response.
    Response(u16, Headers, Chunk),
    /// The next part of the response.
    Body(Chunk),
}
