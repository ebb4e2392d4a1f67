//! Divides the bytes of a connection into the head and the content of a response (RFC 9112). No I/O.

use std::io;

use bytes::{Buf as _, BytesMut};
use httparse::Status;
use reqwest::header::{CONNECTION, CONTENT_LENGTH, HeaderMap, HeaderName, HeaderValue, TRANSFER_ENCODING};
use reqwest::{StatusCode, Version};

const MAX_HEADERS: usize = 256;
/// Maximum length of a head, and of one line between the chunks of a body.
const MAX_HEAD_BYTES: usize = 400 << 10;
const MAX_LINE_BYTES: usize = 16 << 10;

fn invalid(what: impl std::fmt::Display) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, format!("the response is not valid HTTP: {what}"))
}

/// The head of the response to a GET.
#[derive(Debug)]
pub struct Head {
    pub(super) status: StatusCode,
    pub(super) version: Version,
    pub(super) headers: HeaderMap,
    /// The start of its body.
    pub framing: Framing,
}

/// Returns the elements of a header that is a list.
fn elements(headers: &HeaderMap, name: HeaderName) -> impl Iterator<Item = &[u8]> {
    let values = headers.get_all(name).into_iter();
    values.flat_map(|value| value.as_bytes().split(|byte| *byte == b',')).map(<[u8]>::trim_ascii)
}

impl Head {
    /// Removes the head from the front of `input`, with any interim responses. Returns `None` if it is incomplete.
    ///
    /// # Errors
    /// `InvalidData`.
    pub fn parse(input: &mut BytesMut) -> io::Result<Option<Self>> {
        loop {
            let mut fields = [httparse::EMPTY_HEADER; MAX_HEADERS];
            let mut response = httparse::Response::new(&mut fields);
            let len = match response.parse(input).map_err(invalid)? {
                Status::Complete(len) => len,
                Status::Partial if input.len() > MAX_HEAD_BYTES => {
                    return Err(invalid("its head is too long"));
                }
                Status::Partial => return Ok(None),
            };
            let status = StatusCode::from_u16(response.code.unwrap_or_default()).map_err(invalid)?;
            let version = if response.version == Some(0) { Version::HTTP_10 } else { Version::HTTP_11 };
            let mut headers = HeaderMap::with_capacity(response.headers.len());
            for field in response.headers.iter() {
                let name = HeaderName::from_bytes(field.name.as_bytes()).map_err(invalid)?;
                headers.append(name, HeaderValue::from_bytes(field.value).map_err(invalid)?);
            }
            input.advance(len);
            if !status.is_informational() {
                return Ok(Some(Self { framing: Framing::of(status, &headers)?, status, version, headers }));
            }
        }
    }

    /// Whether the connection takes another request after the body.
    pub(super) fn keeps_connection(&self) -> bool {
        let has = |option: &str| {
            elements(&self.headers, CONNECTION).any(|element| element.eq_ignore_ascii_case(option.as_bytes()))
        };
        self.framing != Framing::UntilClose
            && !has("close")
            && (self.version == Version::HTTP_11 || has("keep-alive"))
    }
}

/// The position in a body.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Framing {
    /// This many bytes remain of a body with a length.
    Rest(u64),
    /// The body ends with the connection.
    UntilClose,
    /// The line with the size of a chunk follows.
    ChunkSize,
    /// This many bytes remain of a chunk, and then the end of a line.
    Chunk(u64),
    /// The lines after the last chunk follow.
    Trailers,
}

/// The meaning of the next bytes of a connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Next {
    /// Up to this many are content.
    Content(u64),
    /// They are framing, and must be appended to the input.
    Framing,
    /// They belong to the next response.
    End,
}

impl Framing {
    fn of(status: StatusCode, headers: &HeaderMap) -> io::Result<Self> {
        if matches!(status, StatusCode::NO_CONTENT | StatusCode::NOT_MODIFIED) {
            return Ok(Self::Rest(0));
        }
        if let Some(coding) = elements(headers, TRANSFER_ENCODING).last() {
            return Ok(if coding.eq_ignore_ascii_case(b"chunked") {
                Self::ChunkSize
            } else {
                Self::UntilClose
            });
        }
        let mut lengths = elements(headers, CONTENT_LENGTH);
        let Some(first) = lengths.next() else { return Ok(Self::UntilClose) };
        let is_valid = first.iter().all(u8::is_ascii_digit) && lengths.all(|length| length == first);
        let length = str::from_utf8(first).ok().filter(|_| is_valid).and_then(|text| text.parse().ok());
        length.map(Self::Rest).ok_or_else(|| invalid("its Content-Length is not one number"))
    }

    /// Removes the framing from the front of `input`.
    ///
    /// # Errors
    /// `InvalidData`.
    pub fn next(&mut self, input: &mut BytesMut) -> io::Result<Next> {
        loop {
            match *self {
                Self::Rest(0) => return Ok(Next::End),
                Self::Rest(bytes) | Self::Chunk(bytes @ 1..) => return Ok(Next::Content(bytes)),
                Self::UntilClose => return Ok(Next::Content(u64::MAX)),
                Self::ChunkSize | Self::Chunk(0) | Self::Trailers => {}
            }
            let Some(end) = input.iter().take(MAX_LINE_BYTES).position(|byte| *byte == b'\n') else {
                let is_too_long = input.len() >= MAX_LINE_BYTES;
                return if is_too_long { Err(invalid("a line is too long")) } else { Ok(Next::Framing) };
            };
            let line = &input[..=end];
            *self = match *self {
                Self::Chunk(_) if line == b"\r\n" => Self::ChunkSize,
                Self::Chunk(_) => return Err(invalid("a chunk is longer than its size")),
                Self::Trailers if line == b"\r\n" => Self::Rest(0),
                Self::Trailers => Self::Trailers,
                _ => match httparse::parse_chunk_size(line).ok().filter(|_| line[0].is_ascii_hexdigit()) {
                    Some(Status::Complete((_, 0))) => Self::Trailers,
                    Some(Status::Complete((_, bytes))) => Self::Chunk(bytes),
                    _ => return Err(invalid("a chunk has no size")),
                },
            };
            input.advance(end + 1);
        }
    }

    /// Records that the caller has taken content, at most as much as [`Self::next`] has allowed.
    pub fn consume(&mut self, len: usize) {
        if let Self::Rest(bytes) | Self::Chunk(bytes) = self {
            *bytes -= len as u64;
        }
    }
}
