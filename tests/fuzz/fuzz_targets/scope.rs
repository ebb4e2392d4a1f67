//! Parses prefixes and secrets of access tokens. A token must not reach more through a prefix that it hands on.
#![no_main]

use velo_peers::access::{Scope, Secret};

libfuzzer_sys::fuzz_target!(|text: &str| {
    assert!(Secret::find(&Secret::redact(text)).is_none());
    let [outer, inner, subject] = text.splitn(3, '\n').collect::<Vec<_>>()[..] else { return };
    let (Ok(outer), Ok(inner)) = (outer.parse::<Scope>(), inner.parse::<Scope>()) else { return };
    assert!(!outer.includes(&inner) || !inner.covers(subject) || outer.covers(subject));
});
