//! A typed client method for each [`Request`].

use std::ops::Range;
use std::os::fd::{BorrowedFd, OwnedFd};
use std::os::unix::fs::FileExt;
use std::time::Duration;

use velo_object::{BlobId, IdPrefix, NodeId, ObjectId, Outboard, SizedBlob};

use crate::client::unexpected;
use crate::{
    Attribute, BlobStat, Client, ClientError, InPlaceFile, Ingested, JobId, JobStatus, Location,
    MAX_DESCRIPTORS, Member, MetadataEntry, OwnedRoot, Owner, Priority, PutId, Request, Response, Responses,
    Status,
};

macro_rules! expect {
    ($response:expr, $pattern:pat => $value:expr) => {
        match $response?.0 {
            $pattern => Ok($value),
            other => Err(unexpected(other)),
        }
    };
}

/// Number of ids in one request about roots.
const BATCH_IDS: usize = 1000;

/// Parameters of a job.
#[derive(Debug, Default)]
pub struct Pull<'a> {
    /// The blobs and trees to fetch.
    pub roots: Vec<ObjectId>,
    /// Only the tables of trees.
    pub tables_only: bool,
    /// Nodes that may have them.
    pub sources: Vec<NodeId>,
    /// Priority among this node's jobs.
    pub priority: Priority,
    /// Blobs to receive into the caller's files instead of the store. The files must be open for reading and
    /// writing.
    pub sinks: Vec<(BlobId, BorrowedFd<'a>)>,
    /// The trusted size of each root, if known.
    pub sizes: Vec<Option<u64>>,
}

fn milliseconds(timeout: Duration) -> u64 {
    u64::try_from(timeout.as_millis()).unwrap_or(u64::MAX)
}

/// All methods fail with [`ClientError`]. Errors returned by velod are [`ClientError::Velod`].
#[allow(clippy::missing_errors_doc, reason = "documented on the impl block")]
impl Client {
    /// Returns the local state of each blob, in order.
    pub fn stat(&mut self, blobs: Vec<BlobId>) -> Result<Vec<Option<BlobStat>>, ClientError> {
        expect!(self.call(&Request::Stat(blobs), &[]), Response::Stats(stats) => stats)
    }

    /// Returns the local state of one blob.
    pub fn stat_one(&mut self, blob: BlobId) -> Result<Option<BlobStat>, ClientError> {
        Ok(self.stat(vec![blob])?.into_iter().next().flatten())
    }

    /// Up to `limit` blobs after `after`.
    pub fn list(
        &mut self,
        after: Option<BlobId>,
        limit: u32,
    ) -> Result<Vec<(BlobId, BlobStat)>, ClientError> {
        expect!(self.call(&Request::List { after, limit }, &[]), Response::List(list) => list)
    }

    /// Returns the local ids with this prefix.
    pub fn resolve(&mut self, prefix: IdPrefix) -> Result<Vec<BlobId>, ClientError> {
        expect!(self.call(&Request::Resolve(prefix), &[]), Response::Ids(ids) => ids)
    }

    /// Begins a put; it is dropped when this connection ends before the commit.
    pub fn put_begin(&mut self) -> Result<PutId, ClientError> {
        expect!(self.call(&Request::PutBegin, &[]), Response::Put(put) => put)
    }

    /// Ingests files in tree order, in as many requests as are needed.
    pub fn put_files(&mut self, put: PutId, files: &[BorrowedFd<'_>]) -> Result<Vec<Ingested>, ClientError> {
        let mut blobs = Vec::with_capacity(files.len());
        for files in files.chunks(MAX_DESCRIPTORS) {
            let request = Request::PutFiles { put, count: files.len() as u32 };
            let ingested: Vec<Ingested> =
                expect!(self.call(&request, files), Response::Ingested(ingested) => ingested)?;
            blobs.extend(ingested);
        }
        Ok(blobs)
    }

    /// Like [`Client::put_files`], but keeps large files in place.
    pub fn put_in_place(
        &mut self,
        put: PutId,
        files: &[BorrowedFd<'_>],
    ) -> Result<Vec<Ingested>, ClientError> {
        let mut blobs = Vec::with_capacity(files.len());
        for files in files.chunks(MAX_DESCRIPTORS) {
            let request = Request::PutInPlace { put, count: files.len() as u32 };
            let ingested: Vec<Ingested> =
                expect!(self.call(&request, files), Response::Ingested(ingested) => ingested)?;
            blobs.extend(ingested);
        }
        Ok(blobs)
    }

    /// Registers up to [`MAX_DESCRIPTORS`] files as locations of their blobs. See [`Request::RegisterInPlace`].
    pub fn register_in_place(
        &mut self,
        files: &[(InPlaceFile, BorrowedFd<'_>)],
        known_only: bool,
    ) -> Result<Vec<BlobId>, ClientError> {
        let (files, descriptors): (Vec<_>, Vec<_>) = files.iter().copied().unzip();
        let response = self.call(&Request::RegisterInPlace { files, known_only }, &descriptors);
        expect!(response, Response::Ids(ids) => ids)
    }

    /// The files outside the store that hold these blobs.
    pub fn locations(&mut self, blobs: Vec<BlobId>) -> Result<Vec<Location>, ClientError> {
        expect!(self.call(&Request::Locations(blobs), &[]), Response::Locations(found) => found)
    }

    /// The pinned roots that have lost content.
    pub fn incomplete_pins(&mut self) -> Result<Vec<ObjectId>, ClientError> {
        expect!(self.call(&Request::IncompletePins, &[]), Response::Pins(roots) => roots)
    }

    /// Ingests small contents in tree order. All of them together must fit a frame.
    pub fn put_small(&mut self, put: PutId, contents: Vec<Vec<u8>>) -> Result<Vec<Ingested>, ClientError> {
        let request = Request::PutSmall { put, contents };
        expect!(self.call(&request, &[]), Response::Ingested(ingested) => ingested)
    }

    /// Closes the packs of a put.
    pub fn put_packs(&mut self, put: PutId) -> Result<Vec<Ingested>, ClientError> {
        expect!(self.call(&Request::PutPacks { put }, &[]), Response::Packs(packs) => packs)
    }

    /// Commits a put. If the root is a tree, `table` contains its encoded table.
    pub fn put_commit(
        &mut self,
        put: PutId,
        root: ObjectId,
        table: Option<BorrowedFd<'_>>,
    ) -> Result<(), ClientError> {
        let response = self.call(&Request::PutCommit { put, root }, table.as_slice());
        expect!(response, Response::Done => ())
    }

    /// Makes a file the destination of a draft, until this connection closes.
    pub fn offer_sink(&mut self, key: BlobId, file: BorrowedFd<'_>) -> Result<(), ClientError> {
        expect!(self.call(&Request::OfferSink(key), &[file]), Response::Done => ())
    }

    /// Ingests one blob from a pipe or a file, as cache.
    pub fn ingest(&mut self, expected: BlobId, input: BorrowedFd<'_>) -> Result<Ingested, ClientError> {
        let response = self.call(&Request::Ingest { expected }, &[input]);
        let ingested = expect!(response, Response::Ingested(ingested) => ingested)?;
        ingested.first().copied().ok_or_else(|| ClientError::Unexpected("nothing".to_owned()))
    }

    /// Stores an immutable file as cache. It is hard-linked if it belongs to velod's user, has mode 444 and
    /// is on the store's file system, and copied otherwise.
    pub fn adopt(&mut self, size_bytes: u64, file: BorrowedFd<'_>) -> Result<Ingested, ClientError> {
        let response = self.call(&Request::Adopt { size_bytes }, &[file]);
        let ingested = expect!(response, Response::Ingested(ingested) => ingested)?;
        ingested.first().copied().ok_or_else(|| ClientError::Unexpected("nothing".to_owned()))
    }

    /// Opens a blob read-only. Returns its file, offset, size, and whether it is complete.
    pub fn open(&mut self, blob: BlobId, partial: bool) -> Result<(OwnedFd, u64, u64, bool), ClientError> {
        Self::opened(self.call(&Request::Open { blob, partial }, &[])?)
    }

    /// Like [`Self::open`], for the bytes from `offset_bytes` on that are contiguous in one file.
    pub fn open_run(
        &mut self,
        blob: BlobId,
        offset_bytes: u64,
        partial: bool,
    ) -> Result<(OwnedFd, u64, u64, bool), ClientError> {
        Self::opened(self.call(&Request::OpenRun { blob, offset_bytes, partial }, &[])?)
    }

    fn opened(response: (Response, Vec<OwnedFd>)) -> Result<(OwnedFd, u64, u64, bool), ClientError> {
        match response {
            (Response::Opened { offset_bytes, size_bytes, complete }, fds) => {
                let file = fds.into_iter().next();
                let file = file.ok_or_else(|| ClientError::Unexpected("no descriptor".to_owned()))?;
                Ok((file, offset_bytes, size_bytes, complete))
            }
            (other, _) => Err(unexpected(other)),
        }
    }

    /// Returns the outboard of a complete blob, or `None` for a single-piece blob.
    pub fn outboard(&mut self, blob: BlobId) -> Result<Option<Outboard>, ClientError> {
        let invalid_outboard = || ClientError::Unexpected("an outboard that cannot be read".to_owned());
        match self.call(&Request::Outboard { blob }, &[])? {
            (Response::Done, _) => Ok(None),
            (Response::Opened { size_bytes, .. }, fds) => {
                let file = std::fs::File::from(fds.into_iter().next().ok_or_else(invalid_outboard)?);
                let mut bytes = vec![0; size_bytes as usize];
                file.read_exact_at(&mut bytes, 0).map_err(|_| invalid_outboard())?;
                let mut outboard = Outboard::decode(blob, &bytes).map_err(|_| invalid_outboard())?;
                // The size is confirmed, because velod has verified the whole blob.
                outboard.confirm();
                Ok(Some(outboard))
            }
            (other, _) => Err(unexpected(other)),
        }
    }

    /// Waits until a range is verified and readable.
    pub fn wait(&mut self, blob: BlobId, range: Range<u64>, timeout: Duration) -> Result<(), ClientError> {
        let request = Request::Wait { blob, range, timeout_ms: milliseconds(timeout) };
        expect!(self.call(&request, &[]), Response::Done => ())
    }

    /// Like [`Self::wait`], but also fetches the range before everything else.
    pub fn demand(&mut self, blob: BlobId, range: Range<u64>, timeout: Duration) -> Result<(), ClientError> {
        let request = Request::Demand { blob, range, timeout_ms: milliseconds(timeout) };
        expect!(self.call(&request, &[]), Response::Done => ())
    }

    /// Starts a job that fetches only the ranges of [`Self::want`] and [`Self::demand`].
    pub fn pull_on_demand(&mut self, blob: SizedBlob, sources: Vec<NodeId>) -> Result<JobId, ClientError> {
        let request = Request::PullOnDemand(vec![(blob.blob, Some(blob.size_bytes))], sources);
        expect!(self.call(&request, &[]), Response::Job(job) => job)
    }

    /// Adds a range to a job of [`Self::pull_on_demand`].
    pub fn want(&mut self, blob: BlobId, range: Range<u64>) -> Result<(), ClientError> {
        expect!(self.call(&Request::Want(blob, vec![range]), &[]), Response::Done => ())
    }

    /// Protects blobs from eviction until this connection closes.
    pub fn hold(&mut self, blobs: Vec<BlobId>) -> Result<(), ClientError> {
        expect!(self.call(&Request::Hold(blobs), &[]), Response::Done => ())
    }

    /// Exempts content from `store.min_free_percent` until this connection closes.
    pub fn soft_hold(&mut self, roots: Vec<ObjectId>) -> Result<(), ClientError> {
        expect!(self.call(&Request::SoftHold(roots), &[]), Response::Done => ())
    }

    /// Starts a job.
    pub fn pull(&mut self, pull: Pull<'_>) -> Result<JobId, ClientError> {
        let (sinks, fds): (Vec<_>, Vec<_>) = pull.sinks.into_iter().unzip();
        let request = Request::Pull {
            roots: pull.roots,
            tables_only: pull.tables_only,
            sources: pull.sources,
            priority: pull.priority,
            sinks,
            sizes: pull.sizes,
        };
        expect!(self.call(&request, &fds), Response::Job(job) => job)
    }

    /// Creates a job that the control service will start. `pull.sources` is ignored.
    pub fn pull_deferred(&mut self, pull: &Pull<'_>) -> Result<JobId, ClientError> {
        let (sinks, fds): (Vec<_>, Vec<_>) = pull.sinks.iter().copied().unzip();
        let request = Request::PullDeferred {
            roots: pull.roots.clone(),
            tables_only: pull.tables_only,
            priority: pull.priority,
            sinks,
            sizes: pull.sizes.clone(),
        };
        expect!(self.call(&request, &fds), Response::Job(job) => job)
    }

    /// Adds sources to a job.
    pub fn add_sources(&mut self, job: JobId, sources: Vec<NodeId>) -> Result<(), ClientError> {
        let request = Request::AddSources { job, sources, complete: false };
        expect!(self.call(&request, &[]), Response::Done => ())
    }

    /// A stream of [`Response::Progress`] until the job has ended.
    pub fn watch(&mut self, job: JobId, interval: Duration) -> Result<Responses<'_>, ClientError> {
        let every_ms = u32::try_from(interval.as_millis()).unwrap_or(u32::MAX);
        self.stream(&Request::Watch { job, every_ms })
    }

    /// Cancels a job.
    pub fn cancel(&mut self, job: JobId) -> Result<(), ClientError> {
        expect!(self.call(&Request::Cancel { job }, &[]), Response::Done => ())
    }

    /// Lists running and recently ended jobs.
    pub fn jobs(&mut self) -> Result<Vec<JobStatus>, ClientError> {
        expect!(self.call(&Request::Jobs, &[]), Response::Jobs(jobs) => jobs)
    }

    /// Pins or unpins a root.
    pub fn pin(&mut self, root: ObjectId, pinned: bool) -> Result<(), ClientError> {
        expect!(self.call(&Request::Pin { root, pinned }, &[]), Response::Done => ())
    }

    /// The pinned roots.
    pub fn pins(&mut self) -> Result<Vec<ObjectId>, ClientError> {
        expect!(self.call(&Request::Pins, &[]), Response::Pins(pins) => pins)
    }

    /// Sets the owner of this connection's later puts, pins and chains.
    pub fn pin_as(&mut self, owner: Owner) -> Result<(), ClientError> {
        expect!(self.call(&Request::PinAs(owner), &[]), Response::Done => ())
    }

    /// Releases an owner, if the root has it.
    pub fn release_owner(&mut self, root: ObjectId, owner: Owner) -> Result<(), ClientError> {
        expect!(self.call(&Request::ReleaseOwner(root, owner), &[]), Response::Done => ())
    }

    /// Returns those of the roots that are pinned or retired.
    pub fn owners_of(&mut self, roots: &[ObjectId]) -> Result<Vec<OwnedRoot>, ClientError> {
        let mut owned = Vec::new();
        for batch in roots.chunks(BATCH_IDS) {
            let response = self.call(&Request::OwnersOf(batch.to_vec()), &[]);
            owned.extend(expect!(response, Response::Owned(roots) => roots)?);
        }
        Ok(owned)
    }

    /// Gives this connection a temporary root, which covers the files that enter the store from now on.
    pub fn begin_temporary_root(&mut self) -> Result<(), ClientError> {
        expect!(self.call(&Request::BeginTemporaryRoot, &[]), Response::Done => ())?;
        self.has_temporary_root = true;
        Ok(())
    }

    /// Returns whether this connection has a temporary root that covers a blob.
    pub fn has_added(&mut self, blob: BlobId) -> Result<bool, ClientError> {
        if !self.has_temporary_root {
            return Ok(false);
        }
        expect!(self.call(&Request::Added(vec![blob]), &[]), Response::Ids(added) => !added.is_empty())
    }

    /// Frees those of the blobs that the temporary root covers, and that nobody else needs.
    pub fn release_added(&mut self, blobs: &[BlobId]) -> Result<(), ClientError> {
        if self.has_temporary_root {
            for batch in blobs.chunks(BATCH_IDS) {
                self.call(&Request::ReleaseAdded(batch.to_vec()), &[])?;
            }
        }
        Ok(())
    }

    /// A stream of [`Response::Verifying`].
    pub fn verify(&mut self) -> Result<Responses<'_>, ClientError> {
        self.stream(&Request::Verify)
    }

    /// Counters and state.
    pub fn status(&mut self) -> Result<Status, ClientError> {
        expect!(self.call(&Request::Status, &[]), Response::Status(status) => *status)
    }

    /// Restricts reads from a node to one fabric. See [`Request::ForceFabric`].
    pub fn force_fabric(&mut self, node: NodeId, fabric: Option<&str>) -> Result<(), ClientError> {
        let request = Request::ForceFabric { node, fabric: fabric.map(str::to_owned) };
        expect!(self.call(&request, &[]), Response::Done => ())
    }

    /// Profiles velod for `seconds`, and writes a flame graph.
    pub fn profile(&mut self, seconds: u32, output: BorrowedFd<'_>) -> Result<(), ClientError> {
        expect!(self.call(&Request::Profile { seconds }, &[output]), Response::Done => ())
    }

    /// Replaces the list of members.
    pub fn set_members(&mut self, members: Vec<Member>) -> Result<(), ClientError> {
        expect!(self.call(&Request::SetMembers(members), &[]), Response::Done => ())
    }

    /// Replaces the list of revoked nodes.
    pub fn set_revoked(&mut self, nodes: Vec<NodeId>) -> Result<(), ClientError> {
        expect!(self.call(&Request::SetRevoked(nodes), &[]), Response::Done => ())
    }

    /// Makes velod read its certificate again.
    pub fn reload_identity(&mut self) -> Result<(), ClientError> {
        expect!(self.call(&Request::ReloadIdentity, &[]), Response::Done => ())
    }

    /// Calls the control service of a node, which may be this one.
    pub fn call_node(
        &mut self,
        node: NodeId,
        payload: Vec<u8>,
        timeout: Duration,
    ) -> Result<Vec<u8>, ClientError> {
        let request = Request::Call { node, payload, timeout_ms: milliseconds(timeout) };
        expect!(self.call(&request, &[]), Response::Reply(reply) => reply)
    }

    /// Reads an attribute.
    pub fn attribute(&mut self, attribute: Attribute, id: ObjectId) -> Result<Option<String>, ClientError> {
        let request = Request::GetAttribute(attribute, id);
        let value = expect!(self.call(&request, &[]), Response::MetadataValue(value) => value)?;
        Ok(value.map(|value| String::from_utf8_lossy(&value).into_owned()))
    }

    /// Sets or clears an attribute.
    pub fn set_attribute(
        &mut self,
        attribute: Attribute,
        id: ObjectId,
        value: Option<&str>,
    ) -> Result<(), ClientError> {
        let request = Request::SetAttribute(attribute, id, value.map(Into::into));
        expect!(self.call(&request, &[]), Response::Done => ())
    }

    /// Returns all values of an attribute.
    pub fn list_attribute(&mut self, attribute: Attribute) -> Result<Vec<(ObjectId, String)>, ClientError> {
        let mut values: Vec<(ObjectId, String)> = Vec::new();
        loop {
            let after = values.last().map(|(id, _)| *id);
            let count = values.len();
            let request = Request::ListAttribute(attribute, after);
            let page = expect!(self.call(&request, &[]), Response::MetadataEntries(page) => page)?;
            values.extend(page.into_iter().filter_map(|(key, value)| {
                Some((str::from_utf8(&key).ok()?.parse().ok()?, String::from_utf8(value).ok()?))
            }));
            if values.len() == count {
                return Ok(values);
            }
        }
    }

    /// A reader of a blob; with `partial`, reads wait for ranges that are still arriving.
    pub fn reader(self, blob: BlobId, partial: bool) -> Result<crate::BlobReader, ClientError> {
        crate::BlobReader::open(self, blob, partial)
    }

    /// Reads a value of the metadata database.
    pub fn metadata_get(&mut self, table: &str, key: &[u8]) -> Result<Option<Vec<u8>>, ClientError> {
        let request = Request::MetadataGet { table: table.to_owned(), key: key.to_vec() };
        expect!(self.call(&request, &[]), Response::MetadataValue(value) => value)
    }

    /// Writes or deletes a metadata value durably. With `expect` it is a compare-and-set.
    pub fn metadata_put(
        &mut self,
        table: &str,
        key: &[u8],
        value: Option<Vec<u8>>,
        expect: Option<Option<Vec<u8>>>,
    ) -> Result<(), ClientError> {
        let request = Request::MetadataPut { table: table.to_owned(), key: key.to_vec(), value, expect };
        expect!(self.call(&request, &[]), Response::Done => ())
    }

    /// Up to `limit` entries of a table after a key.
    pub fn metadata_scan(
        &mut self,
        table: &str,
        after: Option<Vec<u8>>,
        limit: u32,
    ) -> Result<Vec<MetadataEntry>, ClientError> {
        let request = Request::MetadataScan { table: table.to_owned(), after, limit };
        expect!(self.call(&request, &[]), Response::MetadataEntries(entries) => entries)
    }
}

/// Returns a memory file with these bytes, for requests that take a descriptor.
///
/// # Errors
/// Those of `memfd_create` and `write`.
pub fn memory_file(name: &str, bytes: &[u8]) -> std::io::Result<std::fs::File> {
    use std::io::Write;
    let fd = rustix::fs::memfd_create(name, rustix::fs::MemfdFlags::CLOEXEC)?;
    let mut file = std::fs::File::from(fd);
    file.write_all(bytes)?;
    Ok(file)
}
