//! Finds another process with the identity of this node, which runs from a copy of its data directory.
//!
//! Other members identify both processes by the same key and accept only the one that started last, which disconnects the original. Therefore a
//! node asks at every address where its record says that it was reached. A process with the same key answers there and signs the nonce of the
//! question. The process that has run for less time stops.
//!
//! Question and answer are datagrams to the gossip port: [`MAGIC`] and a signed statement. Releases that do not know them drop them.

use std::net::{SocketAddr, UdpSocket as StdSocket};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tokio::net::UdpSocket;
use velo_proto::membership::Duplicate;
use velo_proto::signed::{Signed, Statement};

use crate::cluster::identity::Identity;

const MAGIC: &[u8; 8] = b"VELODUP1";
/// The largest datagram, in bytes.
const MAX_BYTES: usize = 512;
/// How long an answer is waited for after each question, in ms. In tests somebody always answers, but perhaps late.
const PATIENCE_MS: [u64; 3] = if cfg!(test) { [100, 1000, 60_000] } else { [100, 200, 500] };
/// Of processes that began within this time of each other, their random numbers decide.
const TOGETHER_MS: u64 = 2000;
/// The least time between two questions that are looked at: whoever sends invented ones costs no more than that.
const PAUSE: Duration = Duration::from_millis(20);

/// "Does anybody run here with my identity?"
#[derive(Debug, Serialize, Deserialize)]
struct Question {
    cluster: [u8; 32],
    /// Drawn for this question.
    nonce: [u8; 16],
    process: Process,
    /// Where the gossip of who asks is reached.
    gossip: SocketAddr,
}

impl Statement for Question {
    const DOMAIN: &'static str = "velo/duplicate-question/1";
}

/// "I do."
#[derive(Debug, Serialize, Deserialize)]
struct Answer {
    nonce: [u8; 16],
    process: Process,
}

impl Statement for Answer {
    const DOMAIN: &'static str = "velo/duplicate-answer/1";
}

/// One process of a node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
struct Process {
    /// How long it has run: clocks need not agree on who began first.
    up_ms: u64,
    /// Drawn at its start.
    instance: [u8; 16],
}

/// Asks for such processes, and answers theirs.
#[derive(Debug)]
pub struct Duplicates {
    identity: Arc<Identity>,
    gossip: SocketAddr,
    instance: [u8; 16],
    started: Instant,
    looked: Mutex<Option<Instant>>,
}

fn random() -> Result<[u8; 16], getrandom::Error> {
    let mut bytes = [0; 16];
    getrandom::fill(&mut bytes).map(|()| bytes)
}

fn datagram(statement: &Signed) -> Vec<u8> {
    postcard::to_extend(statement, MAGIC.to_vec()).expect("plain data")
}

impl Duplicates {
    /// For a process that began at `started` and whose gossip is reached at `gossip`.
    ///
    /// # Errors
    /// Where the system has no randomness.
    pub fn new(
        identity: Arc<Identity>,
        gossip: SocketAddr,
        started: Instant,
    ) -> Result<Self, getrandom::Error> {
        Ok(Self { identity, gossip, instance: random()?, started, looked: Mutex::default() })
    }

    /// Where the gossip of this process is reached.
    #[cfg(test)]
    pub fn gossip(&self) -> SocketAddr {
        self.gossip
    }

    fn process(&self) -> Process {
        let up_ms = u64::try_from(self.started.elapsed().as_millis()).unwrap_or(u64::MAX);
        Process { up_ms, instance: self.instance }
    }

    /// None where it is this very process, which an address can lead back to.
    fn compare(&self, other: Process, gossip: SocketAddr) -> Option<Duplicate> {
        let own = self.process();
        // Both must come to the same answer, and each hears the other's time a little late.
        let together = other.up_ms.abs_diff(own.up_ms) < TOGETHER_MS;
        let older = if together { other.instance > own.instance } else { other.up_ms > own.up_ms };
        (other.instance != self.instance).then_some(Duplicate { gossip, older })
    }

    /// A statement of whoever has this node's key.
    fn read<T: Statement + DeserializeOwned>(&self, datagram: &[u8]) -> Option<T> {
        let signed: Signed = postcard::from_bytes(datagram.strip_prefix(MAGIC)?).ok()?;
        signed.open_by(self.identity.node).ok()
    }

    /// Whether this node itself is reached there, so that nobody else can be.
    pub fn is_here(&self, address: SocketAddr) -> bool {
        address == self.gossip && StdSocket::bind((address.ip(), 0)).is_ok()
    }

    /// Asks at an address where a process with this identity was reached. None where none answers.
    pub async fn look(&self, address: SocketAddr) -> Option<Duplicate> {
        let any: SocketAddr = if address.is_ipv4() { ([0; 4], 0).into() } else { ([0u16; 8], 0).into() };
        let socket = UdpSocket::bind(any).await.ok()?;
        socket.connect(address).await.ok()?;
        let nonce = random().ok()?;
        for patience_ms in PATIENCE_MS {
            // An error says that nobody listens there.
            socket.send(&self.question(nonce)).await.ok()?;
            let timeout = Duration::from_millis(patience_ms);
            if let Ok(answered) = tokio::time::timeout(timeout, self.answered(&socket, nonce)).await {
                return self.compare(answered?, address);
            }
        }
        None
    }

    fn question(&self, nonce: [u8; 16]) -> Vec<u8> {
        let (cluster, process, gossip) = (self.identity.cluster, self.process(), self.gossip);
        datagram(&self.identity.signer.sign(&Question { cluster, nonce, process, gossip }))
    }

    async fn answered(&self, socket: &UdpSocket, nonce: [u8; 16]) -> Option<Process> {
        let mut buffer = [0; MAX_BYTES];
        loop {
            let len = socket.recv(&mut buffer).await.ok()?;
            match self.read::<Answer>(&buffer[..len]) {
                Some(answer) if answer.nonce == nonce => return Some(answer.process),
                _ => {}
            }
        }
    }

    /// Whether a datagram is for [`Duplicates::answer`].
    pub fn is_question(datagram: &[u8]) -> bool {
        datagram.starts_with(MAGIC)
    }

    /// The answer to a question, and who asks it; none where it is no question of somebody with this identity.
    pub fn answer(&self, question: &[u8]) -> Option<(Vec<u8>, Duplicate)> {
        {
            let mut looked = self.looked.lock().unwrap_or_else(PoisonError::into_inner);
            if question.len() > MAX_BYTES || looked.is_some_and(|at| at.elapsed() < PAUSE) {
                return None;
            }
            *looked = Some(Instant::now());
        }
        let question: Question = self.read(question)?;
        let asker = self.compare(question.process, question.gossip)?;
        let answer = Answer { nonce: question.nonce, process: self.process() };
        (question.cluster == self.identity.cluster)
            .then(|| (datagram(&self.identity.signer.sign(&answer)), asker))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn identity() -> Arc<Identity> {
        let dir = tempfile::tempdir().expect("a directory");
        crate::cluster::authority::init(dir.path(), "lab").expect("a cluster");
        Arc::new(Identity::load(dir.path()).expect("its identity"))
    }

    /// A process that listens and answers as gossip does.
    async fn process(identity: &Arc<Identity>, started: Instant) -> Arc<Duplicates> {
        let socket = UdpSocket::bind("127.0.0.1:0").await.expect("a socket");
        let address = socket.local_addr().expect("its address");
        let process = Arc::new(Duplicates::new(Arc::clone(identity), address, started).expect("randomness"));
        let answering = Arc::clone(&process);
        tokio::spawn(async move {
            let mut buffer = [0; 2048];
            while let Ok((len, from)) = socket.recv_from(&mut buffer).await {
                if let Some((answer, _)) = answering.answer(&buffer[..len]) {
                    socket.send_to(&answer, from).await.expect("sent");
                }
            }
        });
        process
    }

    #[tokio::test]
    async fn two_processes_with_one_identity_find_each_other_and_agree_on_the_older() {
        let identity = identity();
        let began = Instant::now() - Duration::from_secs(60);
        let original = process(&identity, began).await;
        let copy = process(&identity, Instant::now()).await;
        assert!(original.answer(&original.question([1; 16])).is_none(), "it is no duplicate of itself");
        assert_eq!(
            copy.look(original.gossip).await,
            Some(Duplicate { gossip: original.gossip, older: true })
        );
        assert_eq!(original.look(copy.gossip).await, Some(Duplicate { gossip: copy.gossip, older: false }));
        assert!(original.is_here(original.gossip) && !copy.is_here(original.gossip));
        let twin = process(&identity, copy.started).await;
        let (one, other) = (twin.look(copy.gossip).await, copy.look(twin.gossip).await);
        assert_ne!(one.expect("found").older, other.expect("found").older, "one of them gives way");
    }

    #[tokio::test]
    async fn others_and_empty_places_do_not_count() {
        let (own, other) = (identity(), identity());
        let copy = process(&own, Instant::now()).await;
        let stranger = process(&other, Instant::now()).await;
        assert!(stranger.answer(&copy.question([1; 16])).is_none(), "another node listens there now");
        let nobody = StdSocket::bind("127.0.0.1:0").and_then(|socket| socket.local_addr()).expect("a port");
        assert_eq!(copy.look(nobody).await, None);
        assert!(copy.answer(b"VELODUP1").is_none() && !Duplicates::is_question(b"VG\x01\x00"));
    }
}
