//! The commands of docs/guides/teams.md, as they are written there.

use std::process::Command;

use velo_tests::content::assert_same;
use velo_tests::services::debian_program;
use velo_tests::{Cluster, Node, Settings, text, velo_executable};

use super::write_model;

#[test]
fn the_guide_sets_up_two_teams() {
    let Some(_) = debian_program("openssl") else { return };
    let page = std::fs::read_to_string(concat!(env!("CARGO_MANIFEST_DIR"), "/../docs/guides/teams.md"))
        .expect("the page");
    let blocks = page.split("```sh tests/tests/operate").skip(1).filter_map(|rest| rest.split("```").next());
    let [certificate, tokens, laptop, job, rotate, revoke] =
        Vec::from_iter(blocks).try_into().expect("six blocks");
    let mut cluster = Cluster::start(1);
    let model = write_model(&cluster, "llama-3", 1);
    let dir = cluster.scratch.path().to_owned();
    std::os::unix::fs::symlink(velo_executable(), dir.join("velo")).expect("a link");
    let run = |script: &str, node: Option<&Node>| {
        let mut shell = Command::new("bash");
        shell
            .args(["-euc", script])
            .current_dir(&dir)
            .env_clear()
            .env("HOME", &dir)
            .env("XDG_DATA_HOME", dir.join("share"));
        shell.env("PATH", format!("{}:{}", text(&dir), std::env::var("PATH").unwrap_or_default()));
        let output = shell
            .envs(node.map(|node| ("VELO_DATA_DIR", node.dir.join("data"))))
            .output()
            .expect("bash starts");
        assert!(output.status.success(), "{script}: {}", String::from_utf8_lossy(&output.stderr));
        String::from_utf8_lossy(&output.stdout).into_owned()
    };
    run(&certificate.replace("velo.example", "localhost"), None);
    let extra = format!(
        "certificate = \"{0}/node.crt\"\nprivate_key = \"{0}/node.key\"\nanonymous = false\n",
        text(&dir)
    );
    let server = format!(
        "localhost:{}",
        cluster.join(&Settings { extra, ..Settings::default() }).http().expect("an address").port()
    );
    cluster.wait_for_members();
    let node = Some(&cluster.nodes[0]);
    assert!(run(tokens, node).contains("lead-b"));
    run(&laptop.replace("velo.example", &server), None);
    assert_same(&model, &cluster.path("copy"));
    assert!(run(&job.replace("velo.example", &server), None).contains("token ci-a"));
    run(rotate, None);
    run(revoke, None);
    let names = run(
        "VELO_ACCESS_TOKEN=$(cat lead-b.token) velo ref ls; ! VELO_ACCESS_TOKEN=$(cat ci-a.token) velo ref ls",
        None,
    );
    assert!(names.contains("team-a/released/llama-3") && !names.contains("team-a/llama-3"), "{names}");
}
