//! The baseline for the packet fabric: the `tcp` fabric with one unencrypted stream.

use std::net::{TcpListener, TcpStream};
use std::sync::Arc;

use velo_fabric::tcp::{Tcp, TcpOptions, TcpPath};
use velo_object::NodeId;

use super::region::Region;
use super::sockets::Side;

/// Connects a server at `a` and a reader at `b`. The path has id 1 on both sides.
pub(super) fn pair(region: &Arc<Region>, a: Side<'_>, b: Side<'_>) -> anyhow::Result<(Tcp, Tcp)> {
    let listener = b.run(|| TcpListener::bind((b.ip, 0)))?;
    let address = listener.local_addr()?;
    let dialled = a.run(|| TcpStream::connect(address))?;
    let accepted = listener.accept()?.0;
    let fabric = |stream: TcpStream, peer: u8| {
        stream.set_nonblocking(true)?;
        let mut fabric = Tcp::new(TcpOptions::default(), region.clone())?;
        fabric.add_path(TcpPath { id: 1, peer: NodeId::from_bytes([peer; 32]), stream, tls: None })?;
        Ok::<_, anyhow::Error>(fabric)
    };
    Ok((fabric(dialled, 1)?, fabric(accepted, 2)?))
}
