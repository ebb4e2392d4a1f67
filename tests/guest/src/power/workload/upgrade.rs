//! The phase of the upgrade: the first start on the data directory of an earlier release.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use rand::rngs::StdRng;
use rcgen::{CertificateParams, KeyPair};
use velo_authority::Authority;
use velo_config::Paths;
use velo_peers::refs::DELTAS;
use velo_tests::wait_until;

use super::{Shape, Work, content, data_dir, flush_disk, now};
use crate::power::host::{execute, scratch, text};
use crate::power::inspect::Inspector;
use crate::power::promises::{PRESENT, Subject};

/// The archives of the data directories of all releases.
fn archives() -> Vec<PathBuf> {
    let releases = fs::read_dir(Path::new(env!("CARGO_MANIFEST_DIR")).join("../tests/releases"));
    let folders = releases.expect("the folder of the releases").map(|entry| entry.expect("an entry").path());
    let mut archives: Vec<_> =
        folders.map(|dir| dir.join("node.tar.gz")).filter(|path| path.is_file()).collect();
    archives.sort();
    archives
}

/// Starts the node, puts content and stops the node. Everything that the earlier release had stored must
/// stay.
pub fn upgrade(work: &mut Work<'_>, random: &mut StdRng) {
    let archives = archives();
    let old = scratch("release");
    fs::create_dir(&old).expect("a directory");
    let archive = text(&archives[work.run.round % archives.len()]);
    // The link to the repository leads out of the data directory.
    let options = ["-xz", "--strip-components=1", "--no-same-owner", "--exclude=project.git", "-f", archive];
    // Only one disk is recorded, so it also gets the content of the node's other disks.
    let one_disk = [
        "--exclude=in-place",
        "--exclude=velo-store/LOCK",
        "--exclude=velo-store/owner",
        "--transform=s,^disk-./velo-store,data/store,",
    ];
    execute("tar", &[&options[..], &one_disk, &["-C", text(&old)]].concat())
        .expect("the archive is unpacked");
    let expired = work.run.round / archives.len() % 2 == 1;
    let certificate = expired.then(|| expire_certificate(&old));
    execute("cp", &["-a", "--sparse=always", "-T", text(&old), text(&data_dir())]).expect("a copy");
    flush_disk();
    // From the original, because opening the store changes it.
    let state = Inspector::default().state(&old, std::iter::empty()).expect("the release's directory opens");
    assert!(state.keys().any(|subject| matches!(subject, Subject::Policy(_))), "{state:?}");
    let is_delta = |subject: &Subject| matches!(subject, Subject::Name(name) if name.starts_with(DELTAS));
    let deltas: Vec<_> =
        state.iter().filter(|(subject, _)| is_delta(subject)).map(|(_, id)| id.clone()).collect();
    for (subject, value) in state {
        work.promise(subject, Some(&value), 0);
    }
    work.begin_phase();

    let started_at = now();
    // The start moves the pin of each delta to the version that it produces.
    for id in deltas {
        work.permit(Subject::Pin(id), None, started_at);
    }
    work.node.up(&[]);
    work.promise(Subject::Format, Some(PRESENT), started_at);
    if let Some(expired) = certificate {
        let path = Paths::new(data_dir()).node_certificate();
        wait_until("the node has a new certificate", || {
            fs::read_to_string(&path).is_ok_and(|now| now != expired)
        });
    }
    work.put(&content(Shape::Tree, random), Some("new"));
    work.node.stop();
}

/// Gives the node a certificate that has expired, so that the start replaces it. Returns that certificate.
fn expire_certificate(data_dir: &Path) -> String {
    let paths = Paths::new(data_dir.to_owned());
    let key = KeyPair::from_pem(&fs::read_to_string(paths.node_key()).expect("a key")).expect("a key");
    let request = CertificateParams::default().serialize_request(&key).expect("a request");
    let authority = Authority::open(data_dir).expect("the node has the authority");
    let (_, expired) = authority.issue(request.der(), Duration::ZERO).expect("a certificate");
    let expired = pem::encode(&pem::Pem::new("CERTIFICATE", expired.to_vec()));
    fs::write(paths.node_certificate(), &expired).expect("the certificate is written");
    expired
}
