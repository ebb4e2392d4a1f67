//! Tests of revisions and errors against a mock hub.

use std::sync::Arc;

use axum::Router;
use axum::http::{StatusCode, Uri};
use axum::response::{IntoResponse as _, Response};
use reqwest::Method;
use serde_json::json;
use velo_http_server::HostNames;
use velo_origin_client::client;
use velo_upstream::hub::{Repo, Upstream};

const COMMIT: &str = "cccccccccccccccccccccccccccccccccccccccc";
const CONFIG: &str = "{}";

/// A hub that has `org/model` and `org/gated` with the branches `main` and `feature/x` and a pull request,
/// each with `a/config.json`.
async fn hub(uri: Uri) -> Response {
    let refused = |status: u16, code: &'static str, message: &'static str| {
        let status = StatusCode::from_u16(status).expect("a status");
        (status, [("x-error-code", code), ("x-error-message", message)], "refused").into_response()
    };
    let path = uri.path();
    let is_repo = |repo: &str| path.contains(&format!("/{repo}/"));
    if !is_repo("model") && !is_repo("gated") {
        return refused(401, "RepoNotFound", "Invalid username or password.");
    }
    if let Some((_, revision)) = path.split_once("/revision/") {
        return match revision {
            "main" | "feature%2Fx" | "refs%2Fpr%2F1" => axum::Json(json!({ "sha": COMMIT })).into_response(),
            _ => refused(404, "RevisionNotFound", "Invalid rev id"),
        };
    }
    if path.ends_with(&format!("/tree/{COMMIT}")) {
        let oid = "9e26dfeeb6e641a33dae4961196235bdb965b21b";
        let file = json!({"type": "file", "path": "a/config.json", "size": CONFIG.len(), "oid": oid});
        return axum::Json(json!([file])).into_response();
    }
    if is_repo("gated") {
        return refused(403, "GatedRepo", "Access to model org/gated is restricted");
    }
    CONFIG.into_response()
}

async fn serve(router: Router) -> String {
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.expect("a free port");
    let url = format!("http://{}", listener.local_addr().expect("its address"));
    tokio::spawn(async move { axum::serve(listener, router).await });
    url
}

#[tokio::test]
async fn revisions_have_slashes_and_refusals_are_passed_on() {
    let upstream = serve(Router::new().fallback(hub)).await;
    let (nodes, _net) = crate::tests::cluster_with_setup::<crate::services::Services>(
        1,
        |_| None,
        |setup| setup.hub.clone_from(&upstream),
    )
    .await;
    let node = serve(crate::ports::hub_router(Arc::clone(&nodes[0].services), HostNames::default())).await;
    for (path, expected) in [
        ("/org/model/resolve/main/a/config.json", "200 "),
        ("/org/model/resolve/feature/x/a/config.json", "200 "),
        ("/org/model/resolve/feature%2Fx/a/config.json", "200 "),
        ("/org/model/resolve/refs/pr/1/a/config.json", "200 "),
        ("/org/model/resolve/refs%2Fpr%2F1/a/config.json", "200 "),
        ("/api/models/org/model/revision/feature/x", "200 "),
        ("/api/models/org/model/tree/feature/x/a", "200 "),
        ("/org/model/resolve/main/optional.json", "404 EntryNotFound"),
        ("/api/models/org/model/tree/main/b", "404 EntryNotFound"),
        ("/org/model/resolve/v9/a/config.json", "404 RevisionNotFound"),
        ("/api/models/org/model/revision/v9", "404 RevisionNotFound"),
        ("/org/typo/resolve/main/a/config.json", "401 RepoNotFound"),
        ("/api/models/org/typo", "401 RepoNotFound"),
        ("/org/gated/resolve/main/a/config.json", "403 GatedRepo"),
    ] {
        for method in [Method::HEAD, Method::GET] {
            let response =
                client().request(method.clone(), format!("{node}{path}")).send().await.expect("a response");
            let header =
                |name| response.headers().get(name).and_then(|value| value.to_str().ok()).unwrap_or_default();
            let outcome = format!("{} {}", response.status().as_u16(), header("x-error-code"));
            assert_eq!(outcome, expected, "{method} {path}");
            if outcome == "403 GatedRepo" {
                assert_eq!(header("x-error-message"), "Access to model org/gated is restricted");
            }
        }
    }
}

#[tokio::test]
async fn the_hub_decides_where_the_revision_ends() {
    let upstream = Upstream { endpoint: serve(Router::new().fallback(hub)).await, token: None };
    let (nodes, _net) = crate::tests::cluster(1, None).await;
    let client = &nodes[0].services.imports.hub_client;
    let find = async |text: &str| {
        let (repo, revision_path) = Repo::parse(text).expect("a place");
        client
            .resolve_path(&upstream, &repo, &revision_path)
            .await
            .map(|found| found.path)
            .map_err(|error| error.to_string())
    };
    assert_eq!(find("org/model@feature/x").await.as_deref(), Ok(""));
    assert_eq!(find("org/model@feature/x/a/config.json").await.as_deref(), Ok("a/config.json"));
    assert_eq!(find("org/model@refs/pr/1/a").await.as_deref(), Ok("a"));
    assert_eq!(find("org/model@main/a").await.as_deref(), Ok("a"));
    let missing = find("org/model@feature/y/a").await.expect_err("it has no such branch");
    assert!(missing.contains("revision/feature"), "{missing}");
}
