//! Formats and paths that the system tests with real clients do not produce.

use aws_lc_rs::digest::{SHA1_FOR_LEGACY_USE_ONLY, digest};
use axum::http::header::{AUTHORIZATION, ETAG, HOST, USER_AGENT};
use axum::response::IntoResponse as _;
use parking_lot::Mutex;
use proptest::prelude::*;
use serde_json::json;
use velo_origin_client::mock;
use velo_upstream::mirror::Checksum;

use super::simple::Page;
use super::*;

fn page_url() -> Url {
    "https://index.example/simple/a/".parse().expect("a URL")
}

/// Starts a mirror with these settings, and returns its URL.
async fn start(mirror: &Arc<Mirror>, settings: velo_config::Packages) -> String {
    let routes = router(Arc::clone(mirror), &settings).expect("valid settings");
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.expect("a free port");
    let url = format!("http://{}", listener.local_addr().expect("an address"));
    tokio::spawn(async move { axum::serve(listener, routes).await });
    url
}

async fn get(url: String, token: &str, agent: &str) -> (u16, String) {
    let mut request = velo_origin_client::client().get(url).header(USER_AGENT, agent);
    if !token.is_empty() {
        request = request.header(AUTHORIZATION, token);
    }
    let response = request.send().await.expect("a response");
    (response.status().as_u16(), response.text().await.expect("a body"))
}

/// The method, target and credentials of each request.
type Log = Arc<Mutex<Vec<String>>>;

/// Starts an npm registry with one package, whose tarball needs credentials that start with `owner`.
async fn registry(package: &'static str, owner: &'static str) -> (String, Log) {
    let log = Log::default();
    let requests = Arc::clone(&log);
    let url = mock::serve(move |request| {
        let token = request.header(AUTHORIZATION);
        let path = decode(&request.target[1..]);
        requests.lock().push(format!("{} {path} {token}", request.method));
        let tarball = format!("{package}/-/tool-1.tgz");
        let shasum = hex::encode(digest(&SHA1_FOR_LEGACY_USE_ONLY, package.as_bytes()));
        let dist =
            json!({ "tarball": format!("http://{}/{tarball}", request.header(HOST)), "shasum": shasum });
        if path == package {
            axum::Json(json!({ "versions": { "1": { "dist": dist } } })).into_response()
        } else if path == "-/whoami" {
            token.to_owned().into_response()
        } else if path != tarball {
            StatusCode::NOT_FOUND.into_response()
        } else if token.starts_with(owner) {
            mock::file(&request, package.as_bytes(), &[(ETAG, "\"1\"")])
        } else {
            StatusCode::FORBIDDEN.into_response()
        }
    });
    (url.await, log)
}

#[tokio::test]
async fn a_listed_file_needs_its_own_permission_and_costs_a_new_token_one_request() {
    let (nodes, _net) = crate::tests::cluster(1, None).await;
    let (upstream, log) = registry("tool", "job").await;
    let mirror =
        start(&nodes[0].services.mirror, velo_config::Packages { npm: vec![upstream], ..Default::default() })
            .await;
    for (token, expected) in [("job1", 200), ("stranger", 403), ("", 403), ("job2", 200)] {
        log.lock().clear();
        assert_eq!(
            get(format!("{mirror}/npm/tool/-/tool-1.tgz"), token, "npm/11").await.0,
            expected,
            "{token}"
        );
    }
    assert_eq!(*log.lock(), ["HEAD tool/-/tool-1.tgz job2"]);
    assert_eq!(get(format!("{mirror}/npm/-/whoami"), "job3", "npm/11").await, (200, "job3".to_owned()));
    for (agent, is_moved) in [("npm/11", false), ("yarn/1.22", false), ("pnpm/10 npm/?", true)] {
        let (_, packument) = get(format!("{mirror}/npm/tool"), "", agent).await;
        assert_eq!(packument.contains(&format!("{mirror}/npm/tool/-/tool-1.tgz")), is_moved, "{agent}");
    }
}

#[tokio::test]
async fn credentials_never_go_to_a_guessed_npm_upstream() {
    let (nodes, _net) = crate::tests::cluster(1, None).await;
    let (public, public_log) = registry("@open/tool", "").await;
    let (company, _) = registry("@team/tool", "secret").await;
    let npm = vec![public, format!("company={company}")];
    let settings = velo_config::Packages { npm, ..Default::default() };
    let mirror = start(&nodes[0].services.mirror, settings.clone()).await;
    let tarball = async |mirror: &str, prefix, scope, token| {
        get(format!("{mirror}{prefix}/@{scope}/tool/-/tool-1.tgz"), token, "npm/11").await
    };
    // npm 11 puts the path of its default registry first, and npm 10 does not.
    for prefix in ["/npm", ""] {
        let (status, text) = tarball(&mirror, prefix, "team", "secret1").await;
        assert!(status == 400 && text.contains("packages.npm_scopes"), "{status} {text}");
        assert_eq!(tarball(&mirror, prefix, "open", "secret1").await.0, 200);
        assert_eq!(get(format!("{mirror}/company/@team%2ftool"), "secret2", "npm/11").await.0, 200);
        assert_eq!(tarball(&mirror, prefix, "team", "secret2").await, (200, "@team/tool".to_owned()));
    }
    assert_eq!(get(format!("{mirror}/npm/download/@team/tool/1"), "", "npm/11").await.0, 404);
    // The token may still be that of the default registry.
    let npm_scopes = vec!["@team=company".to_owned()];
    let mirror =
        start(&nodes[0].services.mirror, velo_config::Packages { npm_scopes, ..settings.clone() }).await;
    assert_eq!(tarball(&mirror, "/npm", "team", "secret3").await.0, 400);
    assert_eq!(tarball(&mirror, "", "team", "secret3").await.0, 200);
    let public = vec!["npm".to_owned()];
    let mirror = start(&nodes[0].services.mirror, velo_config::Packages { public, ..settings }).await;
    assert_eq!(tarball(&mirror, "/npm", "team", "secret4").await.0, 200);
    assert_eq!(get(format!("{mirror}/npm/@open%2ftool"), "secret5", "pip/25").await.0, 200);
    assert!(public_log.lock().iter().all(|line| !line.contains("secret")), "{public_log:?}");
}

#[test]
fn only_usual_tarball_urls_move() {
    let text = r#"{"tarball" : "A/t-1.tgz", "readme": "\"tarball\":\"A/t\"", "x": {"tarball":"A/1/t.tgz"}}"#;
    assert_eq!(npm::move_tarballs(text, "A/", "B/"), text.replace(r#" : "A/"#, r#":"B/"#));
}

#[test]
fn links_are_resolved_and_decoded() {
    let html = format!(
        "<base href='https://files.example/x/'><!-- <a href=hidden-1.zip> --><a href='../'>up</a>\
         <A HREF='a-1%2Bcpu.whl?b=1&amp;c=2#sha256={}' data-dist-info-metadata=true data-yanked>a</A>",
        "07".repeat(32)
    );
    let files = pypi::list_files(html.as_bytes(), &page_url()).expect("valid");
    assert_eq!((files.len(), &files["/x/a-1+cpu.whl"].checksum), (2, &Some(Checksum::Sha256([7; 32]))));
    assert_eq!(
        files["/x/a-1+cpu.whl.metadata"].url,
        "https://files.example/x/a-1%2Bcpu.whl.metadata?b=1&c=2"
    );
    assert_eq!(Page::parse(html.as_bytes(), &page_url()).expect("valid").files[0].other["yanked"], true);
}

#[test]
fn file_names_lead_to_their_projects() {
    assert_eq!(
        pypi::candidate_projects("a-1/Zope.Foo_bar-1.0-1-py3-none-any.whl.metadata"),
        ["zope-foo-bar"]
    );
    assert_eq!(pypi::candidate_projects("django-2fa-1.0.tar.gz"), ["django-2fa", "django"]);
    assert!(pypi::candidate_projects("..-1.zip").is_empty());
}

#[test]
fn the_form_with_the_highest_quality_wins() {
    assert!(pypi::prefers_json("text/html; q=0.01, application/vnd.pypi.simple.v1+json"));
    assert!(!pypi::prefers_json("text/html, application/vnd.pypi.simple.v1+json;q=0.5"));
    assert!(!pypi::prefers_json("*/*"));
}

#[test]
fn old_npm_versions_are_checked_by_their_sha1() {
    let packument = json!({ "versions": { "0": {}, "1": { "dist": { "tarball": "a-1.tgz", "shasum": "07".repeat(20) } } } });
    let files = npm::list_files(packument.to_string().as_bytes(), &page_url()).expect("valid");
    assert_eq!(files["a-1.tgz"].checksum, Some(Checksum::Sha1([7; 20])));
}

#[test]
fn download_templates_are_expanded() {
    let template = "{prefix}/{lowerprefix}/{crate}-{version}/{sha256-checksum}";
    assert_eq!(crates::download_url(template, "Abc", "1.0", "ff"), "3/A/3/a/Abc-1.0/ff");
}

proptest! {
    #[test]
    fn text_survives_the_conversion_to_html(text in "[ -~äß]{1,30}") {
        let file = json!({
            "filename": "a-1.zip", "url": "/a-1.zip", "hashes": { "sha256": "00" },
            "yanked": text, "requires-python": text, "core-metadata": { "sha256": "11" },
        });
        let page = Page::parse(json!({ "files": [file] }).to_string().as_bytes(), &page_url()).expect("valid");
        let converted = Page::parse(page.to_html(&text).as_bytes(), &page_url()).expect("valid");
        prop_assert_eq!(page.files, converted.files);
    }

    #[test]
    fn names_stay_below_the_upstream_url(path in r"(/|/-/|@|\.|\.tgz|-1|a|ä|%2e|\?|#|\\){0,8}") {
        let _ = npm::Tarball::parse(&path);
        for name in pypi::candidate_projects(&path).into_iter().chain(npm::packument_path(&path)) {
            let url: Url = format!("{}{name}", page_url()).parse().expect("a URL");
            prop_assert_eq!(url.path(), format!("/simple/a/{name}"));
        }
    }
}
