//! Mirrors of a forge: freshness, access control, outages and organisations. `tests/gitea` uses a real forge.

use aws_lc_rs::hmac;
use velo_tests::forge::Forge;
use velo_tests::services::http;
use velo_tests::wait_until;

use crate::work::Site;

/// `m:1`, `a:1` and `b:1`.
const USERS: [&str; 3] = ["Basic bTox", "Basic YTox", "Basic Yjox"];

#[test]
fn a_private_mirror_is_current_and_checks_access() {
    let mut site = Site::start(2, "webhook_secret = \"hook\"\n");
    let forge = Forge::start(&site.cluster.path("forge"));
    forge.state.lock().admitted = USERS.into();
    let upstream = forge.url.replace("://", "://m:1@") + "/team/app";
    site.cluster.nodes[0].ok(&["repo", "add", &upstream, "--follow", "--interval", "0s"]);
    wait_until("the replica knows the mirror", || {
        site.cluster.nodes[1].run(&["repo", "status", "team/app"]).status.success()
    });
    let [anonymous, a, b, wrong] = ["", "a:1@", "b:1@", "a:2@"].map(|user| site.url(1, user));
    for version in [0, 2] {
        let commit = site.push("file", &[version]);
        assert!(site.git(&format!("-c protocol.version={version} ls-remote {a}")).contains(&commit));
    }
    assert!(!site.can_read(&anonymous) && !site.can_read(&wrong) && site.can_read(&b));
    assert_eq!(http("POST", &format!("{anonymous}/git-upload-pack"), &[], b"0000").0, 401);

    if !site.track_lfs() {
        return;
    }
    site.push("large.bin", &[7; 200_000]);
    let packs = forge.state.lock().packs;
    std::thread::scope(|scope| {
        for (index, url) in [&a, &a, &b, "velo://Team/App.git"].into_iter().enumerate() {
            let site = &site;
            scope.spawn(move || {
                site.git(&format!("clone {url} clone{index}"));
                assert!(site.read(&format!("clone{index}/large.bin")) == [7; 200_000]);
            });
        }
    });
    assert_eq!(forge.state.lock().packs, packs + 1);
    assert_eq!(forge.state.lock().lfs_downloads, 1);
    assert_eq!(site.cluster.nodes[1].metric("velo_control_git_passed_requests_total"), 0);

    site.git("-C clone0 push --no-verify origin HEAD:pushed");
    site.git("-C forge/team/app.git rev-parse --verify pushed");
    let tag = hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, b"hook"), b"{}");
    let signature = tag.as_ref().iter().fold("sha256=".to_owned(), |text, byte| format!("{text}{byte:02x}"));
    let notify =
        |body| http("POST", &format!("{anonymous}/webhook"), &[("X-Hub-Signature-256", &signature)], body).0;
    assert_eq!((notify(b"[]"), notify(b"{}")), (403, 202));
    let status = site.cluster.nodes[1].json(&["repo", "status", "team/app"]);
    let copy = status["repository"]["path"].as_str().expect("a local copy");
    wait_until("the webhook has caused a fetch", || {
        site.git(&format!("ls-remote {copy}")).contains("pushed")
    });

    forge.state.lock().admitted.pop();
    assert!(!site.can_read(&b));
    forge.state.lock().is_down = true;
    assert!(site.git(&format!("clone {a} offline")).contains("may be out of date"));
    assert!([&anonymous, &b, &wrong].iter().all(|url| !site.can_read(url)));
    wait_until("the outage is reported", || {
        site.cluster.nodes[0].ok(&["repo", "ls"]).contains("possibly behind")
    });
    forge.state.lock().is_down = false;

    site.cluster.nodes[0].stop();
    let commit = site.push("file", b"without the primary");
    assert!(site.git(&format!("ls-remote {a}")).contains(&commit));
    wait_until("the replica fetches", || {
        site.cluster.nodes[1].run(&["repo", "fetch", "team/app"]).status.success()
    });
    assert!(site.git(&format!("ls-remote {copy}")).contains(&commit));
    site.cluster.nodes[1].ok(&["repo", "remove", "team/app"]);
    assert!(!site.can_read(&a));
}

#[test]
fn credentials_that_read_a_public_repository_do_not_open_later_private_commits() {
    let site = Site::start(1, "");
    let forge = Forge::start(&site.cluster.path("forge"));
    let node = &site.cluster.nodes[0];
    site.push("file", b"public");
    let upstream = forge.url.replace("://", "://m:1@") + "/team/app";
    node.ok(&["repo", "add", &upstream, "--follow", "--interval", "0s"]);
    let url = site.url(0, "") + "/info/refs?service=git-upload-pack";
    let status = || http("GET", &url, &[("Authorization", "Bearer any")], b"").0;
    assert_eq!(status(), 200);
    forge.state.lock().is_down = true;
    assert_eq!(status(), 200);
    forge.state.lock().admitted = USERS.into();
    forge.state.lock().is_down = false;
    site.push("file", b"private");
    node.ok(&["repo", "fetch", "team/app"]);
    forge.state.lock().is_down = true;
    let fetch = site.url(0, "") + "/git-upload-pack";
    assert_eq!(http("POST", &fetch, &[("Authorization", "Bearer any")], b"0000").0, 503);
    assert_eq!(status(), 503);
}

#[test]
fn organisations_and_first_clones_create_mirrors() {
    let site = Site::start(1, "");
    let forge = Forge::start(&site.cluster.path("forge"));
    let node = &site.cluster.nodes[0];
    site.git("init --bare forge/team/.github.git");
    forge.state.lock().is_limited = true;
    for (name, option) in [("hub", "--org=github"), ("lab", "--org=gitlab"), ("team", "--on-demand")] {
        node.ok(&[
            "repo",
            "add",
            &format!("{}/team", forge.url),
            "--follow",
            "--interval=1s",
            "--name",
            name,
            option,
        ]);
    }
    let wait_for = |expected: &[&str]| {
        wait_until(&expected.join(" "), || {
            let list = node.json(&["repo", "ls"]);
            list["repositories"].as_array().expect("a list").iter().map(|view| &view["name"]).eq(expected)
        });
    };
    let url = site.url(0, "");
    site.git(&format!("clone {url} clone"));
    assert!(!site.can_read(&url.replace("app", "none")));
    wait_for(&["hub/.github", "hub/app", "lab/.github", "lab/app", "team/app"]);
    std::fs::rename(site.path("forge/team/.github.git"), site.path("forge/team/new.git")).expect("renamed");
    wait_for(&["hub/app", "hub/new", "lab/app", "lab/new", "team/app"]);
    forge.state.lock().is_down = true;
    assert!(site.can_read(&url), "a public mirror stays readable");
}

#[test]
fn a_change_of_settings_keeps_the_credentials() {
    let site = Site::start(1, "");
    let forge = Forge::start(&site.cluster.path("forge"));
    forge.state.lock().admitted = USERS.into();
    let upstream = format!("{}/team/app", forge.url);
    let follow = |url: &str| site.cluster.nodes[0].run(&["repo", "add", url, "--follow"]).status.success();
    assert!(!follow(&upstream));
    assert!(follow(&upstream.replace("://", "://m:1@")));
    assert!(follow(&upstream));
}
