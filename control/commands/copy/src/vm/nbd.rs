//! An NBD client that reads a dirty bitmap and the marked data from QEMU or `qemu-nbd`.
//!
//! It implements the fixed newstyle handshake, structured replies and two metadata contexts:
//! <https://github.com/NetworkBlockDevice/nbd/blob/master/doc/proto.md>

use std::fs::File;
use std::io::{ErrorKind, Read, Write};
use std::net::TcpStream;
use std::ops::Range;
use std::os::unix::net::UnixStream;
use std::time::{Duration, Instant};

use anyhow::{Context, bail, ensure};
use velo_files::extents::write_sparse;

/// Timeout of each read and write.
const TIMEOUT: Duration = Duration::from_secs(60);
/// Maximum time between the creation of a server's socket and its `listen`.
const LISTEN_TIMEOUT: Duration = Duration::from_secs(5);
/// Size of a read request.
const READ_BYTES: u64 = 1 << 20;
/// Range of a block status request.
const STATUS_BYTES: u64 = 1 << 30;
/// Maximum size of a reply.
const MAX_REPLY_BYTES: u32 = 16 << 20;

/// The metadata context that reports ranges of zeros.
const ALLOCATION: &str = "base:allocation";

const HANDSHAKE_MAGIC: [u8; 16] = *b"NBDMAGICIHAVEOPT";
const OPTION_MAGIC: [u8; 8] = *b"IHAVEOPT";
const OPTION_REPLY_MAGIC: u64 = 0x0003_e889_0455_65a9;
const REQUEST_MAGIC: u32 = 0x2560_9513;
const REPLY_MAGIC: u32 = 0x668e_33ef;

/// Protocol constants, named as in the specification.
mod number {
    pub const OPT_GO: u32 = 7;
    pub const OPT_STRUCTURED_REPLY: u32 = 8;
    pub const OPT_SET_META_CONTEXT: u32 = 10;
    pub const REP_ACK: u32 = 1;
    pub const REP_INFO: u32 = 3;
    pub const REP_META_CONTEXT: u32 = 4;
    pub const CMD_READ: u16 = 0;
    pub const CMD_DISC: u16 = 2;
    pub const CMD_BLOCK_STATUS: u16 = 7;
    pub const REPLY_OFFSET_DATA: u16 = 1;
    pub const REPLY_OFFSET_HOLE: u16 = 2;
    pub const REPLY_BLOCK_STATUS: u16 = 5;
    pub const STATE_DIRTY: u32 = 1;
    pub const STATE_ZERO: u32 = 2;
}

/// The address of an export: `nbd+unix:///EXPORT?socket=PATH` or `nbd://HOST[:PORT]/EXPORT`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Uri {
    server: Server,
    export: String,
}

#[derive(Debug, Clone, PartialEq, Eq)]
enum Server {
    Unix(String),
    Tcp(String),
}

impl Uri {
    pub fn parse(text: &str) -> Option<Self> {
        if let Some(rest) = text.strip_prefix("nbd+unix://") {
            let (export, socket) = rest.split_once("?socket=")?;
            let export = export.trim_start_matches('/');
            let server = Server::Unix(socket.to_owned());
            return Some(Self { server, export: export.to_owned() });
        }
        let (host, export) = text.strip_prefix("nbd://")?.split_once('/')?;
        let bare = host.rsplit_once(']').map_or(host, |(_, port)| port);
        let host = if bare.contains(':') { host.to_owned() } else { format!("{host}:10809") };
        Some(Self { server: Server::Tcp(host), export: export.to_owned() })
    }
}

/// Connects, and retries while a new server does not listen yet.
fn connect(path: &str) -> std::io::Result<UnixStream> {
    let started = Instant::now();
    loop {
        match UnixStream::connect(path) {
            Err(error)
                if error.kind() == ErrorKind::ConnectionRefused && started.elapsed() < LISTEN_TIMEOUT =>
            {
                std::thread::sleep(Duration::from_millis(10));
            }
            connected => return connected,
        }
    }
}

trait Stream: Read + Write {}
impl<T: Read + Write> Stream for T {}

/// An export that is read, with one of its bitmaps.
pub struct Export {
    stream: Box<dyn Stream>,
    size_bytes: u64,
    /// The ids that the server has given to the metadata contexts.
    bitmap: Option<u32>,
    allocation: Option<u32>,
}

impl Export {
    /// Connects, and asks for the bitmap.
    pub fn open(uri: &Uri, bitmap: &str) -> anyhow::Result<Self> {
        let stream: Box<dyn Stream> = match &uri.server {
            Server::Unix(path) => {
                let stream = connect(path).with_context(|| format!("no NBD server at {path}"))?;
                stream.set_read_timeout(Some(TIMEOUT))?;
                stream.set_write_timeout(Some(TIMEOUT))?;
                Box::new(stream)
            }
            Server::Tcp(host) => {
                let stream = TcpStream::connect(host).with_context(|| format!("no NBD server at {host}"))?;
                stream.set_read_timeout(Some(TIMEOUT))?;
                stream.set_write_timeout(Some(TIMEOUT))?;
                Box::new(stream)
            }
        };
        let mut export = Self { stream, size_bytes: 0, bitmap: None, allocation: None };
        export.handshake(&uri.export, bitmap).context("the NBD server")?;
        Ok(export)
    }

    /// The size of the disk.
    pub fn size_bytes(&self) -> u64 {
        self.size_bytes
    }

    /// Returns the dirty ranges in ascending order.
    pub fn dirty(&mut self) -> anyhow::Result<Vec<Range<u64>>> {
        self.ranges_with_flag(self.bitmap, number::STATE_DIRTY)
    }

    /// The ranges that are known to read as zeros, in ascending order.
    pub fn zeros(&mut self) -> anyhow::Result<Vec<Range<u64>>> {
        self.ranges_with_flag(self.allocation, number::STATE_ZERO)
    }

    /// The ranges that have `flag` in a metadata context.
    fn ranges_with_flag(&mut self, context: Option<u32>, flag: u32) -> anyhow::Result<Vec<Range<u64>>> {
        let mut ranges: Vec<Range<u64>> = Vec::new();
        let mut at = 0;
        let size_bytes = self.size_bytes;
        while at < size_bytes {
            let len = STATUS_BYTES.min(size_bytes - at);
            let start_offset = at;
            self.request(number::CMD_BLOCK_STATUS, at, len as u32, |kind, payload| {
                ensure!(
                    kind == number::REPLY_BLOCK_STATUS && payload.len() >= 4,
                    "invalid block status reply"
                );
                if Some(read_be_u32(payload)) != context {
                    return Ok(());
                }
                for extent in payload[4..].as_chunks::<8>().0 {
                    let end = size_bytes.min(at + u64::from(read_be_u32(extent)));
                    if read_be_u32(&extent[4..]) & flag != 0 {
                        match ranges.last_mut().filter(|last| last.end == at) {
                            Some(last) => last.end = end,
                            None => ranges.push(at..end),
                        }
                    }
                    at = end;
                }
                Ok(())
            })?;
            ensure!(at > start_offset, "the NBD server reported no extents after byte {at}");
        }
        Ok(ranges)
    }

    /// Copies a range into a hole at the same offset of a file. `step` receives the progress, and may abort.
    pub fn copy(
        &mut self,
        range: &Range<u64>,
        to: &File,
        mut step: impl FnMut(u64) -> anyhow::Result<()>,
    ) -> anyhow::Result<()> {
        let mut buffer = vec![0; READ_BYTES.min(range.end - range.start) as usize];
        for at in (range.start..range.end).step_by(READ_BYTES as usize) {
            let part = &mut buffer[..READ_BYTES.min(range.end - at) as usize];
            self.read(at, part)?;
            write_sparse(to, part, at)
                .context("cannot write a temporary file: set TMPDIR to a larger disk")?;
            step(part.len() as u64)?;
        }
        Ok(())
    }

    pub fn read(&mut self, at: u64, to: &mut [u8]) -> anyhow::Result<()> {
        let mut missing = to.len();
        self.request(number::CMD_READ, at, to.len() as u32, |kind, payload| {
            let (offset, rest) = payload.split_first_chunk().context("truncated read reply")?;
            let offset = usize::try_from(u64::from_be_bytes(*offset).wrapping_sub(at)).unwrap_or(usize::MAX);
            let len = match kind {
                number::REPLY_OFFSET_DATA => rest.len(),
                number::REPLY_OFFSET_HOLE if rest.len() == 4 => read_be_u32(rest) as usize,
                _ => bail!("unexpected read reply type {kind}"),
            };
            let part = to
                .get_mut(offset..offset.saturating_add(len))
                .context("read reply outside the requested range")?;
            match kind {
                number::REPLY_OFFSET_DATA => part.copy_from_slice(rest),
                _ => part.fill(0),
            }
            missing = missing.saturating_sub(len);
            Ok(())
        })?;
        ensure!(missing == 0, "{missing} bytes are missing from byte {at} on");
        Ok(())
    }

    fn handshake(&mut self, export: &str, bitmap: &str) -> anyhow::Result<()> {
        let hello: [u8; 18] = self.read_array()?;
        ensure!(hello[..16] == HANDSHAKE_MAGIC && hello[17] & 1 == 1, "uses an unsupported NBD protocol");
        // Accept the flags FIXED_NEWSTYLE and NO_ZEROES if the server offers them.
        self.stream.write_all(&u32::from(hello[17] & 3).to_be_bytes())?;
        self.negotiate_option(number::OPT_STRUCTURED_REPLY, &[], |_, _| Ok(()))?;
        let context = format!("qemu:dirty-bitmap:{bitmap}");
        let query = [
            encode_string(export),
            2u32.to_be_bytes().to_vec(),
            encode_string(&context),
            encode_string(ALLOCATION),
        ]
        .concat();
        let mut contexts = Vec::new();
        self.negotiate_option(number::OPT_SET_META_CONTEXT, &query, |kind, data| {
            if kind == number::REP_META_CONTEXT && data.len() >= 4 {
                contexts.push((read_be_u32(data), data[4..].to_vec()));
            }
            Ok(())
        })?;
        let id =
            |wanted: &str| contexts.iter().find(|(_, name)| name == wanted.as_bytes()).map(|(id, _)| *id);
        (self.bitmap, self.allocation) = (id(&context), id(ALLOCATION));
        ensure!(self.bitmap.is_some(), "exports no dirty bitmap {bitmap}");
        ensure!(self.allocation.is_some(), "does not offer {ALLOCATION}: put the image without --bitmap");
        let mut size = None;
        self.negotiate_option(
            number::OPT_GO,
            &[encode_string(export), vec![0; 2]].concat(),
            |kind, data| {
                // Information of kind 0: the size, and flags.
                if kind == number::REP_INFO && data.len() >= 10 && data[..2] == [0, 0] {
                    size = Some(u64::from_be_bytes(data[2..10].try_into().expect("8 bytes")));
                }
                Ok(())
            },
        )?;
        self.size_bytes = size.context("does not report the disk size")?;
        Ok(())
    }

    /// Sends an option, and passes each reply to the callback.
    fn negotiate_option(
        &mut self,
        option: u32,
        data: &[u8],
        mut on_reply: impl FnMut(u32, &[u8]) -> anyhow::Result<()>,
    ) -> anyhow::Result<()> {
        let head = [&OPTION_MAGIC[..], &option.to_be_bytes(), &(data.len() as u32).to_be_bytes()].concat();
        self.stream.write_all(&[&head, data].concat())?;
        loop {
            let head: [u8; 20] = self.read_array()?;
            ensure!(head[..8] == OPTION_REPLY_MAGIC.to_be_bytes(), "uses an unsupported NBD protocol");
            let kind = read_be_u32(&head[12..]);
            let data = self.read_payload(read_be_u32(&head[16..]))?;
            match kind {
                number::REP_ACK => return Ok(()),
                // Errors have the highest bit.
                kind if kind >> 31 == 1 => bail!("refuses: {}", String::from_utf8_lossy(&data)),
                kind => on_reply(kind, &data)?,
            }
        }
    }

    /// Sends a request, and passes each chunk of the reply to the callback.
    fn request(
        &mut self,
        kind: u16,
        at: u64,
        bytes: u32,
        mut on_chunk: impl FnMut(u16, &[u8]) -> anyhow::Result<()>,
    ) -> anyhow::Result<()> {
        self.stream.write_all(&request(kind, at, bytes))?;
        loop {
            let head: [u8; 20] = self.read_array()?;
            ensure!(read_be_u32(&head) == REPLY_MAGIC, "the NBD server sent a malformed reply");
            let flags = head[5];
            let kind = u16::from_be_bytes([head[6], head[7]]);
            let payload = self.read_payload(read_be_u32(&head[16..]))?;
            // Error types have the highest bit set. The payload is a code and a length-prefixed message.
            if kind >> 15 == 1 {
                let message = payload.get(6..).unwrap_or_default();
                bail!("the NBD server reported an error: {}", String::from_utf8_lossy(message));
            }
            if kind != 0 {
                on_chunk(kind, &payload).context("the NBD server")?;
            }
            if flags & 1 == 1 {
                return Ok(());
            }
        }
    }

    fn read_payload(&mut self, bytes: u32) -> anyhow::Result<Vec<u8>> {
        ensure!(bytes <= MAX_REPLY_BYTES, "the NBD server sent an oversized reply of {bytes} bytes");
        let mut payload = vec![0; bytes as usize];
        self.stream.read_exact(&mut payload).context("the NBD server closed the connection")?;
        Ok(payload)
    }

    fn read_array<const N: usize>(&mut self) -> anyhow::Result<[u8; N]> {
        let mut bytes = [0; N];
        self.stream.read_exact(&mut bytes).context("the NBD server closed the connection")?;
        Ok(bytes)
    }
}

impl Drop for Export {
    fn drop(&mut self) {
        let _ = self.stream.write_all(&request(number::CMD_DISC, 0, 0));
    }
}

fn request(kind: u16, at: u64, bytes: u32) -> Vec<u8> {
    // No flags are set. The cookie is zero, because only one request is in flight.
    let mut request = [&REQUEST_MAGIC.to_be_bytes()[..], &[0; 2], &kind.to_be_bytes(), &[0; 8]].concat();
    request.extend_from_slice(&at.to_be_bytes());
    request.extend_from_slice(&bytes.to_be_bytes());
    request
}

fn encode_string(text: &str) -> Vec<u8> {
    [&(text.len() as u32).to_be_bytes()[..], text.as_bytes()].concat()
}

/// Decodes the first 4 bytes as a big-endian number.
fn read_be_u32(bytes: &[u8]) -> u32 {
    u32::from_be_bytes(bytes[..4].try_into().expect("4 bytes"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn uris_are_parsed() {
        let unix = |socket: &str| Server::Unix(socket.to_owned());
        let tcp = |host: &str| Server::Tcp(host.to_owned());
        for (text, server, export) in [
            ("nbd+unix:///disk?socket=/run/a b", unix("/run/a b"), "disk"),
            ("nbd+unix://?socket=s", unix("s"), ""),
            ("nbd://host/a/b", tcp("host:10809"), "a/b"),
            ("nbd://[::1]:7/", tcp("[::1]:7"), ""),
            ("nbd://[::1]/", tcp("[::1]:10809"), ""),
        ] {
            assert_eq!(Uri::parse(text), Some(Uri { server, export: export.to_owned() }), "{text}");
        }
        assert!(
            ["disk.raw", "nbd:unix:x", "nbd+unix:///disk", "nbd://host"]
                .iter()
                .all(|t| Uri::parse(t).is_none())
        );
    }

    #[test]
    fn an_invalid_handshake_is_an_error() {
        for response in
            [&b"NBDMAGICIHAVEOPT\0\x03nonsense that is long enough"[..], b"HTTP/1.1 400", &HANDSHAKE_MAGIC]
        {
            let (ours, mut theirs) = UnixStream::pair().expect("a pair");
            theirs.write_all(response).expect("write succeeds");
            theirs.shutdown(std::net::Shutdown::Write).expect("shutdown succeeds");
            let mut export = Export { stream: Box::new(ours), size_bytes: 0, bitmap: None, allocation: None };
            assert!(export.handshake("disk", "bitmap").is_err());
        }
    }
}
