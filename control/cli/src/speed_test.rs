//! Measures transfers from one member. The member generates unique test data, and velod receives it into
//! memory.

use std::net::SocketAddr;
use std::os::fd::AsFd as _;
use std::time::{Duration, Instant};

use anyhow::{Context as _, bail, ensure};
use rustix::fs::{MemfdFlags, memfd_create};
use velo_api::ceiling::{Ceiling, Usage, Workload};
use velo_api::{PeerState, PeerView, SpeedTestRequest, routes};
use velo_context::control::Control;
use velo_context::exit::Failure;
use velo_context::interrupt::Interrupt;
use velo_context::node::Node;
use velo_object::{BlobId, NodeId, ObjectId, ObjectKind};
use velo_socket::{Client, JobState, Pull, Response};

/// Size of the first transfer, which establishes connections and probes the fabrics.
const WARM_UP_BYTES: u64 = 32 << 20;
const MAX_TEST_BYTES: u64 = 2 << 30;
/// A large test consists of several files, like a model, because the writes to one file are serial.
const MAX_FILES: u64 = 32;
const MIN_FILE_BYTES: u64 = 16 << 20;

/// Time after which a transfer that is waiting or has received nothing fails.
const START_TIMEOUT: Duration = Duration::from_secs(10);

/// Result of a throughput test.
#[derive(Debug, Clone)]
pub struct Throughput {
    pub bytes_per_s: f64,
    pub bytes: u64,
    pub fabric: String,
    /// Address of the peer.
    pub address: SocketAddr,
    pub files: u32,
    pub receiver: Ceiling,
    /// `None` if the peer does not report its usage.
    pub sender: Option<Ceiling>,
}

impl Throughput {
    /// Returns the side and the resource that limited the transfer.
    pub fn limit(&self) -> (Option<&'static str>, &'static str) {
        match (self.receiver.limit, self.sender.as_ref().map(|sender| sender.limit)) {
            (Some(resource), _) => (Some("receiver"), resource),
            (None, Some(Some(resource))) => (Some("sender"), resource),
            (None, Some(None)) => (None, "network"),
            (None, None) => (None, "unknown"),
        }
    }
}

/// A speed test with one peer.
pub struct SpeedTest {
    control: Control,
    velod: Client,
    peer: PeerView,
    id: NodeId,
    /// The only fabric or port, and the connection that holds this restriction.
    only: Option<(String, Client)>,
}

impl SpeedTest {
    /// Prepares a test with the member that has this name or id.
    pub fn new(node: &Node, peer: &str) -> anyhow::Result<Self> {
        let control = node.control()?;
        let peers = control.send(routes::ListPeers::request())?;
        let is_match =
            |view: &PeerView| view.name == peer || (peer.len() >= 8 && view.node.starts_with(peer));
        // A running member wins against earlier ones with its name.
        let is_running = peers.iter().any(|view| is_match(view) && view.state == PeerState::Alive);
        let is_eligible =
            |state| if is_running { state == PeerState::Alive } else { state != PeerState::Revoked };
        let mut matches = peers.into_iter().filter(|view| is_match(view) && is_eligible(view.state));
        let peer = match (matches.next(), matches.next()) {
            (Some(member), None) => member,
            (None, _) => {
                return Err(Failure::not_found(format!(
                    "there is no node `{peer}`: `velo peers` lists all nodes"
                )));
            }
            _ => {
                return Err(Failure::usage(format!(
                    "several nodes have the name `{peer}`: give the first digits of an id instead"
                )));
            }
        };
        if peer.this {
            return Err(Failure::usage("this is the local node: name another one (`velo peers` lists them)"));
        }
        let id = NodeId::from_hex(&peer.node)?;
        Ok(Self { control, velod: node.velod()?, peer, id, only: None })
    }

    /// Returns the peer.
    pub fn peer(&self) -> &PeerView {
        &self.peer
    }

    /// Restricts reads from the peer to one fabric, or to one port such as `rdma/mlx5_0:1`, until the test is dropped.
    pub fn only(&mut self, node: &Node, fabric: &str) -> anyhow::Result<()> {
        // The job of a failed measurement ends with its connection.
        self.velod = node.velod()?;
        let (_, mut connection) =
            self.only.take().map_or_else(|| node.velod().map(|new| (String::new(), new)), Ok)?;
        connection.force_fabric(self.id, Some(fabric))?;
        self.only = Some((fabric.to_owned(), connection));
        Ok(())
    }

    /// Makes the peer generate `count` blobs of `size_bytes` each.
    fn generate_blobs(&self, count: u32, size_bytes: u64) -> anyhow::Result<Vec<BlobId>> {
        let request = SpeedTestRequest { node: self.peer.node.clone(), count, size_bytes };
        let reply = self.control.send_long(routes::StartSpeedTest::request(&request))?;
        reply.blobs.iter().map(|id| Ok(id.parse::<ObjectId>()?.blob)).collect()
    }

    /// Returns the usage of the peer, unless the request fails.
    fn peer_usage(&self) -> Option<Usage> {
        self.control.send(routes::GetUsage::request(&self.peer.node)).ok()
    }

    /// Receives and discards blobs of `size_bytes` each. Returns the elapsed time.
    fn receive(&mut self, blobs: &[BlobId], size_bytes: u64) -> anyhow::Result<Duration> {
        let files: Result<Vec<_>, _> =
            blobs.iter().map(|_| memfd_create("velo-trial", MemfdFlags::CLOEXEC)).collect();
        let files = files.context("cannot allocate memory for the test")?;
        let pull = Pull {
            roots: blobs.iter().map(|&blob| ObjectId { kind: ObjectKind::Blob, blob }).collect(),
            sources: vec![self.id],
            sinks: blobs.iter().zip(&files).map(|(blob, file)| (*blob, file.as_fd())).collect(),
            sizes: vec![Some(size_bytes); blobs.len()],
            ..Pull::default()
        };
        let started = Instant::now();
        let job = self.velod.pull(pull)?;
        for response in self.velod.watch(job, Duration::from_millis(20))? {
            let Response::Progress(status) = response? else { continue };
            match status.state {
                JobState::Running if status.received_bytes > 0 || started.elapsed() < START_TIMEOUT => {}
                JobState::Waiting if started.elapsed() < START_TIMEOUT => {}
                JobState::Complete => return Ok(started.elapsed()),
                JobState::Failed(error) => return Err(error.into()),
                JobState::Running | JobState::Waiting | JobState::Cancelled => {
                    let name = &self.peer.name;
                    return Err(Failure::unreachable(match &self.only {
                        Some((fabric, _)) => format!(
                            "{name} sends nothing over {fabric}: both nodes need this fabric; the notes of `velo status` on each give the cause"
                        ),
                        None => format!("{name} does not send the test data: see `velo peers`"),
                    }));
                }
            }
        }
        bail!("velod did not report the end of job {job}")
    }

    fn throughput(&mut self, size_bytes: u64) -> anyhow::Result<Throughput> {
        let max_files = (size_bytes / MIN_FILE_BYTES).min(MAX_FILES) as u32;
        let files = (1..=max_files).rfind(|files| size_bytes.is_multiple_of(u64::from(*files))).unwrap_or(1);
        let file_bytes = size_bytes / u64::from(files);
        let blobs = self.generate_blobs(files, file_bytes)?;
        ensure!(blobs.len() == files as usize, "the other node did not create the test data");
        let peer_before = self.peer_usage();
        let before = Usage::from_status(self.velod.status()?);
        let elapsed = self.receive(&blobs, file_bytes)?;
        let workload = Workload { bytes: size_bytes, files, seconds: elapsed.as_secs_f64() };
        let receiver = Ceiling::new(&before, &Usage::from_status(self.velod.status()?), workload);
        let sender =
            peer_before.and_then(|before| Some(Ceiling::new(&before, &self.peer_usage()?, workload)));
        let peers = self.control.send(routes::ListPeers::request())?;
        let fabric = peers.into_iter().find(|peer| peer.node == self.peer.node).and_then(|peer| peer.fabric);
        let address = self.peer.addresses.iter().find_map(|address| address.parse().ok());
        Ok(Throughput {
            bytes_per_s: size_bytes as f64 / elapsed.as_secs_f64(),
            bytes: size_bytes,
            fabric: fabric.unwrap_or_else(|| "tcp".to_owned()),
            address: address.context("the other node has no address")?,
            files,
            receiver,
            sender,
        })
    }

    /// Measures a transfer of this size, or else one of about two seconds.
    pub fn measure(&mut self, size_bytes: Option<u64>) -> anyhow::Result<Throughput> {
        if let Some(size_bytes) = size_bytes {
            return self.throughput(size_bytes);
        }
        let first = self.throughput(WARM_UP_BYTES)?;
        self.throughput(
            ((first.bytes_per_s * 2.0) as u64)
                .next_multiple_of(MIN_FILE_BYTES)
                .clamp(WARM_UP_BYTES / 2, MAX_TEST_BYTES),
        )
    }

    /// Fetches one small blob, so that the next transfer finds its paths open.
    pub fn open_paths(&mut self) -> anyhow::Result<()> {
        self.latencies(1, 1 << 20, &Interrupt::never()).map(drop)
    }

    /// Fetches small blobs sequentially, and returns the sorted times from request to verification.
    pub fn latencies(
        &mut self,
        count: u32,
        size_bytes: u64,
        interrupt: &Interrupt,
    ) -> anyhow::Result<Vec<Duration>> {
        let mut elapsed = Vec::with_capacity(count as usize);
        for blob in self.generate_blobs(count, size_bytes)? {
            interrupt.check()?;
            elapsed.push(self.receive(&[blob], size_bytes)?);
        }
        elapsed.sort();
        Ok(elapsed)
    }
}
