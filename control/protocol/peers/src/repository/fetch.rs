//! Classifies the requests of `git upload-pack` (gitprotocol-pack(5), gitprotocol-v2(5)).

use serde::{Deserialize, Serialize};

use super::{Oid, check_ref_name};

/// A part of a repository that a client needs.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Selection {
    /// Names of refs, or of folders of refs. `HEAD` stands for the default branch.
    pub refs: Vec<String>,
    /// Objects, which need not have a ref.
    pub objects: Vec<Oid>,
}

impl Selection {
    /// Maximum number of refs, and of objects.
    pub const MAX_ITEMS: usize = 1000;

    /// Selects the valid ones of these names. Returns `None`, which stands for everything, if there are no names
    /// or too many.
    pub fn of_refs(names: impl IntoIterator<Item = String>) -> Option<Self> {
        let mut refs: Vec<String> = names.into_iter().collect();
        if refs.is_empty() || refs.iter().any(|name| name == "refs/") {
            return None;
        }
        refs.retain(|name| name == "HEAD" || check_ref_name(name.trim_end_matches('/')).is_ok());
        (refs.len() <= Self::MAX_ITEMS).then_some(Self { refs, objects: Vec::new() })
    }

    /// Returns whether a ref is selected, by its own name or by a folder.
    pub fn covers(&self, name: &str) -> bool {
        self.refs.iter().any(|selected| {
            let rest = name.strip_prefix(selected.trim_end_matches('/'));
            rest.is_some_and(|rest| rest.starts_with('/') || rest.is_empty() && !selected.ends_with('/'))
        })
    }

    /// Returns whether it is within the size limits.
    pub fn within_limits(&self) -> bool {
        self.refs.len().max(self.objects.len()) <= Self::MAX_ITEMS
    }
}

/// The properties of a request that a cache needs. Git itself validates the request.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct FetchRequest {
    /// Whether it is the command `ls-refs`.
    pub lists_refs: bool,
    /// The prefixes of the refs to list. Without any, all refs are listed.
    pub prefixes: Vec<String>,
    /// Whether the pack includes the tags of its commits.
    pub includes_tags: bool,
    /// Whether the history ends at named refs.
    pub excludes_refs: bool,
    /// The requested objects.
    pub wants: Vec<Oid>,
    /// Hash of everything except the identity of the client.
    pub digest: [u8; 32],
}

impl FetchRequest {
    /// Parses a sequence of packet lines. Returns `None` if it is malformed.
    pub fn parse(mut body: &[u8]) -> Option<Self> {
        let mut request = Self::default();
        let mut hasher = blake3::Hasher::new();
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
            // Version 0 has its options on the first line.
            request.includes_tags |= line.split(|byte| *byte == b' ').any(|word| word == b"include-tag");
            request.excludes_refs |= line.starts_with(b"deepen-not ");
            request.prefixes.extend(
                line.strip_prefix(b"ref-prefix ").map(|prefix| String::from_utf8_lossy(prefix).into()),
            );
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

    #[test]
    fn a_selection_covers_refs_and_folders() {
        let names = ["main", "--format=x", "refs/heads/main", "refs/tags/"].map(str::to_owned);
        let selection = Selection::of_refs(names).expect("a part");
        assert_eq!(selection.refs, ["refs/heads/main", "refs/tags/"]);
        let names = ["refs/heads/main", "refs/heads/main/a", "refs/tags/v1", "refs/heads/main2", "refs/tags"];
        assert_eq!(names.map(|name| selection.covers(name)), [true, true, true, false, false]);
        assert_eq!((Selection::of_refs([]), Selection::of_refs(["refs/".to_owned()])), (None, None));
    }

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
