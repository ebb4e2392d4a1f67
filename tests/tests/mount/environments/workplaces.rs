//! `velo run`: the project and what it refers to, devices, the terminal, mounts, and saved writes.

use std::path::Path;
use std::process::Command;

use velo_tests::content::random_file;
use velo_tests::{Cluster, skip, text, velo_executable};

use super::tenants::{NOBODY, can_run, run};
use super::{assert_fails, shell, stdout, write};

#[test]
fn another_node_continues_from_the_saved_writes() {
    let Some(cluster) = can_run().then(|| Cluster::start(2)) else { return };
    let [first, second, model] = ["first", "second", "model"].map(|name| cluster.path(name));
    for file in ["gone", "kept", "folder/old"] {
        [&first, &second, &model].iter().for_each(|dir| write(&dir.join(file), "original\n"));
    }
    random_file(&model.join("weights"), 1, 3 << 20);
    cluster.nodes[0].ok(&["put", text(&model), "--name", "model"]);
    let script = "echo more >> kept; rm -r gone folder /model/gone; mkdir folder; ln -s ../kept folder/link
                  echo state | tee /tmp/state > /dev/shm/state; cmp /model/kept /model/folder/old; pwd; exit 3";
    let options = ["--env", text(&first), "--at", "/src", "--mount", "model:/model", "--save", "job"];
    let output = run(&cluster, &options, script).output().unwrap();
    assert_eq!((output.status.code(), &output.stdout[..]), (Some(3), &b"/src\n"[..]), "{output:?}");
    assert!(String::from_utf8_lossy(&output.stderr).contains("/dev/shm are not saved"), "{output:?}");
    assert_eq!(stdout(&mut shell(&first, "cat gone kept")), "original\noriginal");
    if Path::new("/dev/fuse").exists() {
        assert_eq!(
            cluster.nodes[0].dir.join("pool/content").read_dir().unwrap().count(),
            0,
            "the model is not copied"
        );
        assert!(
            !std::fs::read_to_string("/proc/self/mountinfo")
                .unwrap()
                .contains(cluster.nodes[0].json(&["stat", "model"])["id"].as_str().unwrap())
        );
    } else {
        skip("mounts of velo run: there is no /dev/fuse");
    }

    cluster.wait_for_names("");
    let resume = |options: &[&str]| {
        let script = "echo * folder/* /model/*; cat folder/link /tmp/state; cksum < /model/weights; echo again >> /tmp/state";
        let words =
            [&["run", "--restore", "job", "--save", "job"], options, &["--", "sh", "-ec", script]].concat();
        super::velo(&cluster.nodes[1], &words)
    };
    let options = ["--env", text(&second), "--mount", "model:/model"];
    let sum = stdout(&mut shell(&model, "cksum < weights"));
    let files = "folder kept folder/link /model/folder /model/kept /model/weights\noriginal\nmore\nstate";
    assert_eq!(stdout(&mut resume(&options)), format!("{files}\n{sum}"));
    assert_eq!(stdout(&mut resume(&[&options[..], &["--copy"]].concat())), format!("{files}\nagain\n{sum}"));
    let warns = || {
        String::from_utf8(resume(&options).output().unwrap().stderr)
            .unwrap()
            .contains("/model has other content")
    };
    assert!(!warns());
    write(&model.join("kept"), "changed\n");
    cluster.nodes[1].ok(&["put", text(&model), "--name", "model"]);
    assert!(warns());
    assert_fails(&mut resume(&options[..2]), "has writes to `/model`");
    assert_fails(&mut run(&cluster, &["--restore", "model"], "true"), "--restore has writes");
}

#[test]
fn a_tenant_has_what_its_project_refers_to() {
    let Some(cluster) = can_run().then(|| Cluster::start(1)) else { return };
    let dir = cluster.scratch.path();
    let project = cluster.path("project");
    write(&cluster.path("library/code"), "linked\n");
    write(&cluster.path("venv/pyvenv.cfg"), "");
    write(&cluster.path("venv/lib/python3/site-packages/library.pth"), text(&cluster.path("library")));
    let prepare = format!(
        r#"mkdir -p project/data home; install "$0" velo; chown -R {NOBODY} project home; chmod 755 .; chmod 700 project"#
    );
    stdout(shell(dir, &prepare).arg(velo_executable()));
    // The mount exists only in this namespace.
    let script =
        "echo $VIRTUAL_ENV; cat ../library/code data/rows notes; touch new data/new; echo more >> notes";
    let mount = r#"mount -t tmpfs none project/data; echo rows > project/data/rows; echo notes > project/notes; chown "$0" project/notes
                   exec setpriv --reuid "$0" --regid "$0" --clear-groups ./velo run --pool "home/pool$0" --env project -- sh -ec "$1""#;
    for user in [0, NOBODY] {
        let mut command = Command::new("unshare");
        command
            .current_dir(dir)
            .args(["--mount", "sh", "-ec", mount, &user.to_string(), script])
            .env("UV_PROJECT_ENVIRONMENT", "../venv");
        assert_eq!(
            stdout(command.env("HOME", cluster.path("home"))),
            format!("{}/../venv\nlinked\nrows\nnotes", text(&project)),
            "{user}"
        );
        assert!(!project.join("new").exists());
    }
    write(&cluster.path("venv/lib/python3/site-packages/all.pth"), "/");
    assert_fails(&mut run(&cluster, &["--env", text(&cluster.path("venv"))], "true"), "refers to all of /");

    let device =
        ["/dev/fuse", "/dev/loop-control", "/dev/kmsg"].into_iter().find(|path| Path::new(path).exists());
    let Some(device) = device else { return skip("velo run --device: the host has no device for the test") };
    stdout(&mut run(
        &cluster,
        &["--device", device],
        &format!("test -c {device}; : < {device}; test -d /sys/class"),
    ));
    stdout(&mut run(&cluster, &[], &format!("test ! -e {device} -a ! -e /sys/class")));
    assert_fails(&mut run(&cluster, &["--device", "/usr"], "true"), "is not below /dev");
    let project = tempfile::tempdir().unwrap();
    let options = ["--env", project.path().to_str().unwrap(), "--at", "/usr/src/missing"];
    assert_fails(&mut run(&cluster, &options, "true"), "use a path such as /src");
}

#[test]
fn a_tenant_reads_the_terminal_only_in_the_foreground() {
    let Some(cluster) = can_run().then(|| Cluster::start(1)) else { return };
    let inner = cluster.nodes[0].command(&["run", "--", "sh", "-c"]);
    let mut user = Command::new("timeout");
    user.args(["120", "python3", "-c", include_str!("terminal.py")])
        .arg(inner.get_program())
        .args(inner.get_args());
    stdout(user.env("VELO_POOL", cluster.path("pool")));
}
