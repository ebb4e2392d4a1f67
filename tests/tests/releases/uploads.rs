//! A node of 0.14.0 and an upgraded node write to the same name through S3.

use velo_tests::bucket::{self, get, put};
use velo_tests::{Cluster, Settings, text, wait_until};

use crate::released::RELEASES;

#[test]
fn both_releases_see_each_others_uploads() {
    let release = RELEASES.iter().find(|release| release.version == "0.14.0").expect("it is listed");
    let Some(executable) = release.executable() else { return };
    let mut cluster = Cluster::start_with(1, &bucket::settings());
    cluster.join(&Settings { executable: Some(executable), ..bucket::settings() });
    cluster.wait_for_members();
    let expect = |cluster: &Cluster, key: &str, content: Option<&[u8]>| {
        cluster.nodes.iter().for_each(|node| wait_until(key, || get(node, key).as_deref() == content));
    };
    for creator in 0..2 {
        for turn in 0..4 {
            for key in [format!("a:{creator}/{turn}"), format!("a:{creator}/shared")] {
                put(&cluster.nodes[(creator + turn) % 2], &key, &[turn as u8]);
                expect(&cluster, &key, Some(&[turn as u8]));
            }
        }
        (0..4).for_each(|turn| expect(&cluster, &format!("a:{creator}/{turn}"), Some(&[turn])));
    }
    cluster.nodes[1].ok(&["get", "a:1", text(&cluster.path("copy"))]);
    assert_eq!(std::fs::read(cluster.path("copy/shared")).expect("it exists"), [3]);
    cluster.nodes[1].ok(&["ref", "rm", "a:0"]);
    expect(&cluster, "a:0/0", None);
    assert!(!cluster.nodes[1].log().contains("a call was refused"), "{}", cluster.nodes[1].log_tail());

    cluster.nodes[1].stop();
    cluster.nodes[1].executable = None;
    cluster.nodes[1].up(&[]);
    cluster.wait_for_members();
    put(&cluster.nodes[1], "a:1/4", &[4]);
    (0..5).for_each(|turn| expect(&cluster, &format!("a:1/{turn}"), Some(&[turn])));
}
