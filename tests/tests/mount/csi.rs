//! `velo csi`: a gRPC client mounts and unmounts volumes, as kubelet does.

use std::fs::{self, File};
use std::os::unix::fs::PermissionsExt as _;
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::process::{Child, Command, Stdio};

use rustix::process::{Pid, Signal, kill_process};
use velo_tests::services::python;
use velo_tests::{Cluster, Settings, skip, wait_until};

/// The subset of the CSI messages that the test uses.
const MESSAGES: &str = r#"
syntax = "proto3";
package csi.v1;
message Nothing {}
message Info { string name = 1; string vendor_version = 2; }
message Ready { Bool ready = 1; }
message Bool { bool value = 1; }
message Node { string node_id = 1; }
message Mount { string volume_mount_group = 3; }
message Access { Nothing block = 1; Mount mount = 2; }
message Publish { string volume_id = 1; string target_path = 4; Access volume_capability = 5; bool readonly = 6; map<string, string> volume_context = 8; }
message Unpublish { string volume_id = 1; string target_path = 2; }
message Plugin { string type = 1; string name = 2; string endpoint = 3; repeated string supported_versions = 4; }
message Registered { bool plugin_registered = 1; string error = 2; }
"#;

/// Calls the driver: `FOLDER TARGET NAME ID OTHER_ID CONFIG VELO…`.
const CALLS: &str = r#"
import os, subprocess, sys, grpc
from grpc_tools import protoc
folder, target, name, id, other_id, config, *velo = sys.argv[1:]
assert protoc.main(['protoc', '-I' + folder, '--python_out=' + folder, folder + '/messages.proto']) == 0
sys.path.insert(0, folder)
import messages_pb2 as m

def call(channel, path, message, answer):
    return channel.unary_unary(path, type(message).SerializeToString, answer.FromString)(message, timeout=60)

registry = grpc.insecure_channel(f'unix://{folder}/registry/csi.velo-reg.sock')
plugin = call(registry, '/pluginregistration.Registration/GetInfo', m.Nothing(), m.Plugin)
assert (plugin.type, plugin.name, list(plugin.supported_versions)) == ('CSIPlugin', 'csi.velo', ['1.0.0']), plugin
call(registry, '/pluginregistration.Registration/NotifyRegistrationStatus', m.Registered(plugin_registered=True), m.Nothing)

driver = grpc.insecure_channel('unix://' + plugin.endpoint)
assert call(driver, '/csi.v1.Identity/GetPluginInfo', m.Nothing(), m.Info).name == 'csi.velo'
assert call(driver, '/csi.v1.Identity/Probe', m.Nothing(), m.Ready).ready.value
assert call(driver, '/csi.v1.Node/NodeGetInfo', m.Nothing(), m.Node).node_id

def publish(content, namespace='team', group='', **more):
    context = {'csi.storage.k8s.io/pod.namespace': namespace, 'content': content, **more}
    access = m.Access(mount=m.Mount(volume_mount_group=group))
    asked = m.Publish(volume_id='csi-1', target_path=target, volume_capability=access, readonly=True, volume_context=context)
    return call(driver, '/csi.v1.Node/NodePublishVolume', asked, m.Nothing)

def refused(code, text, ask):
    try:
        ask()
    except grpc.RpcError as error:
        assert error.code() == code and text in error.details(), (error.code(), error.details())
    else:
        raise AssertionError(f'{text}: it was not refused')

Code = grpc.StatusCode
refused(Code.NOT_FOUND, 'models/none', lambda: publish('models/none'))
refused(Code.INVALID_ARGUMENT, '--urls', lambda: publish('https://example.com/file'))
refused(Code.INVALID_ARGUMENT, 'not a volume attribute', lambda: publish(name, size='7Gi'))
refused(Code.UNIMPLEMENTED, 'CreateVolume', lambda: call(driver, '/csi.v1.Controller/CreateVolume', m.Nothing(), m.Nothing))
refused(Code.PERMISSION_DENIED, 'may not mount', lambda: publish(name, namespace='other'))
refused(Code.PERMISSION_DENIED, 'may not mount', lambda: publish(id))
# Kubelet asks again if it did not hear the answer.
publish(name, lazy='true', timeout='20s')
publish(name, lazy='true', timeout='20s')
refused(Code.ALREADY_EXISTS, 'mounted there already', lambda: publish(id))
assert open(target + '/weights', 'rb').read() == b'weights' * 100_000
assert os.stat(target + '/weights').st_mode & 0o777 == 0o600
refused(Code.ALREADY_EXISTS, 'mounted there already', lambda: publish(name, group='2000'))

# The name moves, the configuration gets an unknown key, and the mount is lost as in a reboot.
subprocess.run([*velo, 'ref', 'set', name, other_id], check=True)
with open(config, 'a') as file:
    file.write('[next_release]\nkey = 1\n')
subprocess.run(['umount', '--lazy', target], check=True)
publish(name)
assert os.listdir(target) == ['weights']
gone = m.Unpublish(volume_id='csi-1', target_path=target)
for _ in range(2):
    call(driver, '/csi.v1.Node/NodeUnpublishVolume', gone, m.Nothing)
assert not os.path.exists(target)

publish(name, group='2000')
assert sorted(os.listdir(target)) == ['new', 'weights']
stat = os.stat(target + '/weights')
assert (stat.st_gid, stat.st_mode & 0o777) == (2000, 0o640), stat
call(driver, '/csi.v1.Node/NodeUnpublishVolume', gone, m.Nothing)
assert not os.listdir(folder + '/plugins/csi.volumes')
"#;

/// The driver process, killed on drop.
struct Driver(Child);

impl Drop for Driver {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

#[test]
fn a_pod_mounts_content_through_the_driver() {
    if !rustix::process::geteuid().is_root() || File::open("/dev/fuse").is_err() {
        return skip("velo csi: mounting needs root and /dev/fuse");
    }
    let Some(python) = python(&["grpcio", "grpcio-tools"]) else { return };
    let cluster = Cluster::start_with(2, &Settings::default());
    let text = |path: &Path| path.to_str().expect("a path in UTF-8").to_owned();
    let source = cluster.path("source");
    let target = cluster.path("pods/1/volumes/model/mount");
    fs::create_dir(&source).expect("a directory");
    fs::write(source.join("weights"), b"weights".repeat(100_000)).expect("a file");
    fs::set_permissions(source.join("weights"), fs::Permissions::from_mode(0o600)).expect("a file");
    let put = cluster.nodes[0].json(&["put", &text(&source), "--name", "models/a"]);
    fs::write(source.join("new"), "new").expect("a file");
    let other = cluster.nodes[0].json(&["put", &text(&source)]);
    let folder = cluster.path("kubelet");
    let node = &cluster.nodes[1];
    fs::create_dir(&folder).expect("a directory");
    fs::write(folder.join("messages.proto"), MESSAGES).expect("a file");
    let endpoint = folder.join("plugins/csi.sock");
    let registry = folder.join("registry");
    let log = File::create(folder.join("log")).expect("a file");
    let mut command = node.command(&["csi", "--endpoint", &text(&endpoint), "--registry", &text(&registry)]);
    command.arg("--allow=team=models/*");
    let mut driver = Driver(command.stdin(Stdio::null()).stderr(log).spawn().expect("velo runs"));
    let sockets = [endpoint, registry.join("csi.velo-reg.sock")];
    // The file of a socket exists before it accepts connections, and gRPC does not retry.
    wait_until("it listens", || sockets.iter().all(|socket| UnixStream::connect(socket).is_ok()));
    cluster.wait_for_names("models/");

    let id = put["id"].as_str().expect("an id");
    let config = text(&node.dir.join("velo.toml"));
    let arguments =
        [&text(&folder), &text(&target), "models/a", id, other["id"].as_str().expect("an id"), &config];
    let velo = node.command(&[]);
    let output = Command::new(&python)
        .args(["-c", CALLS])
        .args(arguments)
        .arg(velo.get_program())
        .args(velo.get_args())
        .output()
        .expect("python starts");
    let message = String::from_utf8_lossy(&output.stderr);
    let log = fs::read_to_string(folder.join("log"));
    if message.contains("CAP_SYS_ADMIN") {
        return skip("velo csi: the kernel refuses to mount");
    }
    assert!(output.status.success(), "{message}\n{}", log.unwrap_or_default());
    let parent = format!("\nPPid:\t{}\n", driver.0.id());
    wait_until("the driver has reaped its mount processes", || {
        let mut processes = fs::read_dir("/proc").expect("a directory").flatten();
        !processes.any(|process| {
            let status = fs::read_to_string(process.path().join("status")).unwrap_or_default();
            status.contains(&parent) && status.contains("State:\tZ")
        })
    });

    kill_process(Pid::from_child(&driver.0), Signal::TERM).expect("it runs");
    assert!(driver.0.wait().expect("it ends").success());
    assert!(!sockets.iter().any(|socket| socket.exists()), "kubelet sees that it has gone");
}
