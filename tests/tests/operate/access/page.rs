//! The live page with a token that only observes.

use serde_json::json;
use velo_tests::{Cluster, has_program, skip, text, wait_until};

use super::{NAME, Token, put_model, write_model};
use crate::browser::Browser;

#[test]
fn an_observing_link_shows_the_page_and_neither_changes_nor_reads() {
    if let Some(missing) = ["chromium", "chromedriver"].iter().find(|program| !has_program(program)) {
        return skip(&format!("an observing link: {missing} is missing"));
    }
    let cluster = Cluster::start(2);
    let id = put_model(&cluster);
    let node = &cluster.nodes[0];
    node.ok(&["put", text(&write_model(&cluster, "other", 2)), "--name", "team-b/model"]);
    let link = node.json(&["dashboard", "--observe"])["url"].as_str().expect("an address").to_owned();
    let (page, bearer) = link.split_once("#token=").expect("a token");
    let browser = Browser::open(&link);
    wait_until("the page shows the cluster", || browser.text("#cluster-up").starts_with("2 of 2"));
    browser.click("[data-view=node]");
    wait_until("the page shows the node", || browser.text("#up").starts_with("2 of 2"));
    browser.click("[data-view=names]");
    wait_until("the page shows all names", || browser.text("#names-rows").contains(NAME));

    let fetch = |method: &str, path: &str, body: serde_json::Value| {
        let options = json!({
            "method": method,
            "headers": { "Authorization": format!("Bearer {bearer}"), "Content-Type": "application/json" },
            "body": (!body.is_null()).then(|| body.to_string()),
        });
        browser.run(&format!("return fetch('{path}', {options}).then(response => response.status)"))
    };
    assert_eq!(fetch("GET", "/v1/refs", json!(null)), 200);
    for (method, path, body) in [
        ("GET", &*format!("/v1/trees/{id}/small"), json!(null)),
        ("GET", &format!("/v1/blobs/{}", id.replace("tree", "blob")), json!(null)),
        ("PUT", "/v1/refs/new", json!({ "id": id })),
        ("DELETE", &format!("/v1/refs/{NAME}"), json!(null)),
        ("POST", "/v1/drain", json!({ "drained": true })),
        ("POST", "/v1/cluster/token", json!({})),
    ] {
        assert_eq!(fetch(method, path, body), 403, "{method} {path}");
    }

    let team = Token::create(node, "b --observe team-b");
    browser.go_to("about:blank");
    browser.go_to(&format!("{page}#token={}", team.bearer));
    browser.click("[data-view=names]");
    wait_until("the page shows the team's names", || browser.text("#names-rows").contains("team-b/model"));
    assert!(!browser.text("body").contains("confidential"));
    node.ok(&["token", "revoke", "b"]);
    wait_until("the page says that the token has ended", || browser.text("#lost").contains("revoked"));
}
