//! Divides arbitrary bytes into the head and the content of an HTTP response. The size of the reads must not matter.
#![no_main]

use bytes::BytesMut;
use velo_origin_client::framing::{Framing, Head, Next};

/// Returns the content, if the response is complete and valid.
fn decode(wire: &[u8], read_bytes: usize) -> Option<Vec<u8>> {
    let mut reads = wire.chunks(read_bytes);
    let mut input = BytesMut::new();
    let mut framing: Framing = loop {
        match Head::parse(&mut input).ok()? {
            Some(head) => break head.framing,
            None => input.extend(reads.next()?),
        }
    };
    let mut content = Vec::new();
    loop {
        match framing.next(&mut input).ok()? {
            Next::End => return Some(content),
            Next::Content(bytes) if !input.is_empty() => {
                let len = bytes.min(input.len() as u64) as usize;
                content.extend(input.split_to(len));
                framing.consume(len);
            }
            Next::Content(_) | Next::Framing => input.extend(reads.next()?),
        }
    }
}

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| {
    for head in ["", "HTTP/1.1 200 \r\n", "HTTP/1.1 200 \r\ntransfer-encoding: chunked\r\n\r\n"] {
        let wire = [head.as_bytes(), bytes].concat();
        assert_eq!(decode(&wire, 7), decode(&wire, usize::MAX));
    }
});
