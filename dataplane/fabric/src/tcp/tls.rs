//! Extracts the keys of a data stream from a completed rustls handshake.

use std::fmt;

use rustls::ConnectionTrafficSecrets;

/// An error of [`TlsKeys::extract`].
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum TlsError {
    /// The handshake is incomplete or not flushed.
    #[error("the handshake is incomplete: finish and flush it before extracting the keys")]
    NotFinished,
    /// Application data arrived together with the handshake.
    #[error("the peer sent data before this side's HELLO")]
    EarlyData,
    /// Not TLS 1.3.
    #[error("data streams need TLS 1.3")]
    Version,
    /// The cipher suite is not supported.
    #[error("data streams do not support this cipher suite")]
    Suite,
    /// An error of rustls.
    #[error("cannot extract the keys of a data stream: {0}")]
    Rustls(#[from] rustls::Error),
}

/// The keys of a TLS 1.3 connection after its handshake, with which a [`Tcp`](super::Tcp) seals and opens
/// records itself.
#[derive(Debug)]
pub struct TlsKeys {
    pub(crate) is_client: bool,
    pub(crate) send: DirectionKeys,
    pub(crate) receive: DirectionKeys,
}

pub(crate) struct DirectionKeys {
    pub(crate) sequence: u64,
    pub(crate) secrets: ConnectionTrafficSecrets,
    /// The secret from which later keys of this direction are derived.
    pub(crate) update_secret: [u8; 32],
}

impl fmt::Debug for DirectionKeys {
    /// Omits the secrets.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("DirectionKeys").field("sequence", &self.sequence).finish_non_exhaustive()
    }
}

/// Configures a server for [`TlsKeys::extract`].
pub fn prepare_server(config: &mut rustls::ServerConfig) {
    config.enable_secret_extraction = true;
    // A ticket would be a record that arrives after the client has taken its keys; data streams are not
    // resumed.
    config.send_tls13_tickets = 0;
}

/// Configures a client for [`TlsKeys::extract`].
pub fn prepare_client(config: &mut rustls::ClientConfig) {
    config.enable_secret_extraction = true;
}

impl TlsKeys {
    /// Extracts the keys of a connection. The handshake must be complete and flushed, no data may have
    /// arrived since, and the configuration must come from [`prepare_server`] or [`prepare_client`].
    ///
    /// With tokio-rustls, await `connect` or `accept` and then `flush`, and pass `stream.into_inner().1`.
    ///
    /// # Errors
    /// [`TlsError`].
    pub fn extract(mut connection: rustls::Connection) -> Result<Self, TlsError> {
        if connection.is_handshaking() || connection.wants_write() {
            return Err(TlsError::NotFinished);
        }
        if connection.protocol_version() != Some(rustls::ProtocolVersion::TLSv1_3) {
            return Err(TlsError::Version);
        }
        let state = connection.process_new_packets()?;
        if state.plaintext_bytes_to_read() > 0 {
            return Err(TlsError::EarlyData);
        }
        let client = matches!(connection, rustls::Connection::Client(_));
        let label = |from_client: bool| -> &'static [u8] {
            if from_client {
                b"EXPORTER-velo-data/1 client updates"
            } else {
                b"EXPORTER-velo-data/1 server updates"
            }
        };
        let send_updates = connection.export_keying_material([0; 32], label(client), None)?;
        let receive_updates = connection.export_keying_material([0; 32], label(!client), None)?;
        let secrets = connection.dangerous_extract_secrets()?;
        let keys = |(sequence, secrets), update_secret| DirectionKeys { sequence, secrets, update_secret };
        Ok(Self {
            is_client: client,
            send: keys(secrets.tx, send_updates),
            receive: keys(secrets.rx, receive_updates),
        })
    }
}
