//! A minimal HTTP/2 server for gRPC over a Unix socket.
//!
//! kubelet sends the socket path as `:authority`. Common server libraries reject that as invalid, so this
//! server exists and ignores the header.

use std::collections::BTreeMap;
use std::io::{self, Read as _, Write as _};
use std::os::unix::net::UnixStream;
use std::sync::Arc;

use loona_hpack::{Decoder, Encoder};
use parking_lot::{Condvar, Mutex};

use crate::grpc::{self, Status};

/// The client connection preface.
const PREFACE: &[u8; 24] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";
const FRAME_HEADER_BYTES: usize = 9;
/// The default `SETTINGS_MAX_FRAME_SIZE`.
const MAX_FRAME_BYTES: usize = 16 << 10;
const MAX_HEADER_BYTES: usize = 64 << 10;
/// Maximum number of partly received requests per connection.
const MAX_CALLS: usize = 64;
/// Initial size of the connection's flow-control window.
const INITIAL_WINDOW_BYTES: i64 = 65_535;

/// Frame types.
mod kind {
    pub(super) const DATA: u8 = 0;
    pub(super) const HEADERS: u8 = 1;
    pub(super) const RESET: u8 = 3;
    pub(super) const SETTINGS: u8 = 4;
    pub(super) const PING: u8 = 6;
    pub(super) const WINDOW_UPDATE: u8 = 8;
    pub(super) const CONTINUATION: u8 = 9;
}

/// Flag of DATA and HEADERS frames.
const END_STREAM: u8 = 1;
/// Flag of SETTINGS and PING frames.
const ACK: u8 = 1;
const END_HEADERS: u8 = 4;
const PADDED: u8 = 8;
const PRIORITY: u8 = 32;

struct Frame {
    kind: u8,
    flags: u8,
    stream: u32,
    payload: Vec<u8>,
}

impl Frame {
    fn read(from: &mut impl io::Read) -> io::Result<Self> {
        let mut head = [0; FRAME_HEADER_BYTES];
        from.read_exact(&mut head)?;
        let size = u32::from_be_bytes([0, head[0], head[1], head[2]]) as usize;
        if size > MAX_FRAME_BYTES {
            return Err(invalid("frame exceeds the maximum size"));
        }
        let mut payload = vec![0; size];
        from.read_exact(&mut payload)?;
        let stream = u32::from_be_bytes([head[5], head[6], head[7], head[8]]) & !(1 << 31);
        Ok(Self { kind: head[3], flags: head[4], stream, payload })
    }

    fn has_flag(&self, flag: u8) -> bool {
        self.flags & flag != 0
    }

    /// Returns the payload without padding and priority fields.
    fn content(&self) -> io::Result<&[u8]> {
        let mut content = &self.payload[..];
        if self.has_flag(PADDED) {
            let (&padding, rest) = content.split_first().ok_or_else(|| invalid("missing pad length"))?;
            let size = rest.len().checked_sub(padding.into());
            content = &rest[..size.ok_or_else(|| invalid("padding exceeds the frame payload"))?];
        }
        if self.kind == kind::HEADERS && self.has_flag(PRIORITY) {
            content = content.get(5..).ok_or_else(|| invalid("a frame is too short"))?;
        }
        Ok(content)
    }
}

fn invalid(reason: &str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, reason)
}

/// The sending side of a connection.
struct Sender {
    state: Mutex<SendState>,
    /// Notified when the window grows or the connection ends.
    window_changed: Condvar,
}

struct SendState {
    stream: UnixStream,
    headers: Encoder<'static>,
    window: i64,
    ended: bool,
}

impl SendState {
    fn write_frame(&mut self, kind: u8, flags: u8, stream: u32, payload: &[u8]) -> io::Result<()> {
        let size = u32::try_from(payload.len()).map_err(|_| invalid("a response is too long"))?;
        let mut frame = Vec::with_capacity(FRAME_HEADER_BYTES + payload.len());
        frame.extend_from_slice(&size.to_be_bytes()[1..]);
        frame.extend([kind, flags]);
        frame.extend(stream.to_be_bytes());
        frame.extend_from_slice(payload);
        self.stream.write_all(&frame)
    }

    fn headers(&mut self, flags: u8, stream: u32, headers: &[(&str, &str)]) -> io::Result<()> {
        let headers = headers.iter().map(|(name, value)| (name.as_bytes(), value.as_bytes()));
        let block = self.headers.encode(headers);
        self.write_frame(kind::HEADERS, flags | END_HEADERS, stream, &block)
    }
}

impl Sender {
    fn update(&self, change: impl FnOnce(&mut SendState)) {
        change(&mut self.state.lock());
        self.window_changed.notify_all();
    }

    fn respond(&self, stream: u32, response: Result<Vec<u8>, Status>) -> io::Result<()> {
        let head = [(":status", "200"), ("content-type", "application/grpc")];
        let message = match response {
            Ok(message) => grpc::add_length_prefix(&message),
            Err(status) => {
                let (code, reason) = status.headers();
                let all = [&head[..], &[("grpc-status", &*code), ("grpc-message", &*reason)]].concat();
                return self.state.lock().headers(END_STREAM, stream, &all);
            }
        };
        let size = message.len() as i64;
        let mut send_state = self.state.lock();
        while send_state.window < size && !send_state.ended {
            self.window_changed.wait(&mut send_state);
        }
        send_state.window -= size;
        send_state.headers(0, stream, &head)?;
        send_state.write_frame(kind::DATA, 0, stream, &message)?;
        send_state.headers(END_STREAM, stream, &[("grpc-status", "0")])
    }
}

/// A call that is being received.
#[derive(Default)]
struct Call {
    path: String,
    body: Vec<u8>,
}

/// Serves a connection until it ends. `handler` runs on a new thread for each call, and finishes even if the
/// caller has gone.
pub(crate) fn serve(
    mut stream: UnixStream,
    handler: impl Fn(&str, &[u8]) -> Result<Vec<u8>, Status> + Clone + Send + 'static,
) -> io::Result<()> {
    let mut preface = [0; PREFACE.len()];
    stream.read_exact(&mut preface)?;
    if preface != *PREFACE {
        return Err(invalid("the client sent no HTTP/2 preface"));
    }
    let send_state = SendState {
        stream: stream.try_clone()?,
        headers: Encoder::new(),
        window: INITIAL_WINDOW_BYTES,
        ended: false,
    };
    let sender = Arc::new(Sender { state: Mutex::new(send_state), window_changed: Condvar::new() });
    sender.state.lock().write_frame(kind::SETTINGS, 0, 0, &[])?;
    let received = receive(&mut stream, &sender, handler);
    sender.update(|send_state| send_state.ended = true);
    match received {
        Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => Ok(()),
        ended => ended,
    }
}

fn receive(
    stream: &mut UnixStream,
    sender: &Arc<Sender>,
    handler: impl Fn(&str, &[u8]) -> Result<Vec<u8>, Status> + Clone + Send + 'static,
) -> io::Result<()> {
    let mut decoder = Decoder::new();
    let mut calls: BTreeMap<u32, Call> = BTreeMap::new();
    loop {
        let frame = Frame::read(stream)?;
        match frame.kind {
            kind::HEADERS => {
                let path = decode_path(&mut decoder, &read_header_block(stream, &frame)?)?;
                if calls.len() >= MAX_CALLS {
                    return Err(invalid("too many concurrent calls"));
                }
                // Trailers are ignored.
                calls.entry(frame.stream).or_insert_with(|| Call { path, ..Call::default() });
            }
            kind::DATA => {
                let size = frame.payload.len() as u32;
                if size > 0 {
                    let mut send_state = sender.state.lock();
                    for stream in [0, frame.stream] {
                        send_state.write_frame(kind::WINDOW_UPDATE, 0, stream, &size.to_be_bytes())?;
                    }
                }
                let Some(call) = calls.get_mut(&frame.stream) else { continue };
                call.body.extend_from_slice(frame.content()?);
                if call.body.len() > grpc::MAX_REQUEST_BYTES {
                    return Err(invalid("request body is too large"));
                }
            }
            kind::RESET => _ = calls.remove(&frame.stream),
            kind::SETTINGS if !frame.has_flag(ACK) => {
                sender.state.lock().write_frame(kind::SETTINGS, ACK, 0, &[])?
            }
            kind::PING if !frame.has_flag(ACK) => {
                sender.state.lock().write_frame(kind::PING, ACK, 0, &frame.payload)?
            }
            kind::WINDOW_UPDATE if frame.stream == 0 => {
                let increment =
                    frame.payload.first_chunk().map_or(0, |increment| u32::from_be_bytes(*increment));
                sender.update(|send_state| send_state.window += i64::from(increment));
            }
            _ => {}
        }
        let is_last = matches!(frame.kind, kind::HEADERS | kind::DATA) && frame.has_flag(END_STREAM);
        if let Some(call) = is_last.then(|| calls.remove(&frame.stream)).flatten() {
            let sender = Arc::clone(sender);
            let handler = handler.clone();
            std::thread::Builder::new().name("velo-csi-call".to_owned()).spawn(move || {
                if let Err(error) = sender.respond(frame.stream, handler(&call.path, &call.body)) {
                    tracing::debug!(%error, call.path, "cannot send a response");
                }
            })?;
        }
    }
}

/// Reads a header block, including its CONTINUATION frames.
fn read_header_block(stream: &mut impl io::Read, first: &Frame) -> io::Result<Vec<u8>> {
    let mut block = first.content()?.to_vec();
    let mut is_last = first.has_flag(END_HEADERS);
    while !is_last {
        let next = Frame::read(stream)?;
        if next.kind != kind::CONTINUATION || next.stream != first.stream {
            return Err(invalid("expected a CONTINUATION frame"));
        }
        block.extend_from_slice(&next.payload);
        if block.len() > MAX_HEADER_BYTES {
            return Err(invalid("headers are too long"));
        }
        is_last = next.has_flag(END_HEADERS);
    }
    Ok(block)
}

/// Decodes a header block and returns `:path`, or an empty string.
fn decode_path(decoder: &mut Decoder<'_>, block: &[u8]) -> io::Result<String> {
    let headers =
        decoder.decode(block).map_err(|error| invalid(&format!("cannot decode the headers: {error:?}")))?;
    let path = headers.into_iter().find(|(name, _)| **name == *b":path").map(|(_, value)| value);
    Ok(String::from_utf8_lossy(&path.unwrap_or_default()).into_owned())
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::Code;

    /// Sends `bytes` after the preface, and returns all output of the server.
    fn exchange(bytes: &[u8]) -> Vec<u8> {
        let (mut client, server) = UnixStream::pair().expect("a connection");
        let serving = std::thread::spawn(move || {
            serve(server, |path, body| match path {
                "/echo" => Ok(body.to_vec()),
                other => Err(Status::new(Code::NotFound, other)),
            })
        });
        client.write_all(PREFACE).and_then(|()| client.write_all(bytes)).expect("sent");
        client.shutdown(std::net::Shutdown::Write).expect("shutdown");
        let mut response = Vec::new();
        let _ = client.read_to_end(&mut response);
        let _ = serving.join().expect("no panic");
        response
    }

    fn frame(kind: u8, flags: u8, payload: &[u8]) -> Vec<u8> {
        let size = (payload.len() as u32).to_be_bytes();
        [&size[1..], &[kind, flags, 0, 0, 0, 1], payload].concat()
    }

    fn call(path: &str, body: &[u8]) -> Vec<u8> {
        let headers =
            [(&b":authority"[..], &b"/var/lib/kubelet/plugins/csi.sock"[..]), (b":path", path.as_bytes())];
        let block = Encoder::new().encode(headers);
        let (first, rest) = block.split_at(7);
        // Padded, and in two parts.
        let first = [&[2][..], first, &[0; 2]].concat();
        [
            frame(kind::SETTINGS, 0, &[]),
            frame(kind::HEADERS, PADDED, &first),
            frame(kind::CONTINUATION, END_HEADERS, rest),
            frame(kind::DATA, END_STREAM, body),
        ]
        .concat()
    }

    /// Extracts the messages and the last header block from the server's output.
    fn parse_response(response: &[u8]) -> (Vec<u8>, Vec<(String, String)>) {
        let mut rest = response;
        let mut decoder = Decoder::new();
        let mut messages = Vec::new();
        let mut last = Vec::new();
        while let Ok(frame) = Frame::read(&mut rest) {
            match frame.kind {
                kind::DATA => messages.extend(frame.payload),
                kind::HEADERS => last = decoder.decode(&frame.payload).expect("headers"),
                _ => {}
            }
        }
        let text = |bytes: Vec<u8>| String::from_utf8(bytes).expect("text");
        (messages, last.into_iter().map(|(name, value)| (text(name), text(value))).collect())
    }

    #[test]
    fn accepts_socket_path_as_authority_header() {
        let has = |headers: &[(String, String)], name: &str, value: &str| {
            headers.contains(&(name.to_owned(), value.to_owned()))
        };
        let (messages, last) = parse_response(&exchange(&call("/echo", b"something")));
        assert_eq!(messages, grpc::add_length_prefix(b"something"));
        assert!(has(&last, "grpc-status", "0"), "{last:?}");
        let (messages, last) = parse_response(&exchange(&call("/other", b"")));
        assert!(messages.is_empty() && has(&last, "grpc-status", "5"), "{last:?}");
        assert!(has(&last, "grpc-message", "/other"), "{last:?}");
    }

    proptest! {
        #[test]
        fn malformed_input_does_not_panic(garbage: Vec<u8>, kind in 0..12u8, flags: u8) {
            exchange(&garbage);
            exchange(&frame(kind, flags, &garbage));
        }
    }
}
