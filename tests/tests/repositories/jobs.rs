//! CI jobs at a mirror: what they cost the forge, the recipes of the manual, and their access in an outage.

use std::fs;
use std::sync::Arc;

use velo_tests::forge::Forge;
use velo_tests::repository::git_command;
use velo_tests::services::http;
use velo_tests::wait_until;

use crate::work::Site;

/// `m:1`, `a:1` and `b:1`.
const USERS: [&str; 3] = ["Basic bTox", "Basic YTox", "Basic Yjox"];

/// Starts a private forge, and mirrors `path` without polls.
fn follow(site: &Site, path: &str, options: &[&str]) -> Arc<Forge> {
    let forge = Forge::start(&site.cluster.path("forge"));
    forge.state.lock().admitted = USERS.into();
    let url = forge.url.replace("://", "://m:1@") + path;
    site.cluster.nodes[0].ok(&[&["repo", "add", &url, "--follow", "--interval", "0s"], options].concat());
    forge
}

#[test]
fn jobs_list_only_their_own_refs_and_share_packs() {
    let site = Site::start(2, "");
    let forge = follow(&site, "/team/app", &[]);
    let node = &site.cluster.nodes[1];
    let url = site.url(1, "a:1@");
    site.git(&format!("clone {url} first"));
    let (listings, packs) = {
        let state = forge.state.lock();
        (state.full_listings, state.packs)
    };
    let unnamed = site.push("file", b"only by its id");
    site.git("-C work reset --hard HEAD~");
    site.git("-C work push --force origin HEAD:main");
    let built = node.metric("velo_control_git_packs_built_total");
    for job in 0..3 {
        site.git(&format!("-C forge/team/app.git branch pipeline{job}"));
        site.git(&format!("ls-remote --heads {url}"));
        site.git(&format!("init job{job}"));
        site.git(&format!("-C job{job} fetch --no-tags {url} {unnamed}"));
    }
    assert_eq!(node.metric("velo_control_git_packs_built_total"), built + 1);
    site.git("-C work tag --annotate --message release v1");
    site.git("-C work push origin v1");
    site.git(&format!("clone --depth 1 {url} tagged"));
    assert_eq!(site.git("-C tagged describe"), "v1");
    let commit = site.push("file", b"for velo get");
    node.ok(&["get", "repo://team/app@main", &site.path("tree")]);
    assert_eq!(site.read("tree/file"), b"for velo get");
    {
        let state = forge.state.lock();
        assert_eq!((state.full_listings, state.packs), (listings, packs + 3));
    }
    assert_eq!(node.metric("velo_control_git_passed_requests_total"), 0);

    forge.state.lock().is_down = true;
    let refs = site.git(&format!("ls-remote {url}"));
    assert!(
        refs.contains(&format!("{commit}\trefs/heads/main"))
            && refs.contains("pipeline2")
            && !refs.contains("velo/"),
        "{refs}"
    );
    assert!(site.can_read(&site.url(0, "a:1@")), "a grant holds on all nodes");
    assert!(node.ok(&["repo", "ls"]).contains("possibly behind"), "a replica knows the state of its primary");
    let status = node.json(&["repo", "status", "team/app"]);
    let copy = std::path::Path::new(status["repository"]["path"].as_str().expect("a local copy"));
    wait_until("the replica has a bitmap", || {
        fs::read_dir(copy.join("objects/pack")).expect("packs").flatten().any(|file| {
            let name = file.file_name().to_string_lossy().into_owned();
            name.starts_with("multi-pack-index-") && name.ends_with(".bitmap")
        })
    });
}

#[test]
fn a_maximum_age_hides_neither_new_refs_nor_pushes() {
    let site = Site::start(1, "");
    let _forge = follow(&site, "/team/app", &["--max-age", "1h"]);
    let url = site.url(0, "a:1@");
    site.git(&format!("clone {url} clone"));
    let old = site.git(&format!("ls-remote {url}"));
    site.git("-C forge/team/app.git update-ref refs/pipelines/1 main");
    assert_eq!(site.git(&format!("ls-remote {url}")), old);
    site.git("-C clone fetch origin refs/pipelines/1");
    site.git("-C clone push origin HEAD:pushed");
    assert!(site.git(&format!("ls-remote {url}")).contains("pushed"));
}

#[test]
fn names_and_refusals_are_those_of_the_forge() {
    let site = Site::start(1, "");
    let forge = follow(&site, "/team", &["--on-demand"]);
    let node = &site.cluster.nodes[0];
    let url = |user, name| site.url(0, user).replace("app", name);
    for name in ["WebApp", "c++", "new"] {
        site.git(&format!("clone --bare work forge/team/{name}.git"));
    }
    forge.state.lock().renamed = Some(["/team/old.git", "/team/new.git"]);
    for name in ["WebApp", "c++", "old"] {
        site.git(&format!("clone {} {name}", url("a:1@", name)));
        site.git(&format!("-C {name} push origin HEAD:pushed"));
    }
    assert!(node.ok(&["repo", "ls"]).contains("team/WebApp"));
    let (status, _, body) = http("GET", &(url("", "app") + "/info/refs?service=git-upload-pack"), &[], b"");
    assert_eq!((status, &body[..]), (401, &b"the forge refuses\n"[..]));
    let elsewhere = url("", "app").replace("team", "other") + "/info/refs?service=git-upload-pack";
    assert_eq!(
        http("GET", &elsewhere, &[("Authorization", USERS[1])], b"").0,
        404,
        "the login may be for another forge"
    );
}

#[test]
fn the_recipe_for_actions_checkout_finds_the_token_of_the_forge() {
    let site = Site::start(1, "");
    let forge = follow(&site, "/team/app", &[]);
    let manual = include_str!("../../../docs/guides/mirrors.md")
        .split("```sh tests/tests/repositories/jobs.rs\n")
        .skip(1);
    let recipe: String = manual.filter_map(|block| block.split("```").next()).collect();
    let node = format!("http://{}", site.cluster.nodes[0].git().expect("a Git port"));
    let recipe = recipe.replace("https://NODE:7443", &node).replace("https://forge.example", &forge.url);
    let store = format!("[credential]\nhelper = store --file {}\n", site.path("stored"));
    fs::write(site.path("gitconfig"), store).expect("written");
    let mut shell = git_command(site.cluster.scratch.path());
    shell.env("GIT_CONFIG_GLOBAL", site.path("gitconfig")).args([
        "-c",
        &format!("alias.setup=!{recipe}"),
        "setup",
    ]);
    assert!(shell.status().expect("Git starts").success());
    // The action stores its token in this form, for the forge's address only.
    site.git("init job");
    let header = format!("[http \"{}/\"]\nextraheader = AUTHORIZATION: basic YTox\n", forge.url);
    fs::write(site.path("job/.git/config"), [site.read("job/.git/config"), header.into()].concat())
        .expect("written");
    let commit = site.git("-C work rev-parse HEAD");
    let log = site.git(&format!(
        "-C job fetch --no-tags --depth=1 {}/team/app +{commit}:refs/remotes/origin/main",
        forge.url
    ));
    assert!(log.contains("velo: this pack comes from"), "{log}");
    assert!(!site.cluster.path("stored").exists(), "the next job would find the token");
}

#[test]
fn the_operators_secret_reads_listed_mirrors_only_in_an_outage() {
    let site = Site::start(1, "outage_secret = 'spare'\noutage_repositories = ['team/app']\n");
    let forge = follow(&site, "/team", &["--on-demand"]);
    site.git("clone --bare work forge/team/other.git");
    ["team/app", "team/other"].iter().for_each(|name| _ = site.cluster.nodes[0].ok(&["repo", "fetch", name]));
    let can_read = |secret, user, name| {
        let url = site.url(0, user).replace("app", name);
        site.try_git(&format!("-c http.extraHeader=Velo-Outage-Secret:{secret} ls-remote {url}"))
            .status
            .success()
    };
    assert!(!can_read("spare", "refused:1@", "app"));
    forge.state.lock().is_down = true;
    assert!(can_read("spare", "new:1@", "app"));
    for (secret, user, name) in [
        ("wrong", "new:1@", "app"),
        ("spare", "new:1@", "other"),
        ("spare", "refused:1@", "app"),
        ("spare", "", "app"),
    ] {
        assert!(!can_read(secret, user, name), "{secret} {user} {name}");
    }
    let fetch = site.url(0, "") + "/git-upload-pack";
    assert_eq!(
        http("POST", &fetch, &[("Authorization", "Basic bmV3OjE=")], b"0000").0,
        503,
        "a session needs the secret too"
    );
}

#[test]
fn a_changed_token_file_is_read_again_and_a_full_budget_adds_no_mirror() {
    let site = Site::start(1, "on_demand_cache = '1KiB'\n");
    let forge = Forge::start(&site.cluster.path("forge"));
    let node = &site.cluster.nodes[0];
    let token = site.path("token");
    fs::write(&token, "1\n").expect("written");
    let url = forge.url.replace("://", "://m@") + "/team";
    node.ok(&["repo", "add", &url, "--follow", "--on-demand", "--token-file", &token]);
    // `m:2` and `a:1`.
    forge.state.lock().admitted = vec!["Basic bToy", USERS[1]];
    let fetch = || node.run(&["repo", "fetch", "team/app"]).status.success();
    assert!(!fetch());
    wait_until("the failure is reported", || {
        String::from_utf8_lossy(&node.run(&["status"]).stdout).contains("cannot be made")
    });
    fs::write(&token, "2\n").expect("written");
    wait_until("the new token is used", fetch);
    wait_until("the budget is reported", || {
        String::from_utf8_lossy(&node.run(&["status"]).stdout).contains("on_demand_cache")
    });
    site.git("clone --bare work forge/team/other.git");
    site.git(&format!("clone {} other", site.url(0, "a:1@").replace("app", "other")));
    assert!(!node.ok(&["repo", "ls"]).contains("team/other"));
}

#[test]
fn a_removed_mirror_frees_the_lfs_files_that_nobody_else_has_pinned() {
    let site = Site::start(1, "");
    if !site.track_lfs() {
        return;
    }
    let node = &site.cluster.nodes[0];
    let contents = [1, 2, 3].map(|byte| vec![byte; 200_000]);
    for (name, content) in ["before.bin", "after.bin", "own.bin"].into_iter().zip(&contents) {
        site.push(name, content);
    }
    node.ok(&["put", &site.path("work/before.bin")]);
    let _forge = follow(&site, "/team/app", &[]);
    site.git(&format!("clone {} clone", site.url(0, "a:1@")));
    node.ok(&["put", &site.path("work/after.bin")]);
    let ids = contents.map(|content| format!("blob:{}", velo_object::BlobId::of(&content).to_hex()));
    let pinned = || ids.each_ref().map(|id| node.json(&["stat", id])["here"]["pinned"] == true);
    assert_eq!(pinned(), [true; 3]);
    node.ok(&["repo", "remove", "team/app"]);
    wait_until("the mirror's own file is cache", || !pinned()[2]);
    assert_eq!(pinned(), [true, true, false]);
}
