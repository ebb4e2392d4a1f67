//! Edits of the configuration file while a node runs, `velo config` and `velo down`.

use std::fs;
use std::process::Stdio;
use std::time::Duration;

use serde_json::{Value, json};
use velo_tests::content::random_file;
use velo_tests::{Cluster, Node, Settings, text, wait_until};

fn edit(node: &Node, change: impl FnOnce(String) -> String) {
    let file = node.dir.join("velo.toml");
    fs::write(&file, change(fs::read_to_string(&file).expect("its configuration"))).expect("written");
}

fn setting(node: &Node, key: &str) -> Value {
    node.json(&["config", key])["settings"][0].clone()
}

#[test]
fn limits_begin_and_end_during_a_transfer() {
    let mut cluster = Cluster::start(1);
    cluster.join(&Settings { extra: "[node]\nzone = \"far\"\n".into(), ..Settings::default() });
    cluster.wait_for_members();
    let source = cluster.path("source");
    let dest = cluster.path("dest");
    let [sender, receiver] = &cluster.nodes[..] else { unreachable!() };
    let limits =
        [(sender, "upload", "1Mbit/s"), (receiver, "download", "1Mbit/s"), (receiver, "zones", "*=1Mbit/s")];
    for (seed, (node, key, rate)) in (1..).zip(limits) {
        // The limit would let this take nine minutes.
        random_file(&source, seed, 64 << 20);
        let id = sender.json(&["put", text(&source)])["id"].as_str().expect("an id").to_owned();
        let section = format!("[net.limits]\n{key} = \"{rate}\"\n");
        edit(node, |file| file + &section);
        wait_until("the limit is in effect", || {
            setting(node, &format!("net.limits.{key}"))["source"] != "default"
        });

        let pieces_before = receiver.counter("pieces_received_total");
        let mut get =
            receiver.command(&["get", &id, text(&dest)]).stdout(Stdio::null()).spawn().expect("velo starts");
        wait_until("a piece arrives", || receiver.counter("pieces_received_total") > pieces_before);
        std::thread::sleep(Duration::from_secs(2));
        assert!(
            receiver.counter("pieces_received_total") < pieces_before + 32,
            "{key} does not limit the transfer"
        );

        edit(node, |file| file.replace(&section, ""));
        wait_until("the transfer ends", || get.try_wait().expect("its status").is_some());
        assert!(get.wait().expect("its status").success(), "{key}");
        assert!(fs::read(&source).expect("the source") == fs::read(&dest).expect("the copy"), "{key}");
    }
}

#[test]
fn edits_are_applied_or_reported() {
    let environment = vec![("VELO_S3_REVALIDATE_S", "1min".to_owned())];
    let extra =
        "[cache]\nurl = \"redis://:swordfish@127.0.0.1:1\"\n[repositories]\nread_token = \"sesame\"\n".into();
    let cluster = Cluster::start_with(1, &Settings { environment, extra, ..Settings::default() });
    let node = &cluster.nodes[0];
    let from_variable = json!({ "key": "s3.revalidate_s", "value": 60, "source": "the environment variable VELO_S3_REVALIDATE_S" });
    assert_eq!(setting(node, "s3.revalidate_s"), from_variable);
    assert!(
        setting(node, "cache.url")["source"]
            .as_str()
            .is_some_and(|source| source.contains("velo.toml, line"))
    );
    assert_eq!(node.json(&["status"])["after_restart"], json!([]));

    edit(node, |file| {
        file.replace("sesame", "simsim") + "[store]\ncapacity = \"3.84TB\"\n[log]\nlevel = \"warn\"\n"
    });
    let waiting = "wait for a restart: `repositories.read_token`, `store.capacity`";
    wait_until("status names the edits", || node.ok(&["status"]).contains(waiting));
    assert_eq!(setting(node, "store.capacity")["value"], "0");
    wait_until("the log has the warning", || node.log().contains(waiting));
    assert!(!node.log().contains("a setting has changed"), "the new level omits this line");
    edit(node, |file| file.replace("\"warn\"", "\"info\""));
    wait_until("the log has that line", || node.log().contains("a setting has changed"));

    let records =
        ["velod", "control"].map(|daemon| node.dir.join(format!("data/run/{daemon}-settings.json")));
    let mut shown = records.map(|file| fs::read_to_string(file).expect("a record")).concat();
    shown += &(node.ok(&["config"]) + &node.log());
    assert!(["swordfish", "sesame", "simsim"].iter().all(|secret| !shown.contains(secret)), "{shown}");

    edit(node, |file| file + "[net.limits]\nupload = \"fast\"\n");
    wait_until("the log has the error", || node.log().contains("cannot restart with this file"));
    assert_eq!(node.run(&["config", "--check"]).status.code(), Some(2));
    edit(node, |file| file.replace("fast", "0").replace("simsim", "sesame").replace("3.84TB", "0"));
    wait_until("no edit waits", || {
        let settings = node.json(&["config"]);
        settings["after_restart"] == json!([]) && settings["file_error"].is_null()
    });
}

#[test]
fn a_node_in_the_background_runs_until_down_and_reports_a_failed_start() {
    let scratch = tempfile::tempdir().expect("a directory");
    let node = Node::new(scratch.path(), &Settings::default());
    let started = node.json(&["up", "--init", "--background"]);
    let status = node.run(&["status"]).status;
    assert_eq!(node.json(&["down"])["was_running"], true);
    assert!(status.success() && started["join"]["token"].is_string(), "{started}");
    assert!(fs::read_to_string(node.dir.join("data/velo.log")).expect("a log").contains("velod is ready"));

    let taken = std::net::TcpListener::bind("127.0.0.1:0").expect("a free port");
    let address = taken.local_addr().expect("an address").to_string();
    let failed = node.run(&["--set", &format!("http.listen={address}"), "up", "--background"]);
    assert_eq!(node.json(&["down"])["was_running"], false);
    assert!(
        !failed.status.success() && String::from_utf8_lossy(&failed.stderr).contains(&address),
        "{failed:?}"
    );
}

#[test]
fn down_stops_a_supervised_node_and_single_daemons() {
    let mut cluster = Cluster::start(1);
    let node = &mut cluster.nodes[0];
    assert_eq!(node.json(&["down"])["was_running"], true);
    assert_eq!(node.run(&["status"]).status.code(), Some(4));
    assert_eq!(node.json(&["down"])["was_running"], false);
    node.stop();

    let daemons =
        ["data", "control"].map(|role| node.command(&["daemon", role]).spawn().expect("velo starts"));
    wait_until("the daemons answer", || node.run(&["status"]).status.success());
    node.ok(&["down"]);
    for mut daemon in daemons {
        assert_eq!(daemon.try_wait().expect("its status").map(|status| status.code()), Some(Some(0)));
    }
    node.up(&[]);
    assert!(!node.log().contains("WARN"), "a first start and clean stops warn of nothing: {}", node.log());
}

#[test]
fn a_node_with_an_invalid_file_can_be_used_and_stopped() {
    let extra = "[store]\nkeep_copy = true\ncapacity = \"3.84TB\"\n".to_owned();
    let cluster = Cluster::start_with(2, &velo_tests::Settings { extra, ..Default::default() });
    let node = &cluster.nodes[0];
    edit(node, |file| file + "[net.limit\nupload = 2Gbit/s\n");
    assert!(node.ok(&["status"]).contains("cannot restart with this file"));
    assert_eq!(node.ok(&["config", "-q", "net.limits.upload"]).trim(), "0");
    assert_eq!(node.run(&["config", "--check"]).status.code(), Some(2));
    crate::retention::put(&cluster, &cluster.nodes[1], "model", 1);
    let warning = crate::retention::stderr(node, &["get", "model", text(&cluster.path("copy"))], 0);
    assert!(warning.contains("cannot restart with this file"), "{warning}");
    assert!(node.json(&["du", "model"])["items"][0]["bytes"].as_u64() >= Some(2 << 20), "it keeps a copy");

    // A file with a fault may have meant another node.
    let other = cluster.path("other.toml");
    fs::copy(node.dir.join("velo.toml"), &other).expect("copied");
    let mut down = std::process::Command::new(velo_tests::velo_executable());
    assert_eq!(
        down.args(["down", "--config", text(&other)]).output().expect("velo runs").status.code(),
        Some(2)
    );

    assert_eq!(node.json(&["down"])["was_running"], true);
    assert_eq!(node.run(&["down"]).status.code(), Some(2));
}

#[test]
fn concurrent_downs_stop_the_node_once() {
    let cluster = Cluster::start(1);
    let node = &cluster.nodes[0];
    let downs = [(); 4].map(|()| node.command(&["down", "--json"]).stdout(Stdio::piped()).spawn());
    let results = downs.map(|down| down.and_then(|down| down.wait_with_output()).expect("velo runs"));
    assert!(results.iter().all(|result| result.status.success()), "{results:?}");
    let has_stopped = |stdout| serde_json::from_slice::<Value>(stdout).expect("JSON")["was_running"] == true;
    assert_eq!(results.iter().filter(|result| has_stopped(&result.stdout)).count(), 1);
}

#[test]
fn a_check_warns_if_the_services_cannot_read_the_file() {
    use std::os::unix::fs::{PermissionsExt as _, chown};

    let data = tempfile::tempdir().expect("a directory");
    if chown(data.path(), Some(7440), Some(7440)).is_err() {
        return velo_tests::skip("config --check for another user: it needs root");
    }
    let file = tempfile::NamedTempFile::new_in("/tmp").expect("a file");
    for (mode, warns) in [(0o600, true), (0o644, false)] {
        fs::set_permissions(&file, fs::Permissions::from_mode(mode)).expect("changed");
        let mut check = std::process::Command::new(velo_tests::velo_executable());
        let output = check
            .args(["--data-dir", text(data.path()), "config", "--check", text(file.path())])
            .output()
            .expect("it runs");
        assert!(output.status.success(), "{output:?}");
        assert_eq!(String::from_utf8_lossy(&output.stderr).contains("cannot read"), warns, "{output:?}");
    }
}

#[test]
fn warm_takes_zones_and_names_of_nodes() {
    let mut cluster = Cluster::start(1);
    for (name, zone) in [("one", "east"), ("two", "west"), ("three", "west")] {
        let extra = format!("[node]\nname = \"{name}\"\nzone = \"{zone}\"\n");
        cluster.join(&Settings { extra, ..Settings::default() });
    }
    cluster.wait_for_members();
    let node = &cluster.nodes[0];
    random_file(&cluster.path("file"), 1, 1000);
    node.ok(&["put", text(&cluster.path("file")), "--name", "file"]);
    let warmed = node.json(&["warm", "file", "--nodes", "east, two"]);
    let mut names =
        Vec::from_iter(warmed["nodes"].as_array().expect("a list").iter().map(|node| node["name"].as_str()));
    names.sort_unstable();
    assert_eq!(names, [Some("one"), Some("two")]);
    assert_eq!(node.run(&["warm", "file", "--nodes", "east,four"]).status.code(), Some(2));

    cluster.nodes[3].kill();
    let node = &cluster.nodes[0];
    wait_until("the node is down", || node.ok(&["peers"]).contains("down"));
    assert_eq!(node.json(&["warm", "file", "--nodes", "west"])["down"].as_array().map(Vec::len), Some(1));
    let output = node.run(&["warm", "file", "--nodes", "two,three"]);
    assert_eq!(output.status.code(), Some(1), "{output:?}");
    assert!(String::from_utf8_lossy(&output.stdout).contains("is on 1 of 2 nodes"), "{output:?}");

    let ids = [1, 2].map(|index| cluster.nodes[index].id().to_string()).join(",");
    cluster.nodes[1].stop();
    let node = &cluster.nodes[0];
    wait_until("the node has left", || node.ok(&["peers"]).contains("left"));
    assert_eq!(node.run(&["warm", "file", "--nodes", "one,two"]).status.code(), Some(1));
    assert_eq!(node.json(&["warm", "file", "--nodes", &ids])["down"].as_array().map(Vec::len), Some(1));
}
