//! Classifies the requests of `git upload-pack` (gitprotocol-pack(5), gitprotocol-v2(5)).

use super::Oid;

/// The properties of a request that a cache needs. Git itself validates the request.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct FetchRequest {
    /// Whether it is the command `ls-refs`.
    pub lists_refs: bool,
    /// The requested objects.
    pub wants: Vec<Oid>,
    /// Hash of everything except the identity of the client.
    pub digest: [u8; 32],
}

impl FetchRequest {
    /// Parses a sequence of packet lines. Returns `None` if it is malformed.
    pub fn parse(mut body: &[u8]) -> Option<Self> {
        let (mut request, mut hasher) = (Self::default(), blake3::Hasher::new());
        while !body.is_empty() {
            let mut length = [0; 2];
            hex::decode_to_slice(body.get(..4)?, &mut length).ok()?;
            // Lengths below 4 mark delimiters.
            let (packet, rest) = body.split_at_checked(usize::from(u16::from_be_bytes(length)).max(4))?;
            let line = packet[4..].trim_ascii_end();
            if !line.starts_with(b"agent=") && !line.starts_with(b"session-id=") {
                hasher.update(packet);
            }
            request.lists_refs |= line == b"command=ls-refs";
            if let Some(want) = line.strip_prefix(b"want ") {
                let oid = want.split(|byte| *byte == b' ').next()?;
                request.wants.push(std::str::from_utf8(oid).ok()?.parse().ok()?);
            }
            body = rest;
        }
        Some(Self { digest: hasher.finalize().into(), ..request })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    proptest::proptest! {
        #[test]
        fn only_the_agent_is_ignored(agent in "[a-z]{0,9}", depth in 2..99u8, cut in 0..120usize) {
            let encode = |agent: &str, depth: u8| {
                let lines = [format!("agent={agent}"), format!("want {:040}", 1), format!("deepen {depth}")];
                (lines.map(|line| format!("{:04x}{line}\n", line.len() + 5)).concat() + "0000").into_bytes()
            };
            let body = encode(&agent, depth);
            let request = FetchRequest::parse(&body);
            assert_eq!(request.as_ref().map(|request| request.wants.len()), Some(1));
            assert_eq!(request, FetchRequest::parse(&encode("other", depth)));
            assert_ne!(request, FetchRequest::parse(&encode(&agent, 1)));
            assert_ne!(request, FetchRequest::parse(&body[..cut % body.len()]));
        }
    }
}
