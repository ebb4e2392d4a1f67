//! Join addresses and tokens on nodes that are members already.

use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream};
use std::sync::Arc;
use std::{io, thread};

use parking_lot::Mutex;
use velo_tests::network::{join_token, peer_entry, wait_until_connected};
use velo_tests::{Cluster, Node, Settings, wait_until};

/// Forwards TCP from a stable name to a changing address, like a Service of Kubernetes.
fn service(backend: &Arc<Mutex<Option<SocketAddr>>>) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").expect("a port");
    let backend = Arc::clone(backend);
    let name = format!("localhost:{}", listener.local_addr().expect("bound").port());
    thread::spawn(move || {
        for client in listener.incoming().flatten().map(Arc::new) {
            let Some(Ok(server)) = backend.lock().map(TcpStream::connect) else { continue };
            let server = Arc::new(server);
            for (from, to) in [(Arc::clone(&client), Arc::clone(&server)), (server, client)] {
                thread::spawn(move || {
                    let _ = io::copy(&mut &*from, &mut &*to);
                    let _ = to.shutdown(Shutdown::Write);
                });
            }
        }
    });
    name
}

#[test]
fn a_node_is_ready_only_when_the_member_that_admitted_it_knows_it() {
    let mut cluster = Cluster::start(1);
    for count in 2..=4 {
        cluster.join(&Settings::default());
        for node in [&cluster.nodes[0], &cluster.nodes[count - 1]] {
            assert_eq!(node.json(&["peers"])["peers"].as_array().map(Vec::len), Some(count));
        }
    }
}

#[test]
fn members_find_each_other_after_all_addresses_have_changed() {
    let mut cluster = Cluster::start(1);
    let mut host = Node::new(&cluster.path("host"), &Settings::default());
    let authority = &mut cluster.nodes[0];
    let backend = Arc::new(Mutex::new(authority.listen()));
    let token = join_token(authority);
    host.up(&["--join", &service(&backend), "--token", &token]);
    wait_until_connected(&[authority, &host]);

    for service_works in [true, false] {
        *backend.lock() = None;
        host.stop();
        authority.stop();
        // Each start takes new ports.
        authority.up(&[]);
        *backend.lock() = authority.listen().filter(|_| service_works);
        host.up(&[]);
        if !service_works {
            wait_until("the status names the join address", || {
                String::from_utf8_lossy(&host.run(&["--json", "status"]).stdout)
                    .contains("not found at localhost:")
                    || peer_entry(&host, authority)["state"] == "alive"
            });
            host.ok(&[
                "cluster",
                "join",
                &authority.listen().expect("an address").to_string(),
                "--token",
                &token,
            ]);
        }
        wait_until_connected(&[authority, &host]);
    }
}

#[test]
fn a_token_of_another_cluster_is_an_error() {
    let cluster = Cluster::start(1);
    let address = cluster.nodes[0].listen().expect("an address").to_string();
    let token = join_token(&cluster.nodes[0]);
    let mut other = Node::new(&cluster.path("other"), &Settings::default());
    other.up(&["--init"]);
    for command in [["cluster", "join"], ["up", "--join"]] {
        let output = other.run(&[command[0], command[1], &address, "--token", &token]);
        let message = String::from_utf8_lossy(&output.stderr);
        assert!(output.status.code() == Some(1) && message.contains("from another cluster"), "{message}");
    }
    other.ok(&["cluster", "join", "placeholder", "--token", "placeholder"]);
    // Follow the remedy of the message.
    other.stop();
    for folder in ["data/identity", "data/authority"] {
        std::fs::remove_dir_all(other.dir.join(folder)).expect("removed");
    }
    other.up(&["--join", &address, "--token", &format!("\u{feff}{token}\r\n")]);
    wait_until_connected(&[&cluster.nodes[0], &other]);
}

#[test]
fn an_advertised_host_name_is_resolved() {
    let environment = vec![("VELO_NET_ADVERTISE", "localhost:9".to_owned())];
    let cluster = Cluster::start_with(1, &Settings { environment, ..Settings::default() });
    assert_eq!(peer_entry(&cluster.nodes[0], &cluster.nodes[0])["addresses"][0], "127.0.0.1:9");
}
