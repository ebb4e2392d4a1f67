//! Remote commands through nginx, which sends each request to the next node.

use std::process::Command;

use velo_tests::content::{assert_same, many_files, random_file, same_file};
use velo_tests::services::{Service, debian_program};
use velo_tests::{Cluster, text, wait_until};

use super::Token;
use super::laptop::Laptop;

/// Starts nginx, which also serves the folder `www`. It refuses uploads with 429 while the file `busy` exists.
fn balance(cluster: &Cluster) -> Option<(Service, Laptop)> {
    let program = debian_program("nginx")?;
    let dir = text(cluster.scratch.path());
    let nodes = String::from_iter(
        cluster.nodes.iter().map(|node| format!("server {};", node.http().expect("an address"))),
    );
    let paths = ["client_body", "proxy", "fastcgi", "uwsgi", "scgi"]
        .map(|kind| format!("{kind}_temp_path temp;"))
        .concat();
    let nginx = Service::start(|port| {
        let config = format!(
            "daemon off; master_process off; pid pid; events {{}} http {{ {paths} access_log access.log; upstream velo {{ {nodes} }}
            client_max_body_size 0; proxy_request_buffering off; proxy_set_header Host $http_host;
            server {{ listen 127.0.0.1:{port}; location /www {{ root {dir}; }} location / {{ proxy_pass http://velo; }}
            location ~ /puts/.*/ {{ if (-f {dir}/busy) {{ return 429; }} proxy_pass http://velo; }} }} }}"
        );
        std::fs::write(cluster.path("nginx.conf"), config).expect("written");
        let mut command = Command::new(program);
        command.args(["-p", dir, "-e", "error.log", "-c", "nginx.conf"]);
        command
    });
    let token = Token::create(&cluster.nodes[0], &format!("lead --administer a --read {}/www", nginx.url()));
    let laptop =
        Laptop::new(cluster, vec![("VELO_SERVER", nginx.url()), ("VELO_ACCESS_TOKEN", token.bearer)]);
    Some((nginx, laptop))
}

#[test]
fn commands_with_state_work_on_any_node() {
    let cluster = Cluster::start(3);
    let Some((nginx, laptop)) = balance(&cluster) else { return };
    let model = cluster.path("www");
    many_files(&model.join("small"), 1, 200, 3000);
    (1..4).for_each(|seed| random_file(&model.join(seed.to_string()), seed, 3_000_000));
    laptop.json(&["get", &format!("{}/www/1", nginx.url()), text(&cluster.path("file"))]);
    assert!(same_file(&model.join("1"), &cluster.path("file")));
    laptop.json(&["put", text(&model), "--name", "a/m", "--copies", "2"]);
    laptop.json(&["get", "a/m", text(&cluster.path("copy"))]);
    assert_same(&model, &cluster.path("copy"));
    laptop.json(&["warm", "a/m", "--nodes", "all"]);
    assert!(laptop.run_with_input(&["put", "-", "--name", "a/note"], "from a pipe").status.success());
    laptop.json(&["get", "a/note", text(&cluster.path("note"))]);
    assert_eq!(std::fs::read(cluster.path("note")).expect("a file"), b"from a pipe");
    laptop.json(&["purge", "a/note", "--yes"]);
}

#[test]
fn a_put_waits_while_it_is_refused_and_continues_after_its_node_is_killed() {
    let mut cluster = Cluster::start(3);
    let Some((_nginx, laptop)) = balance(&cluster) else { return };
    let [file, busy, log] = ["file", "busy", "access.log"].map(|name| cluster.path(name));
    random_file(&file, 1, 3_000_000);
    std::fs::write(&busy, "").expect("written");
    std::thread::scope(|scope| {
        let put = scope.spawn(|| laptop.json(&["put", text(&file), "--name", "a/m"]));
        wait_until("the upload is refused", || {
            std::fs::read_to_string(&log).is_ok_and(|log| log.contains(" 429 "))
        });
        let home = cluster.nodes.iter_mut().find(|node| node.dir.join("data/audit/uploads.jsonl").exists());
        home.expect("a node has the put").kill();
        std::fs::remove_file(&busy).expect("removed");
        put.join().expect("the put succeeds");
    });
    laptop.json(&["get", "a/m", text(&cluster.path("copy"))]);
    assert!(same_file(&file, &cluster.path("copy")));
}
