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

    assert_eq!(counters(&mut sync(0, &first), ["trees", "built"]), [3, 3], "plain, native and the skeleton");
    cluster.wait_for_names("deltas/envs/");
    assert_eq!(counters(&mut sync(1, &second), ["built", "copied_files"]), [0, 0]);
    run(&second, "diff -r --no-dereference -x .velo-env -x .package-lock.json . ../reference");
    assert_eq!(run(&second, "cat prepared node_modules/*/output"), "plain\nchanged\nbuilt");

    run(&second, "sed -i 's/sha512-....../sha512-AAAAAA/' package-lock.json");
    assert_fails(&mut sync(1, &second), "EINTEGRITY");
    assert_eq!(run(&second, "node_modules/.bin/member"), "member");
}
