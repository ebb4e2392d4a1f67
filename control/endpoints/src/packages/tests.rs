//! Formats and paths that the system tests with real clients do not produce.

use proptest::prelude::*;
use reqwest::Url;
use serde_json::json;
use velo_remote::mock;
use velo_upstream::mirror::Checksum;

use super::simple::Page;
use super::*;

fn page_url() -> Url {
    "https://index.example/simple/a/".parse().expect("a URL")
}

#[tokio::test]
async fn a_listed_file_needs_its_own_permission() {
    use axum::http::header::AUTHORIZATION;

    let (nodes, _net) = crate::tests::cluster(1, None).await;
    let server = mock::serve(|request| {
        let mut response = mock::file(&request, b"wheel", &[]);
        if request.header(AUTHORIZATION) != "alice" {
            *response.status_mut() = StatusCode::FORBIDDEN;
        }
        response
    })
    .await;
    let upstream =
        Upstream { ecosystem: Ecosystem::Pypi, name: "pypi".to_owned(), url: server.parse().expect("a URL") };
    for (caller, expected) in [(Some("alice"), 200), (Some("bob"), 403), (None, 403)] {
        let mut headers = HeaderMap::new();
        if let Some(caller) = caller {
            headers.insert(AUTHORIZATION, caller.parse().expect("a valid header value"));
        }
        let request = Request {
            mirror: &nodes[0].services.mirror,
            listings: &Listings::default(),
            upstream: &upstream,
            revalidate_s: 60,
            method: &Method::GET,
            headers: &headers,
        };
        let (url, checksum) = (format!("{server}/a-1.whl"), Some(Checksum::of(b"wheel")));
        let result = request.serve_file(listing::Artifact { url, checksum, size_bytes: None }, false).await;
        let status = result.map_or_else(|error| error.status(), |response| response.status());
        assert_eq!(status.as_u16(), expected, "{caller:?}");
    }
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
fn credentials_never_go_to_a_guessed_npm_upstream() {
    let upstreams = [("npm", "a.example/"), ("second", "b.example/"), ("corp", "c.example/npm/repo/")].map(
        |(name, url)| Upstream {
            ecosystem: Ecosystem::Npm,
            name: name.into(),
            url: format!("https://{url}").parse().expect("a URL"),
        },
    );
    let headers = HeaderMap::from_iter([(axum::http::header::AUTHORIZATION, 1.into())]);
    for (path, expected) in [
        ("/npm/@s/a/-/a-1.tgz", Some("npm")),
        ("/npm/repo/a/-/a-1.tgz", Some("corp")),
        ("/corp/npm/repo/@s/a/-/@s/a-1.tgz", Some("corp")),
        ("/npm/-/npm-1.tgz", None),
    ] {
        let upstream = npm::Tarball::parse(path).expect("a tarball").upstream(&upstreams, &headers);
        assert_eq!(upstream.ok().map(|upstream| upstream.name.as_str()), expected, "{path}");
    }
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
