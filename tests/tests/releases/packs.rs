//! Thin packs and partial transfers of packs, together with the last release.

use std::fs;

use velo_tests::content::{assert_same, change_files, many_files};
use velo_tests::{Cluster, Node, Settings};

use crate::released::last_executable;
use crate::text;

#[test]
fn the_last_release_exchanges_versions_and_opens_an_expanded_store() {
    let Some(executable) = last_executable() else { return };
    let mut cluster = Cluster::start(1);
    cluster.join(&Settings { executable: Some(executable.clone()), ..Settings::default() });
    cluster.wait_for_members();
    let source = cluster.path("source");
    let dest = cluster.path("dest");
    let [new, old] = &mut cluster.nodes[..] else { panic!("two nodes") };
    let format = |node: &Node| fs::read(node.dir.join("data/format")).expect("a file")[0];
    let get = |node: &Node, id: &str| {
        node.ok(&["get", id, text(&dest)]);
        assert_same(&source, &dest);
        fs::remove_dir_all(&dest).expect("removed");
    };
    let publish = |from: &Node, to: &Node, step: usize| {
        change_files(&source, 10 + step as u64, [step, 100 + step], 777);
        let id = from.json(&["put", text(&source)])["id"].as_str().expect("an id").to_owned();
        get(to, &id);
        id
    };
    many_files(&source, 1, 200, 20_000);
    publish(old, new, 0);
    assert_eq!(format(new), b'1');
    publish(old, new, 1);
    assert!(new.counter("fabric_received_bytes_total") < 4_400_000);
    let id = publish(new, old, 2);
    assert_eq!(format(new), b'2');

    old.stop();
    new.stop();
    new.up(&["--set", "store.share_packs=false"]);
    new.stop();
    assert_eq!(format(new), b'1');
    new.executable = Some(executable);
    new.up(&[]);
    get(new, &id);
    new.ok(&["verify"]);
}
