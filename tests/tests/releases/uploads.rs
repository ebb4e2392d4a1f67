//! A node of the last release and an upgraded node write to the same names through S3.

use velo_tests::bucket::{self, get, put, request, request_with};
use velo_tests::{Cluster, wait_until};

use crate::released::{in_both_directions, while_second_is_down};

fn expect(cluster: &Cluster, key: &str, content: Option<&[u8]>) {
    cluster.nodes.iter().for_each(|node| wait_until(key, || get(node, key).as_deref() == content));
}

#[test]
fn both_releases_see_each_others_uploads() {
    in_both_directions([&bucket::settings(); 2], |cluster| {
        for turn in 0..4 {
            for key in [&format!("a:1/{turn}"), "a:1/shared", "b:1/shared"] {
                put(&cluster.nodes[usize::from(turn % 2)], key, &[turn]);
                expect(cluster, key, Some(&[turn]));
            }
        }
        for node in &cluster.nodes {
            assert_eq!(request_with(node, "PUT", "a:1/shared", &[("if-none-match", "*")], b"").0, 412);
            assert_eq!(node.ok(&["get", "a:1", "--path", "shared", "-"]).as_bytes(), [3]);
        }
        cluster.nodes[1].ok(&["ref", "rm", "b:1"]);
        expect(cluster, "b:1/shared", None);
        for node in &cluster.nodes {
            assert!(!node.log().contains("a call was refused"), "{}", node.log_tail());
        }

        // This is an upgrade in one direction, and a return in the other.
        cluster.nodes[1].stop();
        cluster.nodes[1].executable = cluster.nodes[0].executable.clone();
        cluster.nodes[1].up(&[]);
        cluster.wait_for_members();
        put(&cluster.nodes[1], "a:1/4", &[4]);
        (0..5).for_each(|turn| expect(cluster, &format!("a:1/{turn}"), Some(&[turn])));
    });
}

#[test]
fn uploads_are_repaired_after_a_node_was_down() {
    in_both_directions([&bucket::settings(); 2], |cluster| {
        for key in ["a:1/kept", "a:1/replaced", "a:1/deleted", "removed:1/file"] {
            put(&cluster.nodes[0], key, b"old");
            expect(cluster, key, Some(b"old"));
        }
        let written = ["a:1/replaced", "a:1/added", "created:1/file"];
        while_second_is_down(cluster, |first| {
            for key in written {
                assert_eq!(request_with(first, "PUT", key, &[("content-type", "text/csv")], b"new").0, 200);
            }
            assert_eq!(request(first, "DELETE", "a:1/deleted", b"").0, 204);
            first.ok(&["ref", "rm", "removed:1"]);
        });
        for key in written {
            // The published directory has the content too, but only the journal has the type.
            wait_until(key, || request(&cluster.nodes[1], "HEAD", key, b"").1.contains("text/csv"));
            expect(cluster, key, Some(b"new"));
        }
        expect(cluster, "a:1/kept", Some(b"old"));
        expect(cluster, "a:1/deleted", None);
        expect(cluster, "removed:1/file", None);
    });
}

#[test]
fn a_node_moves_its_content_to_one_of_the_other_release() {
    in_both_directions([&bucket::settings(); 2], |cluster| {
        let file = cluster.path("file");
        std::fs::write(&file, "put").expect("written");
        cluster.nodes[1].ok(&["put", crate::text(&file), "--name", "model"]);
        put(&cluster.nodes[1], "a:1/object", b"uploaded");
        cluster.nodes[1].ok(&["drain", "--move"]);
        cluster.nodes[1].stop();
        cluster.nodes[0].ok(&["prune", "--all"]);
        assert_eq!(cluster.nodes[0].ok(&["get", "model", "-"]), "put");
        assert_eq!(cluster.nodes[0].ok(&["get", "a:1", "--path", "object", "-"]), "uploaded");
    });
}
