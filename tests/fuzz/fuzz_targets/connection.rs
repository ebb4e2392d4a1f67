//! Sends arbitrary bytes after the preface. The connection must end, and the driver must never mount without
//! content and an absolute target.
#![no_main]

use std::io::{Read as _, Write as _};
use std::net::Shutdown;
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::sync::{Arc, LazyLock};

use libfuzzer_sys::fuzz_target;
use velo_csi::{Driver, Status, Volume, Volumes};

struct Checked;

impl Volumes for Checked {
    fn is_ready(&self) -> bool {
        true
    }

    fn publish(&self, volume: &Volume) -> Result<(), Status> {
        assert!(volume.target.is_absolute() && !volume.content.is_empty());
        Ok(())
    }

    fn cancel(&self, _: &Path) {}

    fn unpublish(&self, target: &Path) -> Result<(), Status> {
        assert!(target.is_absolute());
        Ok(())
    }
}

static DRIVER: LazyLock<Arc<Driver<Checked>>> =
    LazyLock::new(|| Arc::new(Driver::new(Checked, "node".to_owned(), "/csi.sock".into())));

fuzz_target!(|bytes: &[u8]| {
    let (mut client, server) = UnixStream::pair().expect("a connection");
    let serving = std::thread::spawn(|| velo_csi::serve_connection(&DRIVER, server));
    // The server may have closed the connection.
    let _ = client.write_all(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n").and_then(|()| client.write_all(bytes));
    let _ = client.shutdown(Shutdown::Write);
    let _ = client.read_to_end(&mut Vec::new());
    let _ = serving.join().expect("no panic");
});
