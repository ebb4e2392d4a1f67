//! The messages with which a forge describes itself and its refs (gitprotocol-http(5), gitprotocol-v2(5)).

use crate::refs::encode_name;
use crate::{ObjectFormat, RemoteRefs, check_ref_name, pkt_line};

/// The capabilities of version 2, and the features of `fetch`, that the local Git has too.
const CAPABILITIES: [&str; 5] = ["agent", "ls-refs", "fetch", "server-option", "object-format"];
const FETCH_FEATURES: [&str; 3] = ["shallow", "wait-for-done", "filter"];

/// Returns the lines of a response, without the name of the service. Returns `None` unless it is complete.
fn lines(mut body: &[u8]) -> Option<Vec<Vec<u8>>> {
    let mut lines = pkt_line::read_list(&mut body).ok()?;
    if lines.first().is_some_and(|line| line.starts_with(b"# service=")) {
        lines = pkt_line::read_list(&mut body).ok()?;
    }
    body.is_empty().then_some(lines)
}

/// Reduces a forge's advertisement to the capabilities that a mirror has too, because either may get the client's
/// next request. Returns `None` unless it has version 2.
pub fn common_capabilities(advertisement: &[u8]) -> Option<Vec<u8>> {
    let lines = lines(advertisement)?;
    let (version, capabilities) = lines.split_first().filter(|(version, _)| *version == b"version 2")?;
    let common = capabilities.iter().filter_map(|line| {
        let line = std::str::from_utf8(line).ok()?;
        let Some(features) = line.strip_prefix("fetch=") else {
            return CAPABILITIES.contains(&line.split('=').next()?).then(|| line.to_owned());
        };
        let features: Vec<_> =
            features.split(' ').filter(|feature| FETCH_FEATURES.contains(feature)).collect();
        Some(format!("fetch={}", features.join(" ")).trim_end_matches('=').to_owned())
    });
    let common: Vec<_> = common.collect();
    let mut body = Vec::new();
    let lines = std::iter::once(version.as_slice()).chain(common.iter().map(String::as_bytes));
    pkt_line::write_list(&mut body, lines).ok().map(|()| body)
}

/// Returns the request for the refs with these prefixes. Without prefixes it lists all refs.
pub fn ls_refs_request(format: ObjectFormat, prefixes: &[String]) -> Vec<u8> {
    let mut body = Vec::new();
    let write = |body: &mut Vec<u8>, line: &str| pkt_line::write(body, line.as_bytes()).expect("in memory");
    write(&mut body, "command=ls-refs");
    // Older servers do not know this capability, and have only SHA-1.
    if format != ObjectFormat::Sha1 {
        write(&mut body, &format!("object-format={}", format.name()));
    }
    body.extend(b"0001");
    write(&mut body, "symrefs");
    prefixes.iter().for_each(|prefix| write(&mut body, &format!("ref-prefix {prefix}")));
    body.extend(b"0000");
    body
}

/// Parses a response to `ls-refs`, or an advertisement of version 0. The result includes the branch of `HEAD`.
/// Returns `None` if the response is incomplete or an error.
pub fn parse_listing(body: &[u8]) -> Option<RemoteRefs> {
    let mut remote = RemoteRefs::default();
    for line in lines(body)? {
        let mut words = line.split(|byte| matches!(byte, b' ' | 0));
        let value = std::str::from_utf8(words.next()?).ok()?;
        let name = words.next()?;
        if matches!(value, "unborn" | "version" | "shallow") {
            continue;
        }
        let oid = value.parse().ok();
        // Version 0 marks an empty repository with a null id.
        if oid.is_none() && name != b"capabilities^{}" {
            return None;
        }
        let target = words
            .find_map(|word| word.strip_prefix(b"symref-target:").or(word.strip_prefix(b"symref=HEAD:")));
        let target = target.filter(|_| name == b"HEAD");
        let name = target.unwrap_or(name);
        let logged = encode_name(name);
        if !name.starts_with(b"refs/velo/") && check_ref_name(&logged).is_ok() {
            if target.is_some() && logged.as_bytes() == name {
                remote.head = Some(logged.clone());
            }
            remote.refs.extend(oid.map(|oid| (logged, oid)));
        }
    }
    Some(remote)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn encode(lines: &[&str]) -> Vec<u8> {
        let mut body = Vec::new();
        pkt_line::write_list(&mut body, lines.iter().map(|line| line.as_bytes())).expect("in memory");
        body
    }

    #[test]
    fn only_common_capabilities_remain() {
        let offered = ["version 2", "ls-refs=unborn", "fetch=shallow ref-in-want filter", "bundle-uri"];
        let advertisement = [encode(&["# service=git-upload-pack"]), encode(&offered)].concat();
        let expected = encode(&["version 2", "ls-refs=unborn", "fetch=shallow filter"]);
        assert_eq!(common_capabilities(&advertisement), Some(expected));
        assert_eq!(common_capabilities(&encode(&["version 1"])), None);
    }

    #[test]
    fn both_versions_list_the_same_refs() {
        let id = "1".repeat(40);
        let tag = format!("{id} refs/tags/v1");
        let old =
            [&format!("{id} HEAD\0thin-pack symref=HEAD:refs/heads/main"), &tag, &format!("{tag}^{{}}")];
        let new = [
            &format!("{id} HEAD symref-target:refs/heads/main"),
            &format!("{tag} peeled:{id}"),
            &format!("{id} refs/velo/x"),
        ];
        for lines in [old, new] {
            let remote = parse_listing(&encode(&lines.map(String::as_str))).expect("a listing");
            assert_eq!(remote.head.as_deref(), Some("refs/heads/main"));
            assert_eq!(Vec::from_iter(remote.refs.keys()), ["refs/heads/main", "refs/tags/v1"]);
        }
        assert!(parse_listing(&encode(&["ERR the server is overloaded"])).is_none());
    }

    proptest::proptest! {
        #[test]
        fn a_truncated_listing_is_never_taken_for_a_short_one(name in "[a-z]{1,9}", cut in 0..200usize) {
            let body = encode(&[&format!("{} refs/heads/{name}", "2".repeat(40)), "unborn HEAD"]);
            assert_eq!(parse_listing(&body).map(|remote| remote.refs.len()), Some(1));
            assert!(parse_listing(&body[..cut % body.len()]).is_none());
        }
    }
}
