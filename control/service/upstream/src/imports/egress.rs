//! Finds a member that can read a server when this node lacks a route, credentials or a mount, and has it list URLs.
//!
//! All nodes ask the members in the same order and in growing batches, so they usually settle on the same
//! *reader*. The dispatcher then assigns the server's files to it. A member that lacks a route remembers that
//! briefly, and refers callers to its own reader.

use std::collections::hash_map::{Entry, HashMap};
use std::collections::{HashSet, VecDeque};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::stream::{FuturesUnordered, StreamExt as _};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};
use velo_api::{FILE_SCHEME, PathFilter, SkippedFile, SnapshotView};
use velo_core::cluster::Cluster;
use velo_core::peers::PUSH_TIMEOUT;
use velo_object::compat::Release;
use velo_object::{BlobId, ErrorCode, Failure, FailureCode, NodeId};
use velo_origin_client::{
    RemoteError, add_shared_folder, is_storage, redact_url, server, split_bucket, wait_for_outage,
};
use velo_peers::egress::{ListRequest, ListResponse, MAX_PAGE_BYTES};
use velo_peers::membership::{RosterEntry, Tenure};
use velo_peers::messages::{PeerRequest, PeerResponse};
use velo_peers::payloads::SourceFile;
use velo_peers::readers::rank_readers;
use velo_runtime::bounded::BoundedCache;

use super::last_listings::LastListings;
use super::list::{Directory, Listing, Source, Sources};
use crate::access::RecordStore;
use crate::hub::Upstream;

/// Size of the first batch of members, and the factor by which it grows.
const BATCH_FACTOR: usize = 4;
const MAX_BATCH: usize = 256;
/// Head start of each batch over the next.
const BATCH_INTERVAL: Duration = Duration::from_secs(1);
/// Time for which a member holds a request before it reports that the listing is pending.
const HOLD_TIME: Duration = Duration::from_millis(100);
const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// Time after which a node tries a server itself again.
const READER_TTL: Duration = Duration::from_mins(10);
/// Time for which a node that could not connect refuses to list for others.
const NO_ROUTE_TTL: Duration = Duration::from_secs(10);
/// Time without a request after which a listing is dropped.
const ABANDON_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum number of concurrent listings for other nodes.
const MAX_LISTINGS: usize = 32;
const MAX_LISTING_BYTES: usize = 1 << 30;

type Listed = Result<(Listing, Option<SnapshotView>), RemoteError>;

/// The wire form of a [`Source`].
#[derive(Serialize, Deserialize)]
struct WireSource {
    url: String,
    hub: String,
    token: Option<String>,
    filter: PathFilter,
}

/// The wire form of a listing, or of the server's error.
#[derive(Serialize, Deserialize)]
enum WireListing {
    File(SourceFile, Option<SnapshotView>),
    Directory(Vec<(String, SourceFile)>, Vec<SkippedFile>, Option<SnapshotView>),
    Content(Vec<u8>),
    NotFound,
    Denied(String),
    Invalid(Failure),
    Failed(Failure),
    /// The answer for a `file://` URL, with the shared folders of the member. The caller may not know them.
    Shared(Vec<String>, Box<WireListing>),
}

impl WireListing {
    fn new(listed: Listed) -> Self {
        match listed {
            Ok((Listing::File(file), snapshot)) => Self::File(file, snapshot),
            Ok((Listing::Directory(directory), snapshot)) => {
                Self::Directory(directory.files, directory.skipped_files, snapshot)
            }
            Ok((Listing::Content(content), _)) => Self::Content(content.into()),
            Err(RemoteError::NotFound(_)) => Self::NotFound,
            Err(RemoteError::Denied { reason, .. }) => Self::Denied(reason),
            Err(error) if error.code() == ErrorCode::Invalid => Self::Invalid(error.into()),
            Err(error) => Self::Failed(error.into()),
        }
    }

    fn into_listed(self, url: String, reader: &str) -> Listed {
        let reported = |reason| format!("{reason} (reported by node {reader})");
        match self {
            Self::File(file, snapshot) => Ok((Listing::File(file), snapshot)),
            Self::Directory(files, skipped_files, snapshot) => {
                Ok((Listing::Directory(Directory { files, skipped_files }), snapshot))
            }
            Self::Content(content) => Ok((Listing::Content(content.into()), None)),
            Self::NotFound => Err(RemoteError::NotFound(url)),
            Self::Denied(reason) => Err(RemoteError::Denied { url, reason: reported(reason) }),
            Self::Shared(folders, listing) => {
                folders.into_iter().for_each(add_shared_folder);
                listing.into_listed(url, reader)
            }
            Self::Invalid(failure) => Err(RemoteError::Reported(failure)),
            Self::Failed(Failure { code, message }) => {
                Err(RemoteError::Reported(Failure::new(code, reported(message))))
            }
        }
    }
}

/// The member that reads a server for this node.
#[derive(Clone, Copy)]
struct Reader {
    node: NodeId,
    found_at: Instant,
    /// Whether this node lacks a route, and not only credentials. It tries those first each time.
    replaces_route: bool,
}

/// The reason why a member has not listed a URL.
enum Unlisted {
    /// It cannot connect to the server either, and may refer to another member.
    NoRoute(Option<NodeId>),
    Silent,
}

/// A listing for another node.
struct Task {
    /// Receives the encoded listing. It closes without one if the server is unreachable.
    result: watch::Receiver<Option<Bytes>>,
    polled_at: Instant,
}

/// Lists URLs on this node or on another member, and for other members.
pub(crate) struct Egress {
    cluster: Arc<Cluster>,
    sources: Arc<Sources>,
    last_listings: LastListings,
    readers: Mutex<BoundedCache<String, Reader, 1024>>,
    /// The time at which this node last failed to connect to each server.
    failures: Mutex<BoundedCache<String, Instant, 1024>>,
    tasks: Mutex<HashMap<(NodeId, u64), Task>>,
}

impl Egress {
    pub(super) fn new(cluster: Arc<Cluster>, sources: Arc<Sources>, records: Arc<RecordStore>) -> Arc<Self> {
        let (readers, failures, tasks) = Default::default();
        Arc::new(Self { last_listings: LastListings(records), cluster, sources, readers, failures, tasks })
    }

    /// Returns the member that reads a server for this node, if any.
    pub(super) fn reader(&self, server: &str) -> Option<NodeId> {
        self.current_reader(server).map(|reader| reader.node)
    }

    /// Returns the reachable members that know the kind of a URL.
    pub(super) fn members_for(&self, url: &str) -> Vec<NodeId> {
        let mut members = self.cluster.reachable_members();
        if url.starts_with(FILE_SCHEME) {
            let roster = self.cluster.roster();
            members.retain(|node| {
                roster
                    .get(node)
                    .is_some_and(|entry| entry.member.record.runs_at_least(Release::SHARED_FOLDERS))
            });
        }
        members
    }

    fn current_reader(&self, server: &str) -> Option<Reader> {
        self.readers.lock().get(server).copied().filter(|reader| reader.found_at.elapsed() < READER_TTL)
    }

    /// Lists a URL like [`Sources::list`], on another member if necessary.
    pub(super) async fn list(self: &Arc<Self>, source: &Source) -> Listed {
        let time_ms = velo_runtime::now_ms();
        let listed = self.list_anywhere(source).await;
        if split_bucket(&source.url).is_some() {
            self.last_listings.record(source, time_ms, listed.as_ref().map(|(listing, _)| listing)).await;
        }
        listed
    }

    /// Like [`Self::list`], but returns an earlier listing while a bucket is down, and sets `warning`.
    pub(super) async fn list_or_recall(
        self: &Arc<Self>,
        source: &Source,
        warning: &Mutex<Option<String>>,
    ) -> Listed {
        let listed = self.list(source).await;
        if let Err(error) = &listed
            && error.is_transient()
            && split_bucket(&source.url).is_some()
            && let Some(earlier) = self.last_listings.find(source).await
        {
            let time = httpdate::fmt_http_date(
                std::time::UNIX_EPOCH + Duration::from_millis(earlier.time_ms.min(velo_runtime::now_ms())),
            );
            tracing::warn!(%error, url = redact_url(&source.url), time, "using an earlier listing");
            *warning.lock() = Some(format!("these are the files of {time}, because {error}"));
            return Ok((earlier.response, None));
        }
        listed
    }

    async fn list_anywhere(self: &Arc<Self>, source: &Source) -> Listed {
        let server = server_of(source);
        let reader = self.current_reader(&server);
        if let Some(listed) = self.ask(reader.filter(|reader| reader.replaces_route), source).await {
            return listed;
        }
        let listed = self.list_here(source).await;
        let is_unauthorised = lacks_credentials(&source.url, &listed);
        if let Some(listed) = self.ask(reader.filter(|_| is_unauthorised), source).await {
            return listed;
        }
        self.readers.lock().remove(&server);
        if is_unauthorised || lacks_route(&listed) { self.search(source, listed).await } else { listed }
    }

    /// Returns the listing of a reader that still has access.
    async fn ask(&self, reader: Option<Reader>, source: &Source) -> Option<Listed> {
        self.list_at(reader?.node, source).await.ok().filter(|listed| !may_be_elsewhere(&source.url, listed))
    }

    /// Lists a URL on this node. It gives up on a bucket soon if an earlier listing can stand in.
    async fn list_here(&self, source: &Source) -> Listed {
        let outage = async {
            let reason = wait_for_outage(split_bucket(&source.url)?.0).await;
            self.last_listings.find(source).await.map(|_| reason)
        };
        tokio::select! {
            listed = Box::pin(self.sources.list(source)) => listed,
            Some(reason) = Box::pin(outage) => Err(RemoteError::NoRoute { url: source.url.clone(), reason }),
        }
    }

    /// Finds the current version of one file, like [`Sources::probe`].
    pub(super) async fn probe(
        self: &Arc<Self>,
        url: &str,
        token: Option<String>,
    ) -> Result<Listing, RemoteError> {
        if self.reader(&server(url)).is_none() {
            return self.sources.probe(url, token).await;
        }
        Ok(self.list_anywhere(&file_source(url, token)).await?.0)
    }

    /// Searches for a new reader for the server of a file. Any response of a web server proves a route, so
    /// the search needs no token.
    pub(super) async fn find_reader(self: &Arc<Self>, url: &str) -> bool {
        self.readers.lock().remove(&server(url));
        let _ = self.search(&file_source(url, None), Err(no_route(url))).await;
        self.reader(&server(url)).is_some()
    }

    /// Returns the listing of the first member that has access, after this node has got `own`. If none has, a refusal
    /// by the server counts before an outage, that before a missing file, and that before missing credentials.
    async fn search(self: &Arc<Self>, source: &Source, own: Listed) -> Listed {
        let server = server_of(source);
        if is_host_local(&server) {
            return own;
        }
        let key = BlobId::of(server.as_bytes());
        let members = self.members_for(&source.url);
        let mut queue = VecDeque::from(rank_readers(key.as_bytes(), members));
        let mut untried: HashSet<NodeId> = queue.iter().copied().collect();
        let mut running = FuturesUnordered::new();
        let mut batch = 1;
        let replaces_route = lacks_route(&own);
        let mut failure = own;
        let mut note = |other: Listed| {
            let weight = |listed: &Listed| {
                let is_denied = matches!(listed, Err(RemoteError::Denied { .. }));
                (is_denied, lacks_route(listed), matches!(listed, Err(RemoteError::NotFound(_))))
            };
            if weight(&other) > weight(&failure) {
                failure = other;
            }
        };
        let mut batches = tokio::time::interval(BATCH_INTERVAL);
        let request = |node| async move { (node, self.list_at(node, source).await) };
        while !(untried.is_empty() && running.is_empty()) {
            tokio::select! {
                _ = batches.tick() => {
                    batch = MAX_BATCH.min(batch * BATCH_FACTOR);
                    let nodes = queue.drain(..batch.min(queue.len()));
                    running.extend(nodes.filter(|node| untried.remove(node)).map(request));
                }
                Some((node, result)) = running.next() => match result {
                    Ok(listed) if may_be_elsewhere(&source.url, &listed) => note(listed),
                    Ok(listed) => {
                        // The member may have named the shared folder.
                        let server = server_of(source);
                        let reader = self.cluster.describe(&node);
                        tracing::info!(server, reader, "reading through a member");
                        self.readers.lock().insert(server, Reader { node, found_at: Instant::now(), replaces_route });
                        if replaces_route {
                            velo_runtime::spawn(Arc::clone(self).recheck_route(source.clone()));
                        }
                        return listed;
                    }
                    Err(Unlisted::NoRoute(referral)) => {
                        note(Err(no_route(&source.url)));
                        running.extend(referral.filter(|node| untried.remove(node)).map(request));
                    }
                    Err(Unlisted::Silent) => {}
                },
            }
        }
        let is_away = |entry: &RosterEntry| self.cluster.tenure(entry) == Tenure::Away;
        if matches!(failure, Err(RemoteError::NotFound(_))) && self.cluster.roster().iter().any(is_away) {
            let reason = "no running node has it, and one that is down may have the mount: check the path and `velo peers`";
            return Err(RemoteError::NoRoute { url: source.url.clone(), reason: reason.to_owned() });
        }
        failure
    }

    /// Drops a new reader if this node reaches the server too. The search then only outlasted an outage.
    async fn recheck_route(self: Arc<Self>, mut source: Source) {
        let server = server_of(&source);
        if source.url.starts_with("hf://") {
            // A repository can be listed from offline records, which proves no route.
            source = file_source(&source.hub.endpoint, None);
        }
        let listed = self.sources.list(&source).await;
        if !lacks_route(&listed) && !lacks_credentials(&source.url, &listed) {
            self.readers.lock().remove(&server);
        }
    }

    /// Has one member list a URL.
    async fn list_at(&self, node: NodeId, source: &Source) -> Result<Listed, Unlisted> {
        let Source { url, hub, filter } = source.clone();
        let wire = WireSource { url, hub: hub.endpoint, token: hub.token, filter };
        let encoded = serde_json::to_string(&wire).map_err(|_| Unlisted::Silent)?;
        let ticket = getrandom::u64().map_err(|_| Unlisted::Silent)?;
        let mut received = Vec::new();
        while received.len() < MAX_LISTING_BYTES {
            let request = ListRequest { ticket, source: encoded.clone(), offset: received.len() as u64 };
            match self.cluster.peers().request(node, &PeerRequest::List(request), PUSH_TIMEOUT).await {
                Ok(PeerResponse::List(ListResponse::Page { bytes, is_last })) if !bytes.is_empty() => {
                    received.extend(bytes);
                    if is_last {
                        break;
                    }
                }
                Ok(PeerResponse::List(ListResponse::NoRoute { reader })) => {
                    return Err(Unlisted::NoRoute(reader));
                }
                Ok(PeerResponse::List(ListResponse::Pending)) => sleep(POLL_INTERVAL).await,
                Err(error) if error.is_busy() => sleep(POLL_INTERVAL).await,
                Ok(_) | Err(_) => return Err(Unlisted::Silent),
            }
        }
        let listing: WireListing = serde_json::from_slice(&received).map_err(|_| Unlisted::Silent)?;
        Ok(listing.into_listed(wire.url, &self.cluster.describe(&node)))
    }

    /// Handles a member's request.
    pub(crate) async fn handle(
        self: &Arc<Self>,
        caller: NodeId,
        request: ListRequest,
    ) -> Result<ListResponse, Failure> {
        let WireSource { url, hub, token, filter } = serde_json::from_str(&request.source)
            .map_err(|_| Failure::invalid("the source of the listing is malformed"))?;
        let source = Source { url, hub: Upstream { endpoint: hub, token }, filter };
        let server = server_of(&source);
        let key = (caller, request.ticket);
        let reader =
            self.current_reader(&server).filter(|reader| reader.replaces_route).map(|reader| reader.node);
        let has_failed = self.failures.lock().get(&server).is_some_and(|at| at.elapsed() < NO_ROUTE_TTL);
        if reader.is_some() || has_failed || is_host_local(&server) {
            return Ok(ListResponse::NoRoute { reader });
        }
        let mut result = {
            let mut tasks = self.tasks.lock();
            let is_full = tasks.len() >= MAX_LISTINGS;
            let task = match tasks.entry(key) {
                Entry::Occupied(entry) => entry.into_mut(),
                // Pages of two listings must not be mixed.
                Entry::Vacant(_) if request.offset > 0 => {
                    return Err(Failure::new(FailureCode::NotFound, "the listing has expired"));
                }
                Entry::Vacant(_) if is_full => return Ok(ListResponse::Pending),
                Entry::Vacant(entry) => entry.insert(self.start(key, source)),
            };
            task.polled_at = Instant::now();
            task.result.clone()
        };
        let listing = match timeout(HOLD_TIME, result.wait_for(Option::is_some)).await {
            Ok(Ok(listing)) => listing.clone().unwrap_or_default(),
            Ok(Err(_)) => return Ok(ListResponse::NoRoute { reader }),
            Err(_) => return Ok(ListResponse::Pending),
        };
        let rest = listing
            .get(request.offset as usize..)
            .ok_or_else(|| Failure::invalid("the offset is beyond the listing"))?;
        let is_last = rest.len() <= MAX_PAGE_BYTES;
        if is_last {
            self.tasks.lock().remove(&key);
        }
        Ok(ListResponse::Page { bytes: rest[..rest.len().min(MAX_PAGE_BYTES)].to_vec(), is_last })
    }

    fn start(self: &Arc<Self>, key: (NodeId, u64), source: Source) -> Task {
        let (sender, result) = watch::channel(None);
        let this = Arc::clone(self);
        let listing = velo_runtime::spawn(async move {
            let listed = this.list_here(&source).await;
            if lacks_route(&listed) {
                this.failures.lock().insert(server_of(&source), Instant::now());
            } else {
                let mut listing = WireListing::new(listed);
                if source.url.starts_with(FILE_SCHEME) {
                    listing = WireListing::Shared(this.sources.stores.shared_folders(), Box::new(listing));
                }
                sender.send_replace(serde_json::to_vec(&listing).ok().map(Bytes::from));
            }
        });
        let this = Arc::clone(self);
        velo_runtime::spawn(async move {
            while this.tasks.lock().get(&key).is_some_and(|task| task.polled_at.elapsed() < ABANDON_TIMEOUT) {
                sleep(POLL_INTERVAL).await;
            }
            listing.abort();
            this.tasks.lock().remove(&key);
        });
        Task { result, polled_at: Instant::now() }
    }
}

fn no_route(url: &str) -> RemoteError {
    RemoteError::NoRoute {
        url: url.to_owned(),
        reason: "no node with credentials reaches its server".to_owned(),
    }
}

fn file_source(url: &str, token: Option<String>) -> Source {
    Source {
        url: url.to_owned(),
        hub: Upstream { endpoint: String::new(), token },
        filter: PathFilter::default(),
    }
}

fn server_of(source: &Source) -> String {
    server(if source.url.starts_with("hf://") { &source.hub.endpoint } else { &source.url })
}

fn lacks_route(listed: &Listed) -> bool {
    listed.as_ref().is_err_and(|error| error.failure_code() == FailureCode::NoRoute)
}

/// Returns whether a node has no access to a bucket or a shared folder. Other nodes have their own accounts and mounts.
fn lacks_credentials(url: &str, listed: &Listed) -> bool {
    let uses_account = is_storage(url) && velo_api::split_keys_mark(url).is_none();
    let code = listed.as_ref().err().map(RemoteError::failure_code);
    uses_account && matches!(code, Some(FailureCode::Denied | FailureCode::Unconfigured))
}

/// Returns whether another member may know more than the one that has given this answer. A mount point with leftovers
/// looks like a mount that lacks the file.
fn may_be_elsewhere(url: &str, listed: &Listed) -> bool {
    lacks_credentials(url, listed)
        || url.starts_with(FILE_SCHEME) && matches!(listed, Err(RemoteError::NotFound(_)))
}

/// Returns whether an address means a different server on each host.
fn is_host_local(server: &str) -> bool {
    let Ok(url) = reqwest::Url::parse(server) else { return false };
    let host = url.host_str().unwrap_or_default().trim_matches(['[', ']', '.']);
    match host.parse().map(|address: IpAddr| address.to_canonical()) {
        Ok(IpAddr::V4(ip)) => ip.is_loopback() || ip.is_unspecified() || ip.is_link_local(),
        Ok(IpAddr::V6(ip)) => ip.is_loopback() || ip.is_unspecified() || ip.is_unicast_link_local(),
        Err(_) => host.rsplit('.').next() == Some("localhost"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_denial_of_a_bucket_depends_on_the_member() {
        let is_skipped = |url: &str, response: WireListing| {
            lacks_credentials(url, &response.into_listed(url.to_owned(), "member"))
        };
        assert!(is_skipped("s3://bucket", WireListing::Denied(String::new())));
        assert!(!is_skipped("s3://bucket", WireListing::NotFound));
        for (json, expected) in [
            (r#"{"Invalid":"[unconfigured] no account"}"#, true),
            (r#"{"Invalid":"[invalid] `az://bucket` cannot be used: no account"}"#, false),
        ] {
            let listing: WireListing = serde_json::from_str(json).expect("a listing");
            assert_eq!(serde_json::to_string(&listing).expect("plain data"), json);
            assert_eq!(is_skipped("az://bucket", listing), expected, "{json}");
        }
        assert!(!is_skipped("https://hub.example", WireListing::Denied(String::new())));
    }

    #[tokio::test]
    async fn a_reader_is_dropped_only_if_the_server_is_back() {
        let (nodes, _net) = crate::tests::cluster(1, None).await;
        let egress = &nodes[0].services.imports.egress;
        let reader = NodeId::from_bytes([1; 32]);
        // The port refuses connections until the socket listens.
        let socket = tokio::net::TcpSocket::new_v4().expect("a socket");
        socket.bind(([127, 0, 0, 1], 0).into()).expect("a free port");
        let origin = format!("http://{}", socket.local_addr().expect("a local address"));
        let source = file_source(&format!("{origin}/file"), None);
        egress
            .readers
            .lock()
            .insert(origin.clone(), Reader { node: reader, found_at: Instant::now(), replaces_route: true });
        Arc::clone(egress).recheck_route(source.clone()).await;
        assert_eq!(egress.reader(&origin), Some(reader));

        let listener = socket.listen(8).expect("listening");
        let router: axum::Router = axum::Router::new();
        tokio::spawn(async move { axum::serve(listener, router).await });
        Arc::clone(egress).recheck_route(source).await;
        assert_eq!(egress.reader(&origin), None);
    }

    #[test]
    fn local_addresses_are_recognised() {
        for host in ["localhost:80", "a.localhost.", "127.1", "[::1]", "[::ffff:127.0.0.1]", "[fe80::1]"] {
            assert!(is_host_local(&format!("http://{host}")), "{host}");
        }
        assert!(!is_host_local("https://localhost.example") && !is_host_local("s3://bucket"));
    }
}
