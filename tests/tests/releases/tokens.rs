//! Access tokens in a cluster with nodes of the last release.

use velo_tests::content::random_file;
use velo_tests::services::http;
use velo_tests::{Settings, bucket, wait_until};

use crate::released::in_both_directions;
use crate::text;

#[test]
fn both_releases_accept_and_revoke_each_others_tokens() {
    let settings: Settings = bucket::settings();
    in_both_directions([&settings; 2], |cluster| {
        let [first, second] = &cluster.nodes[..] else { panic!("two nodes") };
        let file = cluster.path("file");
        random_file(&file, 1, 1000);
        let created = first.json(&["token", "create", "ci", "--administer", "*"]);
        let [token, access_key, secret_key] =
            ["token", "s3_access_key", "s3_secret_key"].map(|key| created[key].as_str().expect("a secret"));
        let statuses = || {
            [first, second].map(|node| {
                let url = format!("http://{}/v1/status", node.http().expect("an address"));
                let api = http("GET", &url, &[("Authorization", &format!("Bearer {token}"))], b"").0;
                (api, bucket::request_as(node, (access_key, secret_key), "GET", "/velo", &[], b"").0)
            })
        };
        wait_until("both nodes accept it", || statuses() == [(200, 200); 2]);
        first.ok(&["put", text(&file), "--name", "team-a/file"]);
        cluster.wait_for_names("");
        wait_until("the author is known", || second.ok(&["ref", "log", "team-a/file"]).contains("user "));
        assert_eq!(second.json(&["token", "revoke", "ci"])["unreached"], serde_json::json!([]));
        assert!(statuses().iter().all(|(api, s3)| *api == 401 && matches!(s3, 401 | 403)));
    });
}
