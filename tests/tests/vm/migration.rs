//! Live migration of a real QEMU guest with `velo vm watch` and `velo vm get --follow`.

use std::fs;
use std::io::{BufRead, BufReader, Read, Write};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use serde_json::{Value, json};
use velo_tests::services::guest_kernel;
use velo_tests::{Cluster, full, has_program, skip, wait_until};

/// Text that the guest writes before the migration and reads afterwards.
const VALUE: &str = "written before it moved";

/// A guest whose memory is a file, with a shell at its serial port.
struct Guest {
    qemu: Child,
    serial: UnixStream,
    qmp: BufReader<UnixStream>,
}

impl Guest {
    /// Starts QEMU. With `incoming`, the guest waits for its device state instead of booting.
    fn start(dir: &Path, [kernel, initrd]: &[PathBuf; 2], memory: &Path, incoming: bool) -> Self {
        fs::create_dir(dir).expect("new");
        // A QMP socket serves one client at a time, so velo gets a second one.
        let [serial, qmp, second] = ["serial", "qmp", "second"].map(|name| dir.join(name));
        let mut command = Command::new("qemu-system-x86_64");
        command.args(["-machine", "q35,memory-backend=ram", "-accel", "tcg", "-cpu", "max", "-m", "256M"]);
        command.args(["-nodefaults", "-display", "none", "-no-reboot", "-append"]);
        command.arg("quiet console=ttyS0 rdinit=/bin/sh panic=-1 mitigations=off no_timer_check nowatchdog");
        command.arg("-kernel").arg(kernel).arg("-initrd").arg(initrd);
        let backend = format!("memory-backend-file,id=ram,size=256M,share=on,mem-path={}", memory.display());
        command.args(["-object", &backend]);
        for (option, path) in [("-serial", &serial), ("-qmp", &qmp), ("-qmp", &second)] {
            command.args([option, &format!("unix:{},server=on,wait=off", path.display())]);
        }
        if incoming {
            command.args(["-incoming", "defer"]);
        }
        let qemu = command.stdin(Stdio::null()).spawn().expect("QEMU starts");
        wait_until("QEMU listens", || [&serial, &qmp, &second].iter().all(|socket| socket.exists()));
        let connect = |path: &Path| {
            let stream = UnixStream::connect(path).expect("QEMU listens");
            stream.set_read_timeout(Some(Duration::from_secs(60))).expect("a socket");
            stream
        };
        let mut guest = Self { qemu, serial: connect(&serial), qmp: BufReader::new(connect(&qmp)) };
        guest.qmp.read_line(&mut String::new()).expect("a greeting");
        guest.execute(json!({ "execute": "qmp_capabilities" }));
        guest
    }

    /// Executes a QMP command and returns its result.
    fn execute(&mut self, command: Value) -> Value {
        writeln!(self.qmp.get_mut(), "{command}").expect("QEMU lives");
        loop {
            let mut line = String::new();
            assert!(self.qmp.read_line(&mut line).expect("QEMU answers") > 0, "QEMU ended");
            let response: Value = serde_json::from_str(&line).expect("JSON");
            assert!(response.get("error").is_none(), "{command}: {response}");
            if let Some(value) = response.get("return") {
                return value.clone();
            }
        }
    }

    /// Excludes the memory from QEMU's migration, because Velo transfers it.
    fn ignore_memory(&mut self) {
        let capabilities = json!([{ "capability": "x-ignore-shared", "state": true }]);
        let arguments = json!({ "capabilities": capabilities });
        self.execute(json!({ "execute": "migrate-set-capabilities", "arguments": arguments }));
    }

    fn wait_for_migration(&mut self) {
        wait_until("the devices' state moves", || {
            let status = self.execute(json!({ "execute": "query-migrate" }));
            assert_ne!(status["status"], "failed", "{status}");
            status["status"] == "completed"
        });
    }

    /// Types a line into the guest's shell, and waits for the expected output.
    fn shell(&mut self, line: &str, expected: &str) {
        writeln!(self.serial, "{line}").expect("QEMU lives");
        self.wait_for(expected);
    }

    /// Reads the serial console until `expected` appears.
    fn wait_for(&mut self, expected: &str) {
        let mut output = String::new();
        let mut some = [0; 4096];
        while !output.contains(expected) {
            let len = self.serial.read(&mut some).unwrap_or_else(|error| panic!("{error}; output: {output}"));
            assert!(len > 0, "QEMU ended; output: {output}");
            output.push_str(&String::from_utf8_lossy(&some[..len]));
        }
    }
}

fn lines(output: impl Read) -> impl Iterator<Item = Value> {
    BufReader::new(output).lines().map(|line| serde_json::from_str(&line.expect("UTF-8")).expect("JSON"))
}

impl Drop for Guest {
    fn drop(&mut self) {
        let _ = self.qemu.kill();
        let _ = self.qemu.wait();
    }
}

#[test]
fn a_running_guest_migrates_to_another_node() {
    // Emulation is too slow for the default run.
    if !full() {
        skip("a guest that moves while it runs: `tests/run --full` has it");
        return;
    }
    if !has_program("qemu-system-x86_64") {
        skip("a guest that moves while it runs: qemu-system-x86_64 is not installed");
        return;
    }
    let Some(kernel) = guest_kernel() else { return };
    let cluster = Cluster::start(2);
    let source_node = &cluster.nodes[0];
    let target_node = &cluster.nodes[1];
    let text = |name: &str| cluster.path(name).to_str().expect("UTF-8").to_owned();
    let memory = text("memory");
    let state = text("state");
    let arrived = text("arrived");
    let mut guest = Guest::start(&cluster.path("source"), &kernel, Path::new(&memory), false);
    // Input before the prompt is lost.
    guest.wait_for("/ # ");
    // The arithmetic distinguishes the shell's output from the echo of its input.
    guest.shell("mount -t devtmpfs dev /dev; echo ready $((6 * 7))", "ready 42");
    guest.shell(&format!("echo '{VALUE}' > /value; echo 0 > /count; echo kept $((6 * 7))"), "kept 42");
    guest.shell("while :; do i=$((i + 1)); echo $i > /count; done & echo counts $((6 * 7))", "counts 42");

    // Another node follows as soon as there is a first version, until it has the last one.
    let qmp = text("source/second");
    let watch = [
        "--json",
        "vm",
        "watch",
        &memory,
        "--every",
        "500ms",
        "--to",
        "live",
        "--stop-and-copy",
        "--qmp",
        &qmp,
    ];
    let follow = ["--json", "vm", "get", "live", &arrived, "--follow"];
    let rounds = std::thread::scope(|scope| {
        let watching = scope.spawn(|| lines(source_node.ok(&watch).as_bytes()).collect::<Vec<_>>());
        wait_until("there is a first version", || target_node.run(&["stat", "live"]).status.success());
        let mut follower = target_node.command(&follow).stdout(Stdio::piped()).spawn().expect("velo starts");
        let rounds = watching.join().expect("it ends");
        let id = &rounds.last().expect("a version")["id"];
        let arrived = lines(follower.stdout.take().expect("a pipe")).any(|got| got["id"] == *id);
        let _ = follower.kill();
        let _ = follower.wait();
        assert!(arrived, "the follower ended before it had the last version");
        rounds
    });
    let last = rounds.last().expect("a version");
    assert_eq!(last["consistent"], true, "{last}");
    assert!(rounds.len() > 1 && rounds[0]["dirty_bytes"].as_u64() > Some(0), "{rounds:?}");
    assert!(last["delta_bytes"].as_u64().expect("a number") < 32 << 20, "{last}");

    // The guest is paused. Save its device state and end the source.
    assert_eq!(guest.execute(json!({ "execute": "query-status" }))["running"], false);
    guest.ignore_memory();
    guest.execute(json!({ "execute": "migrate", "arguments": { "uri": format!("exec:cat > {state}") } }));
    guest.wait_for_migration();
    drop(guest);
    source_node.ok(&["put", &state, "--name", "live-devices"]);

    target_node.ok(&["get", "live-devices", &text("devices")]);
    let mut guest = Guest::start(&cluster.path("destination"), &kernel, Path::new(&arrived), true);
    guest.ignore_memory();
    let uri = format!("exec:cat {}", text("devices"));
    guest.execute(json!({ "execute": "migrate-incoming", "arguments": { "uri": uri } }));
    guest.wait_for_migration();
    guest.execute(json!({ "execute": "cont" }));
    guest.shell("echo it has $(cat /value)", &format!("it has {VALUE}"));
    // The background counter is still running.
    guest.shell(
        "a=$(cat /count); while [ \"$(cat /count)\" = \"$a\" ]; do :; done; echo still $((40 + 2))",
        "still 42",
    );
}
