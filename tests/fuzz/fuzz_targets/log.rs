//! Decodes arbitrary bytes. An accepted update or snapshot must round-trip, and an update must be reversible.
#![no_main]

use libfuzzer_sys::fuzz_target;
use velo_peers::repository::{FetchRequest, Refs, Snapshot, Update};

fuzz_target!(|bytes: &[u8]| {
    if let Some(request) = FetchRequest::parse(bytes) {
        assert!(request.wants.len() * 40 <= bytes.len());
    }
    if let Some(remote) = velo_git::parse_listing(bytes) {
        assert!(remote.refs.len() * 40 <= bytes.len());
    }
    if let Some(common) = velo_git::common_capabilities(bytes) {
        assert!(common.starts_with(b"000eversion 2\n"));
    }
    if let Ok(update) = Update::decode(bytes) {
        assert_eq!(Update::decode(&update.encode()).as_ref(), Ok(&update));
        let mut refs = Refs::new();
        let old = update.changes.iter().filter_map(|change| Some((change.name.clone(), change.old?)));
        refs.extend(old);
        let before = refs.clone();
        update.apply(&mut refs);
        update.undo(&mut refs);
        assert_eq!(refs, before);
    }
    if let Ok(snapshot) = Snapshot::decode(bytes) {
        assert_eq!(Snapshot::decode(&snapshot.encode()).as_ref(), Ok(&snapshot));
        assert_eq!(snapshot.refs().len(), snapshot.refs.len());
        assert!(snapshot.files.iter().all(|file| !file.path.contains("..")));
    }
});
