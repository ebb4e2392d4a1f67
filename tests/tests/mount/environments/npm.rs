//! `node_modules`, from local archives.

use std::path::Path;

use serde_json::{Value, json};
use velo_tests::{Cluster, has_program, skip, text};

use super::{assert_fails, counters, shell, stdout, velo, write};

fn write_package(dir: &Path, name: &str, mut manifest: Value) {
    (manifest["name"], manifest["version"], manifest["bin"]) =
        (name.into(), "1.0.0".into(), "main.js".into());
    write(&dir.join("package.json"), &manifest.to_string());
    write(&dir.join("main.js"), &format!("#!/usr/bin/env node\nconsole.log('{name}')"));
}

#[test]
fn node_modules_equals_that_of_npm() {
    if !has_program("npm") {
        return skip("velo env: npm is not installed");
    }
    let cluster = Cluster::start(2);
    let [reference, first, second] = ["reference", "first", "second"].map(|name| cluster.path(name));
    let settings = [("npm_config_cache", cluster.path("cache")), ("npm_config_offline", "true".into())];
    let run = |dir: &Path, script: &str| stdout(shell(dir, script).envs(settings.clone()));
    let sync = |node: usize, dir: &Path| {
        let mut command = velo(&cluster.nodes[node], &["env", "sync", text(dir)]);
        command.envs(settings.clone());
        command
    };
    let script = "echo built > output; echo changed > ../edited/output";
    let packages = [
        ("plain", json!({})),
        ("edited", json!({})),
        ("native", json!({ "scripts": { "install": script } })),
        ("foreign", json!({ "os": ["win32"] })),
    ];
    for (name, manifest) in packages {
        write_package(&reference.join("package"), name, manifest);
        run(&reference, &format!("tar czf {name}.tgz package"));
    }
    write_package(&reference.join("member"), "member", json!({}));
    let manifest = json!({
        "workspaces": ["member"],
        "scripts": { "prepare": "plain > prepared" },
        "dependencies": { "plain": "file:plain.tgz", "edited": "file:edited.tgz", "native": "file:native.tgz" },
        "optionalDependencies": { "foreign": "file:foreign.tgz" },
    });
    write_package(&reference, "app", manifest);
    run(&reference, "cp -r . ../first; npm install --no-audit --no-update-notifier");
    run(&first, "cp ../reference/package-lock.json .; cp -r . ../second");

    // The script of `native` edits another package, so the trees are `plain`, the skeleton, and one of these two.
    for (options, builds) in [(&[][..], 3), (&["--share-builds"], 2)] {
        assert_eq!(counters(sync(0, &first).args(options), ["trees", "built"]), [3, builds]);
        cluster.wait_for_names("deltas/envs/");
        assert_eq!(counters(sync(1, &second).args(options), ["built", "linked_files"]), [0, 0]);
        run(&second, "diff -r --no-dereference -x .package-lock.json . ../reference");
        assert_eq!(run(&second, "cat prepared node_modules/*/output"), "plain\nchanged\nbuilt");
    }

    let rebuild = |script: &str| {
        write_package(&first.join("package"), "native", json!({ "scripts": { "install": script } }));
        run(
            &first,
            "tar czf native.tgz package; rm -r package-lock.json node_modules; npm install --no-audit --ignore-scripts",
        );
        let output = sync(0, &first).arg("--share-builds").output().unwrap();
        assert!(output.status.success(), "{output:?}");
        String::from_utf8(output.stderr).unwrap()
    };
    assert!(
        !rebuild("mkdir -p $HOME/.cache/node-gyp; touch $HOME/.cache/node-gyp/header")
            .contains("no host gets")
    );
    assert!(
        rebuild("mkdir $HOME/.cache; touch $HOME/.cache/browser")
            .contains("~/.cache/browser, which no host gets")
    );

    run(&second, "sed -i 's/sha512-....../sha512-AAAAAA/' package-lock.json");
    assert_fails(&mut sync(1, &second), "EINTEGRITY");
}

#[test]
fn a_sync_follows_the_users_settings_and_publishes_only_complete_installations() {
    if !has_program("npm") {
        return skip("velo env: npm is not installed");
    }
    let cluster = Cluster::start(1);
    let project = cluster.path("project");
    let npmrc = cluster.path("npmrc");
    let settings = [
        ("npm_config_cache", cluster.path("cache")),
        ("npm_config_offline", "true".into()),
        ("npm_config_userconfig", npmrc.clone()),
    ];
    let run = |script: &str| stdout(shell(&project, script).envs(settings.clone()));
    let sync = || {
        super::json(velo(&cluster.nodes[0], &["env", "sync", text(&project)]).envs(settings.clone()))["environments"][0].clone()
    };
    for name in ["plain", "tool", "optional"] {
        write_package(&project.join("package"), name, json!({}));
        run(&format!("tar czf {name}.tgz package"));
    }
    let manifest = json!({
        "dependencies": { "plain": "file:plain.tgz", "alias": "file:plain.tgz" },
        "devDependencies": { "tool": "file:tool.tgz" },
        "optionalDependencies": { "optional": "file:optional.tgz" },
    });
    write_package(&project, "app", manifest);
    run(
        "npm install --package-lock-only --no-audit; rm -rf ../cache; mv optional.tgz kept; echo damaged > optional.tgz",
    );
    assert!(sync()["handed_over"].to_string().contains("node_modules/optional"));
    assert_eq!(
        run("mv kept optional.tgz; echo node_modules/*"),
        "node_modules/alias node_modules/plain node_modules/tool"
    );
    assert_eq!(sync()["linked_files"], 8);

    // `npm link` makes such a link, and the sync must not write through it.
    let inode =
        run("rm -r node_modules/alias; ln -s ../package node_modules/alias; stat -c %i node_modules/plain");
    write(&npmrc, "omit=dev");
    assert_eq!(sync()["linked_files"], 2);
    assert_eq!(run("ls node_modules; node package/main.js"), "alias\noptional\nplain\noptional");
    assert_eq!(run("stat -c %i node_modules/plain"), inode, "unchanged packages stay in place");
    write(&npmrc, "bin-links=false");
    assert!(sync()["handed_over"].to_string().contains("bin-links"));
    run("test ! -e node_modules/.bin");
}
