//! Tests the packet fabric between two processes over DPDK, with and without 5 % loss and encryption.
mod support;

use std::path::Path;
use std::thread;
use std::time::{Duration, Instant};

use support::namespace::{give, in_namespace, may_make_namespaces, take, veth};
use support::transfer::run_role;
use support::{Peer, TIMEOUT, dpdk_available, role, spawn, wait_for};

/// Asserts that the reader succeeds and stops the server.
fn finish(mut server: Peer, mut reader: Peer) {
    assert!(reader.wait_success());
    server.wait_killed();
}

#[test]
fn memif() {
    if let Some(role) = role() {
        return run_role(&role);
    }
    if !dpdk_available("the packet fabric over memif") {
        return;
    }
    for (frame, loss, protection) in [
        ("1514", "0", "trusted"),
        ("1514", "5", "sealed"),
        ("9014", "0", "sealed"),
        ("9014", "5", "trusted"),
        ("65407", "0", "trusted"),
        ("65407", "5", "sealed"),
    ] {
        let dir = tempfile::tempdir().expect("a folder can be made");
        let socket = dir.path().join("socket").display().to_string();
        let mut server =
            spawn("memif", &["serve", &format!("memif:server:{socket}"), frame, loss, protection]);
        assert!(wait_for(Path::new(&socket), &mut server));
        let device = format!("memif:zero-copy:{socket}");
        let reader = spawn("memif", &["read", &device, frame, loss, protection, &server.number()]);
        finish(server, reader);
    }
}

#[test]
fn veth_between_namespaces() {
    const TEST: &str = "veth_between_namespaces";
    match role().as_deref() {
        Some([kind, loss]) if kind == "namespace" => {
            veth("velo0", "velo1", 1_500);
            let server = spawn(TEST, &["serve", "af_packet:velo0", "1514", loss, "sealed"]);
            let reads = ["read", "af_packet:velo1", "1514", loss, "sealed", &server.number()];
            let reader = in_namespace(TEST, &reads);
            // Wait until the reader is in its own namespace.
            let other = |id: u32| std::fs::read_link(format!("/proc/{id}/ns/net")).ok();
            let started = Instant::now();
            while other(reader.0.id()) == other(std::process::id()) {
                assert!(started.elapsed() < TIMEOUT, "no namespace");
                thread::sleep(Duration::from_millis(5));
            }
            give("velo1", &reader);
            finish(server, reader);
        }
        Some(role) => {
            if role[0] == "read" {
                take("velo1");
            }
            run_role(role);
        }
        None if dpdk_available("the packet fabric over af_packet") && may_make_namespaces(TEST) => {
            for loss in ["0", "5"] {
                assert!(in_namespace(TEST, &["namespace", loss]).wait_success());
            }
        }
        None => {}
    }
}
