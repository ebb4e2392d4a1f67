//! Reads of content through the HTTP API of a node.

use std::io::{self, BufRead as _, BufReader, Read as _, Write as _};
use std::net::TcpStream;

use velo_tests::TIMEOUT;

use super::world::World;

/// Requests `path` from the byte `offset` on, and closes the connection after at most `limit` bytes. A fault
/// can cut the body short.
pub fn read(
    world: &World,
    node_index: usize,
    path: &str,
    offset: usize,
    limit: usize,
) -> io::Result<Vec<u8>> {
    let node = &world.nodes()[node_index];
    let address = node.http().ok_or_else(|| io::Error::other("velo-control does not run"))?;
    let mut stream = world.hub.ends[node_index].run(|| TcpStream::connect(address))?;
    stream.set_read_timeout(Some(TIMEOUT))?;
    let range = if offset == 0 { String::new() } else { format!("Range: bytes={offset}-\r\n") };
    let head = format!("Host: {address}\r\nAuthorization: Bearer {}\r\nConnection: close\r\n", node.token());
    stream.write_all(format!("GET {path} HTTP/1.1\r\n{head}{range}\r\n").as_bytes())?;

    let mut response = BufReader::new(stream);
    let mut head = String::new();
    while !head.ends_with("\r\n\r\n") {
        if response.read_line(&mut head)? == 0 {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
    }
    let mut body = Vec::new();
    if !head.starts_with(if offset == 0 { "HTTP/1.1 200" } else { "HTTP/1.1 206" }) {
        response.read_to_end(&mut body)?;
        let status = head.lines().next().unwrap_or_default();
        return Err(io::Error::other(format!("{status}: {}", String::from_utf8_lossy(&body))));
    }
    // The caller also compares the bytes that arrived before an error.
    let _ = response.take(limit as u64).read_to_end(&mut body);
    Ok(body)
}
