//! Names the refs of a push in the audit log.

use axum::body::{Body, Bytes};
use futures_util::{StreamExt as _, stream};
use velo_http_server::{ApiError, Caller};

use super::body::{IDLE_TIMEOUT, new_buffer};

/// Describes the updates in the complete packets at the start of `bytes`, and consumes those. Returns whether the list has
/// ended. Git reports invalid packets.
fn describe(bytes: &mut &[u8], updates: &mut Vec<String>) -> bool {
    while let Some(prefix) = bytes.get(..4) {
        let Ok(length @ 4..) = usize::from_str_radix(&String::from_utf8_lossy(prefix), 16) else {
            return true;
        };
        let Some(packet) = bytes.split_off(..length) else { break };
        let line = String::from_utf8_lossy(&packet[4..]);
        let is_id = |word: &str| word.len() >= 40 && word.bytes().all(|byte| byte.is_ascii_hexdigit());
        if let [old, new, name, ..] = Vec::from_iter(line.split([' ', '\0', '\n']))[..]
            && is_id(old)
            && is_id(new)
        {
            updates.push(format!("{name} {old}..{new}"));
        }
    }
    false
}

/// Reads the requested updates of a push. Returns the whole body.
pub(super) async fn log_updates(caller: &Caller, body: Body) -> Result<Body, ApiError> {
    let mut chunks = body.into_data_stream().fuse();
    let mut start = new_buffer();
    let mut updates = Vec::new();
    let mut offset = 0;
    while let Some(chunk) =
        tokio::time::timeout(IDLE_TIMEOUT, chunks.next()).await.map_err(ApiError::invalid)?
    {
        start.append(&chunk.map_err(ApiError::invalid)?)?;
        let mut rest = &start.as_ref()[offset..];
        if describe(&mut rest, &mut updates) {
            break;
        }
        offset = start.as_ref().len() - rest.len();
    }
    if !updates.is_empty() {
        caller.add_detail(updates.join(", "));
    }
    Ok(Body::from_stream(stream::iter([Ok(Bytes::from_owner(start))]).chain(chunks)))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use proptest::test_runner::RngSeed;

    use super::*;

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(98), ..Default::default() })]

        #[test]
        fn updates_are_found_in_any_split(name in "refs/[a-zé/]{1,20}", split in 0..150usize, junk: Vec<u8>) {
            let [old, new] = ["0", "a"].map(|digit| digit.repeat(40));
            let lines = [format!("shallow {new}"), format!("{old} {new} {name}\0 atomic")];
            let body = lines.map(|line| format!("{:04x}{line}", line.len() + 4)).concat() + "0000PACK";
            let mut updates = Vec::new();
            let mut first = &body.as_bytes()[..split];
            prop_assert!(!describe(&mut first, &mut updates));
            prop_assert!(describe(&mut &body.as_bytes()[split - first.len()..], &mut updates));
            prop_assert_eq!(&updates, &[format!("{name} {old}..{new}")]);
            describe(&mut &junk[..], &mut updates);
        }
    }
}
