//! The C shim against fakes of DPDK's library, which behave as its documentation and the source of its
//! drivers say. Needs a C compiler and DPDK's headers, not the library.

use std::path::Path;
use std::process::Command;

use velo_skip::skip;

/// Compiles a part of the shim with the fake that plays its library, and runs it.
fn passes(part: &str, fake: &str) {
    let flags = match Command::new("pkg-config").args(["--cflags", "libdpdk"]).output() {
        Ok(output) if output.status.success() => String::from_utf8_lossy(&output.stdout).into_owned(),
        _ => return skip("the DPDK shim: DPDK's headers are missing (Debian: libdpdk-dev)"),
    };
    let folder = Path::new(env!("CARGO_MANIFEST_DIR"));
    let scratch = tempfile::tempdir().expect("a folder can be made");
    let program = scratch.path().join("fake");
    let mut compiler = Command::new("cc");
    // pkg-config escapes the spaces in a path.
    compiler.args(flags.replace("\\ ", "\0").split_whitespace().map(|flag| flag.replace('\0', " ")));
    compiler.arg("-I").arg(folder.join("shim")).arg("-o").arg(&program);
    compiler.arg(folder.join("shim").join(part)).arg(folder.join("tests/fakes").join(fake));
    let compiled = match compiler.output() {
        Ok(compiled) => compiled,
        Err(error) => return skip(&format!("the DPDK shim: cc: {error}")),
    };
    assert!(compiled.status.success(), "{}", String::from_utf8_lossy(&compiled.stderr));
    let run = Command::new(&program).output().expect("it was just made");
    assert!(run.status.success(), "{}", String::from_utf8_lossy(&run.stderr));
}

#[test]
fn the_host_keeps_its_traffic() {
    passes("control.c", "host_traffic.c");
}

#[test]
fn sent_buffers_are_reclaimed_where_none_is_left() {
    passes("bursts.c", "sent_buffers.c");
}
