//! The rotation of tokens, and rights that a lead passes on.

use serde_json::{Value, json};
use velo_tests::bucket::{request_as, settings};
use velo_tests::{Cluster, Settings, wait_until};

use super::Token;
use super::laptop::Laptop;

fn create_child(laptop: &Laptop, rights: &[&str]) -> Token {
    Token::of(&laptop.json(&[&["token", "create", "child"], rights].concat()))
}

#[test]
fn both_secrets_work_during_the_overlap_and_created_tokens_stay() {
    let cluster = Cluster::start_with(2, &settings());
    let [first, second] = &cluster.nodes[..] else { unreachable!() };
    let old = Token::create(first, "lead --administer a --expires 1h");
    let laptop = Laptop::job(&cluster, first.http(), &old.bearer);
    let child = create_child(&laptop, &["--administer", "a"]);
    let statuses = |token: &Token| {
        [
            token.api(second, "GET /v1/refs", "").0,
            request_as(second, token.keys(), "GET", "/velo", &[], b"").0,
        ]
    };

    let new = Token::of(&first.json(&["token", "rotate", "lead", "--expires", "1y"]));
    wait_until("the rotation spreads", || statuses(&new) == [200; 2]);
    assert_eq!([statuses(&old), statuses(&child)], [[200; 2]; 2]);
    let warning = laptop.run_with_input(&["ref", "ls"], "").stderr;
    assert!(String::from_utf8_lossy(&warning).contains("the access token expires in"));
    laptop.fails(&["token", "rotate", "lead"], 1, "previous secret");

    let forever = json!({ "overlap_s": 600, "expires_s": 9_000_000 });
    assert_eq!(child.api(first, "POST /v1/tokens/lead", forever.to_string()).0, 403);
    let end_ms = child.json(first, "GET /v1/token", &Value::Null)["expires_ms"].as_u64();
    assert_eq!(child.json(first, "POST /v1/tokens/child", &forever)["expires_ms"].as_u64(), end_ms);
    let renewed = new.json(first, "POST /v1/tokens/child", &forever);
    assert!(renewed["expires_ms"].as_u64() > end_ms);

    first.ok(&["token", "rotate", "lead", "--overlap", "0s"]);
    wait_until("the rotation spreads", || statuses(&new) == [401, 403]);
    assert_eq!([statuses(&old), statuses(&Token::of(&renewed))], [[401, 403], [200; 2]]);
    first.ok(&["token", "revoke", "lead"]);
    assert!(!first.run(&["token", "rotate", "child"]).status.success());
}

#[test]
fn a_lead_passes_on_only_the_right_to_read_what_it_may_share() {
    let cluster = Cluster::start(1);
    let token = Token::create(&cluster.nodes[0], "lead --administer b --share a/released --read c");
    let lead = Laptop::job(&cluster, cluster.nodes[0].http(), &token.bearer);
    create_child(&lead, &["--write", "b", "--read", "a/released/m"]);
    for [right, prefix] in
        [["--read", "c"], ["--read", "a"], ["--write", "a/released"], ["--share", "a/released"]]
    {
        lead.fails(&["token", "create", "more", "--administer", "b", right, prefix], 1, "may not administer");
    }
    lead.json(&["token", "revoke", "child"]);
}

#[test]
fn doctor_warns_if_one_node_serves_anonymous_callers() {
    let mut cluster = Cluster::start(1);
    cluster.join(&Settings { extra: "anonymous = false\n".to_owned(), ..Settings::default() });
    cluster.wait_for_members();
    let findings = cluster.nodes[1].run(&["doctor", "--json"]).stdout;
    assert!(String::from_utf8_lossy(&findings).contains("where anybody can read"));
}
