//! libtorrent on the hosts of a fleet, with its default settings, TCP only, and pieces of 1 MiB.

use std::fs;
use std::io::{BufRead as _, BufReader, Write as _};
use std::process::{Child, ChildStdout, Command, Stdio};

use anyhow::{Context as _, ensure};
use velo_tests::content::same_file;

use super::hosts::{Hosts, Run, command_on};
use crate::tools;

/// Debian's interpreter, which finds `python3-libtorrent`.
const PYTHON: &str = "/usr/bin/python3";
/// The number of peers that a tracker would name, besides the seed.
const KNOWN_PEERS: usize = 10;

/// Writes the torrent of the file `file` in the current directory.
const DESCRIBE: &str = "
import libtorrent as lt
storage = lt.file_storage()
lt.add_files(storage, 'file')
torrent = lt.create_torrent(storage, 2**20, lt.create_torrent.v1_only)
lt.set_piece_hashes(torrent, '.')
open('../torrent', 'wb').write(lt.bencode(torrent.generate()))
";

/// Prints a line when it is ready, connects to the addresses on its standard input, and prints a line when it has the
/// file. It ends with its standard input.
const PEER: &str = "
import sys, time, libtorrent as lt
unused = 'dht lsd upnp natpmp outgoing_utp incoming_utp'.split()
settings = dict({'enable_' + name: False for name in unused}, listen_interfaces='0.0.0.0:6881', dht_bootstrap_nodes='')
session = lt.session(settings)
torrent = session.add_torrent(dict(ti=lt.torrent_info('../torrent'), save_path='.'))
def report(condition):
    deadline = time.monotonic() + 900
    while not condition(torrent.status()):
        assert time.monotonic() < deadline
        time.sleep(0.25)
    print(flush=True)
report(lambda status: not status.paused and status.state in (status.downloading, status.seeding))
for address in input().split():
    torrent.connect_peer((address, 6881))
report(lambda status: status.is_seeding)
sys.stdin.read()
";

/// A running peer, which is killed on drop.
struct Peer(Child, BufReader<ChildStdout>);

impl Peer {
    fn wait_for_line(&mut self) -> anyhow::Result<()> {
        ensure!(self.1.read_line(&mut String::new())? > 0, "a peer has ended");
        Ok(())
    }
}

impl Drop for Peer {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// Distributes a file from the first host to all others.
pub fn distribute(hosts: &Hosts) -> anyhow::Result<Run> {
    let scratch = Hosts::scratch()?;
    let ends = hosts.of_nodes();
    let file = hosts.new_file("file", 0);
    let dirs: Vec<_> = (0..ends.len()).map(|index| scratch.path().join(index.to_string())).collect();
    dirs.iter().try_for_each(fs::create_dir)?;
    fs::hard_link(&file, dirs[0].join("file"))?;
    tools::run(Command::new(PYTHON).args(["-c", DESCRIBE]).current_dir(&dirs[0]))?;
    let mut peers = Vec::new();
    for (host, dir) in ends.iter().zip(&dirs) {
        let mut command = command_on(host, PYTHON);
        let mut child = command
            .args(["-c", PEER])
            .current_dir(dir)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()?;
        let stdout = child.stdout.take().context("a pipe")?;
        peers.push(Peer(child, BufReader::new(stdout)));
    }
    peers.iter_mut().try_for_each(Peer::wait_for_line)?;
    let run = Run::of(|| {
        for (index, peer) in peers.iter_mut().enumerate() {
            let others = (1..=KNOWN_PEERS).map(|step| &ends[(index + step * step) % ends.len()]);
            let addresses: Vec<String> =
                [&ends[0]].into_iter().chain(others).map(|end| end.v4.to_string()).collect();
            writeln!(peer.0.stdin.as_mut().context("a pipe")?, "{}", addresses.join(" "))?;
        }
        peers.iter_mut().try_for_each(Peer::wait_for_line)
    })?;
    ensure!(dirs.iter().all(|dir| same_file(&file, &dir.join("file"))), "a copy differs from its source");
    Ok(run)
}
