//! Commands accept arguments as people type them, and point out the ones that are probably mistakes.

use std::fs;

use velo_tests::{Cluster, Node, text};

/// Runs a command that must end with this status, and returns its standard error.
fn said(node: &Node, arguments: &[&str], status: i32) -> String {
    let output = node.run(arguments);
    let message = String::from_utf8_lossy(&output.stderr).into_owned();
    assert_eq!(output.status.code(), Some(status), "{arguments:?}: {message}");
    message
}

fn with_model() -> (Cluster, String) {
    let cluster = Cluster::start(1);
    let model = cluster.path("model");
    fs::create_dir(&model).expect("a directory");
    for name in ["a.pt", "b.env", "c.json"] {
        fs::write(model.join(name), name).expect("a file");
    }
    (cluster, text(&model).to_owned())
}

#[test]
fn a_mistyped_name_gets_a_suggestion() {
    let (cluster, model) = with_model();
    let node = &cluster.nodes[0];
    let name = "models/llama-3:prod";
    for _ in 0..2 {
        node.ok(&["put", &model, "--name", name, "--base", name]);
    }
    for arguments in [
        &["stat", "models/lama-3:prod"][..],
        &["get", "models/llama-3", text(&cluster.path("dest"))],
        &["put", &model, "--name", name, "--base", "models/llama-3:prd"],
        &["ls", "models"],
        &["ref", "log", "Models/llama-3:prod"],
        &["ref", "rm", "modles/llama-3:prod"],
        &["ref", "rollback", "models/llama3:prod"],
    ] {
        assert!(said(node, arguments, 3).contains("did you mean `models/llama-3:prod`?"), "{arguments:?}");
    }
    assert!(!said(node, &["stat", "models/llama-3:prod@9"], 3).contains("did you mean"));
    assert!(!said(node, &["stat", "vm/web"], 3).contains("did you mean"));
    assert!(node.ok(&["ls", "models/"]).contains(name));
    assert!(said(node, &["put", &model, "--name", "deltas/mine"], 0).contains("listings omit"));
}

#[test]
fn patterns_that_match_nothing_and_empty_directories_get_warnings() {
    let (cluster, model) = with_model();
    let node = &cluster.nodes[0];
    let dest = cluster.path("dest");
    let empty = cluster.path("empty");
    let warning =
        said(node, &["put", &model, "--name", "m", "--exclude", "*.{pt,env}", "--exclude", "*.evn"], 0);
    assert_eq!(warning.matches("matches no file").count(), 1, "{warning}");
    assert!(warning.contains("`*.evn`") && warning.starts_with("1 file,"), "{warning}");

    let warning =
        said(node, &["get", "m", text(&dest), "--include", "*.json", "--include", "*.safetensor"], 0);
    assert!(warning.contains("`*.safetensor` matches no file") && !warning.contains("`*.json`"), "{warning}");

    fs::create_dir(&empty).expect("a directory");
    assert!(said(node, &["put", text(&empty), "--name", "m"], 0).contains("has no files"));
    assert!(said(node, &["get", "m", text(&dest), "--delete"], 0).contains("an empty directory"));
}

#[test]
fn an_invalid_reference_is_explained_as_what_it_resembles() {
    let cluster = Cluster::start(1);
    for (reference, remedy) in [
        ("models/*", "`velo ref ls` lists the names"),
        ("my model", "use letters, digits"),
        ("blob:xyz", "must be hexadecimal digits"),
    ] {
        let message = said(&cluster.nodes[0], &["get", reference, text(&cluster.path("dest"))], 2);
        assert!(message.contains(remedy), "{message}");
    }
}

#[test]
fn a_file_in_place_of_a_name_and_a_mistyped_prefix_are_pointed_out() {
    let (cluster, model) = with_model();
    let node = &cluster.nodes[0];
    let dest = cluster.path("dest");
    node.ok(&["put", &model, "--name", "models/m"]);
    let remedy = said(node, &["get", "models/m/c.json", text(&dest)], 3);
    assert!(remedy.contains("`velo get models/m DEST --path c.json`"), "{remedy}");
    node.ok(&["get", "models/m", text(&dest), "--path", "c.json"]);
    assert_eq!(fs::read(&dest).expect("the file"), b"c.json");

    for (prefix, is_mistyped) in [("models/", false), ("modles/", true)] {
        for rule in [&["ref", "keep", prefix, "--versions", "3"][..], &["replicate", prefix, "--follow"]] {
            assert_eq!(said(node, rule, 0).contains("no name matches"), is_mistyped, "{rule:?}");
        }
    }
}

#[test]
fn a_tilde_is_the_home_directory_unless_such_a_directory_exists() {
    let (cluster, model) = with_model();
    let node = &cluster.nodes[0];
    node.ok(&["put", &model, "--name", "m"]);
    let get = || {
        let mut command = node.command(&["get", "m", "~/copy"]);
        assert!(
            command
                .env("HOME", cluster.path("home"))
                .current_dir(&model)
                .status()
                .expect("velo starts")
                .success()
        );
    };
    get();
    assert!(cluster.path("home/copy/a.pt").exists());
    fs::create_dir(cluster.path("model/~")).expect("a directory");
    get();
    assert!(cluster.path("model/~/copy/a.pt").exists());
}
