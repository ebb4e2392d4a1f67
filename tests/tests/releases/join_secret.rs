//! The agent of a host with the chart's `node.joinSecret`, against a mock of the API server of Kubernetes.
//! `deploy/check.py` checks that the chart passes that Secret as `VELO_TOKEN`.

use std::fs;
use std::io::{BufRead as _, BufReader, Write as _};
use std::net::TcpListener;
use std::os::unix::process::CommandExt as _;
use std::path::Path;
use std::process::{Child, Command};
use std::sync::Arc;

use base64::prelude::{BASE64_STANDARD, Engine as _};
use rustix::process::{Pid, Signal, kill_process};
use rustls::pki_types::PrivatePkcs8KeyDer;
use rustls::{ServerConfig, ServerConnection, StreamOwned};
use serde_json::json;
use velo_tests::{Cluster, Node, Settings, Watchdog, skip, wait_until};

/// Puts the folder `$0` in the place of a pod's ServiceAccount, and runs a command. The other folders of `/var/run`
/// stay, because one of them can contain the clone.
const ENTER_POD: &str = r#"mkdir -p "$0/run"
mount -t tmpfs pod "$0/run"
for folder in /var/run/*/; do
  name=$(basename "$folder")
  if [ "$name" != secrets ] && [ -x "$folder" ]; then mkdir "$0/run/$name" && mount --rbind "$folder" "$0/run/$name"; fi
done
mount --rbind "$0/run" /var/run
mkdir -p /var/run/secrets/kubernetes.io
ln -s "$0" /var/run/secrets/kubernetes.io/serviceaccount
exec "$@""#;

fn pod(account: &Path) -> Command {
    let mut command = Command::new("unshare");
    command.args(["--map-root-user", "--mount", "sh", "-ec", ENTER_POD]).arg(account);
    command
}

/// Starts an API server whose Secret has the token `published`, and writes its account. Returns the port.
fn start_api(account: &Path, published: &str) -> u16 {
    let identity = rcgen::generate_simple_self_signed(["127.0.0.1".to_owned()]).expect("a certificate");
    for (file, content) in [("ca.crt", &*identity.cert.pem()), ("namespace", "velo"), ("token", "test")] {
        fs::write(account.join(file), content).expect("written");
    }
    let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
    let key = PrivatePkcs8KeyDer::from(identity.signing_key.serialize_der()).into();
    let config = ServerConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()
        .expect("versions")
        .with_no_client_auth();
    let config = Arc::new(config.with_single_cert(vec![identity.cert.der().clone()], key).expect("a key"));
    let listener = TcpListener::bind("127.0.0.1:0").expect("a port");
    let port = listener.local_addr().expect("an address").port();
    // One document serves as the Secret and as the Node.
    let body = json!({ "metadata": {}, "data": { "token": BASE64_STANDARD.encode(published) } }).to_string();
    std::thread::spawn(move || {
        for socket in listener.incoming().flatten() {
            let mut stream = StreamOwned::new(ServerConnection::new(config.clone()).expect("TLS"), socket);
            if BufReader::new(&mut stream).lines().map_while(Result::ok).any(|line| line.is_empty()) {
                let _ = write!(
                    stream,
                    "HTTP/1.1 200 OK\r\nConnection: close\r\nContent-Length: {}\r\n\r\n{body}",
                    body.len()
                );
            }
        }
    });
    port
}

/// The process of an agent. It stops with its node on drop.
struct Agent(Child);

impl Drop for Agent {
    fn drop(&mut self) {
        let _ = kill_process(Pid::from_child(&self.0), Signal::TERM);
        let _ = self.0.wait();
    }
}

/// Runs the agent until its node is a member of `cluster`. Returns the id of the node.
fn run_agent(host: &Node, cluster: &Cluster, given: Option<&str>, published: &str) -> String {
    let authority = &cluster.nodes[0];
    let join = format!("--join={}", authority.listen().expect("it listens"));
    fs::write(host.dir.join("content"), "[]").expect("written");
    let agent = host.command(&["kubernetes", "node", "--host=h", "--secret=s", "--content=content", &join]);
    let mut command = pod(&host.dir);
    command.arg(agent.get_program()).args(agent.get_args()).current_dir(&host.dir);
    command.env("KUBERNETES_SERVICE_HOST", "127.0.0.1");
    command.env("KUBERNETES_SERVICE_PORT", start_api(&host.dir, published).to_string());
    command.env_remove("VELO_TOKEN").envs(given.map(|token| ("VELO_TOKEN", format!("{token}\n"))));
    let agent = Agent(command.process_group(0).spawn().expect("unshare starts"));
    let _watchdog = Watchdog::of(&agent.0);
    wait_until("the host knows the authority", || {
        String::from_utf8_lossy(&host.run(&["--json", "peers"]).stdout).contains(&authority.id())
    });
    host.id()
}

#[test]
fn hosts_join_with_the_users_token_or_else_with_that_of_the_chart() {
    if !pod(Path::new("/")).arg("true").status().is_ok_and(|status| status.success()) {
        return skip("node.joinSecret: user namespaces are not available");
    }
    let cluster = Cluster::start(1);
    let host = |name: &str| Node::new(&cluster.path(name), &Settings::default());
    // Each token admits one node.
    let token = |cluster: &Cluster| cluster.nodes[0].ok(&["cluster", "token"]).trim().to_owned();

    let used = token(&cluster);
    let id = run_agent(&host("first"), &cluster, Some(&used), "");
    let published = token(&cluster);
    run_agent(&host("both"), &cluster, Some(&token(&cluster)), &published);
    run_agent(&host("no-secret"), &cluster, None, &published);
    run_agent(&host("used"), &cluster, Some(&used), &token(&cluster));
    run_agent(&host("malformed"), &cluster, Some("placeholder"), &token(&cluster));

    // Only the published token moves a host to another cluster.
    let other = Cluster::start(1);
    assert_eq!(run_agent(&host("first"), &cluster, Some(&token(&other)), &published), id);
    assert_ne!(run_agent(&host("first"), &other, Some(&used), &token(&other)), id);
}
