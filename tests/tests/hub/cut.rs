//! A connection that breaks once in the middle of a file.

use std::io::{Read as _, Write as _};
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

/// The first connection that exceeds this many response bytes is closed.
const CUT_BYTES: usize = 3 << 20;

/// Starts a TCP proxy. Returns its address, and a flag that is set once it has cut a connection.
pub fn cutting_proxy(to: SocketAddr) -> (SocketAddr, Arc<AtomicBool>) {
    let listener = TcpListener::bind("127.0.0.1:0").expect("a free port");
    let address = listener.local_addr().expect("bound");
    let cut = Arc::new(AtomicBool::new(false));
    let flag = Arc::clone(&cut);
    std::thread::spawn(move || {
        for client in listener.incoming().flatten() {
            let server = TcpStream::connect(to).expect("the node answers");
            let mut from_client = client.try_clone().expect("a handle");
            let mut to_server = server.try_clone().expect("a handle");
            std::thread::spawn(move || {
                let _ = std::io::copy(&mut from_client, &mut to_server);
                let _ = to_server.shutdown(Shutdown::Write);
            });
            let flag = Arc::clone(&flag);
            std::thread::spawn(move || pass(server, client, &flag));
        }
    });
    (address, cut)
}

fn pass(mut from: TcpStream, mut to: TcpStream, cut: &AtomicBool) {
    let mut buffer = vec![0; 64 << 10];
    let mut passed = 0;
    while let Ok(read @ 1..) = from.read(&mut buffer) {
        passed += read;
        if passed > CUT_BYTES && !cut.swap(true, Ordering::Relaxed) || to.write_all(&buffer[..read]).is_err()
        {
            break;
        }
    }
    let _ = (from.shutdown(Shutdown::Both), to.shutdown(Shutdown::Both));
}
