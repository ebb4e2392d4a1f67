//! The format of an image, on its way through a cluster.

use std::fs;

use velo_tests::{Cluster, Node, has_program, skip, text};

use crate::{Image, qemu, refused};

fn has_qemu() -> bool {
    let is_installed = has_program("qemu-img");
    if !is_installed {
        skip("qcow2 images: qemu-img and qemu-io are not installed (qemu-utils)");
    }
    is_installed
}

fn messages(node: &Node, arguments: &[&str]) -> String {
    let output = node.run(arguments);
    assert!(output.status.success(), "{output:?}");
    String::from_utf8(output.stderr).unwrap()
}

#[test]
fn a_qcow2_disk_changes_its_format_only_on_request() {
    if !has_qemu() {
        return;
    }
    let cluster = Cluster::start(2);
    let a = &cluster.nodes[0];
    let b = &cluster.nodes[1];
    let paths = ["disk.qcow2", "copy.qcow2", "copy.img"].map(|name| cluster.path(name));
    let [disk, copy, raw] = paths.each_ref().map(|path| text(path));
    let mut image = Image::new(cluster.path("image"), 4);
    for _ in 0..2 {
        image.change();
        qemu("qemu-img", &["convert", "-f", "raw", "-O", "qcow2", image.path(), disk]);
        a.ok(&["vm", "put", disk, "--format", "qcow2", "--name", "vm", "--base", "vm"]);
        assert_eq!(b.json(&["vm", "get", "vm", copy, "--format", "qcow2"])["source_format"], "qcow2");
        qemu("qemu-img", &["compare", "-f", "raw", "-F", "qcow2", image.path(), copy]);
        assert!(
            messages(b, &["vm", "get", "vm", raw])
                .contains("is a raw image, although equal content was put from qcow2")
        );
        image.assert_at(&paths[2]);
        refused(b, &["vm", "get", "vm", copy], 2, "--format raw");
        refused(b, &["get", "vm", copy], 2, "--format raw");
    }

    // These versions have no recorded format, like those of 0.17.0.
    let before = fs::read(copy).unwrap();
    for options in [&[][..], &["--base", "plain"]] {
        image.change();
        a.ok(&[&["vm", "put", image.path(), "--name", "plain"], options].concat());
        for node in [a, b] {
            refused(node, &["vm", "get", "plain", copy], 2, "--format qcow2");
        }
    }
    assert!(fs::read(copy).unwrap() == before);
    b.ok(&["vm", "get", "plain", copy, "--format", "raw"]);
    image.assert_at(&paths[1]);

    // One qcow2 file may replace another.
    fs::write(copy, before).unwrap();
    a.ok(&["vm", "put", disk, "--name", "file"]);
    assert!(!messages(b, &["vm", "get", "file", copy]).contains("raw"));
    assert!(fs::read(copy).unwrap() == fs::read(disk).unwrap());
    refused(b, &["vm", "get", "file", copy, "--format", "qcow2"], 2, "stored as it is");
}

#[test]
fn a_backing_file_is_followed_only_by_stated_formats() {
    if !has_qemu() {
        return;
    }
    let cluster = Cluster::start(1);
    let node = &cluster.nodes[0];
    let paths = ["middle", "top"].map(|name| cluster.path(name));
    let [middle, top] = paths.each_ref().map(|path| text(path));
    let base = Image::new(cluster.path("base"), 2);
    qemu("qemu-img", &["create", "-f", "qcow2", "-F", "raw", "-b", base.path(), middle]);
    qemu("qemu-img", &["create", "-f", "qcow2", "-F", "qcow2", "-b", middle, top]);
    assert!(messages(node, &["vm", "put", top]).contains("with a backing file, which this version lacks"));
    assert_eq!(node.ok(&["vm", "put", top, "--format", "qcow2"]), node.ok(&["vm", "put", base.path()]));

    // Old releases of QEMU wrote no header extension with the format. This gives it an unknown type.
    let mut header = fs::read(top).unwrap();
    let extension = header.windows(4).position(|bytes| bytes == [0xe2, 0x79, 0x2a, 0xca]).unwrap();
    header[extension] ^= 1;
    fs::write(top, header).unwrap();
    refused(node, &["vm", "put", top, "--format", "qcow2"], 2, "does not state the format");
}
