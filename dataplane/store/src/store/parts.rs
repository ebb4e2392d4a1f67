//! Constructs the parts of a store in dependency order.

use std::sync::Arc;

use crate::allocator::Allocator;
use crate::catalog::Catalog;
use crate::catalog::index::Index;
use crate::change_lock::ChangeLock;
use crate::check_queue::CheckQueue;
use crate::checker::Checker;
use crate::copier::Copier;
use crate::drafts::Drafts;
use crate::export::Exporter;
use crate::hashing::Hasher;
use crate::in_place::InPlace;
use crate::ingest::Ingester;
use crate::ingest::spool::Spooler;
use crate::lookup::Lookup;
use crate::maintenance::scrub::Scrubber;
use crate::memory::loader::Loader;
use crate::memory::space::MemorySpace;
use crate::memory::write_behind::WriteBehind;
use crate::metadata::MetadataDb;
use crate::notifier::Notifier;
use crate::pins::Pins;
use crate::pins::incomplete::IncompletePins;
use crate::pins::spare::Spares;
use crate::publish::Publisher;
use crate::put::PutContext;
use crate::reader::Reader;
use crate::references::References;
use crate::remove::Remover;
use crate::repack::Repacker;
use crate::serve::Server;
use crate::shared::{AtomicCounters, Shared};
use crate::slots::TransferSlots;
use crate::transfers::Transfers;
use crate::transfers::commit::Committer;
use crate::verifier::Verifier;
use crate::volumes::Volumes;
use crate::{StoreError, StoreOptions};

/// The parts that the facade calls. No part has access to this struct.
pub(crate) struct Parts {
    pub shared: Arc<Shared>,
    pub metadata_db: Arc<MetadataDb>,
    pub references: Arc<References>,
    pub hasher: Arc<Hasher>,
    pub catalog: Arc<Catalog>,
    pub pins: Arc<Pins>,
    pub spares: Arc<Spares>,
    pub incomplete: Arc<IncompletePins>,
    pub slots: Arc<TransferSlots>,
    pub change_lock: Arc<ChangeLock>,
    pub repacker: Arc<Repacker>,
    pub remover: Arc<Remover>,
    pub allocator: Arc<Allocator>,
    pub publisher: Arc<Publisher>,
    pub verifier: Arc<Verifier>,
    pub memory_space: Arc<MemorySpace>,
    pub write_behind: Arc<WriteBehind>,
    pub loader: Arc<Loader>,
    pub committer: Arc<Committer>,
    pub transfers: Arc<Transfers>,
    pub drafts: Arc<Drafts>,
    pub ingester: Arc<Ingester>,
    pub in_place: Arc<InPlace>,
    pub copier: Arc<Copier>,
    pub put_context: Arc<PutContext>,
    pub lookup: Arc<Lookup>,
    pub server: Arc<Server>,
    pub reader: Arc<Reader>,
    pub exporter: Arc<Exporter>,
    pub checker: Arc<Checker>,
    pub scrubber: Arc<Scrubber>,
}

impl Parts {
    /// Loads the references and opens the index. The caller runs the recovery.
    pub fn open(
        volumes: Volumes,
        metadata_db: MetadataDb,
        options: &StoreOptions,
    ) -> Result<Self, StoreError> {
        let threads = match options.threads {
            0 => std::thread::available_parallelism().map_or(1, usize::from),
            threads => threads,
        };
        let checks = Arc::new(CheckQueue::default());
        let references = Arc::new(References::load(&volumes.home().dir, checks.clone())?);
        let index = Index::open(&volumes.home().dir.folder("index"))?;
        let metadata_db = Arc::new(metadata_db);
        let shared = Arc::new(Shared {
            loads: velo_files::Loads::default(),
            volumes,
            counts: AtomicCounters::default(),
            notifier: Notifier::default(),
            checks,
        });

        let hasher = Hasher::new(threads, &shared);
        let catalog = Catalog::new(index, &shared, &hasher);
        let pins = Pins::new(&shared, &metadata_db, &catalog);
        let spares = Spares::new(&references, &metadata_db, &hasher, &catalog, &pins);
        let incomplete = IncompletePins::new(&references, &metadata_db, &catalog, &pins);
        let slots = TransferSlots::new(&shared, &catalog);
        let change_lock =
            ChangeLock::new(&shared, &references, &metadata_db, &catalog, &pins, &incomplete, &slots);
        let repacker = Repacker::new(options, &shared, &catalog, &pins, &change_lock);
        let remover = Remover::new(&shared, &references, &catalog, &pins, &spares, &change_lock, &repacker);
        let verifier = Verifier::new(&shared, &hasher, &catalog, &pins, &incomplete, &change_lock, &repacker);
        let allocator = Allocator::new(
            options.min_free_percent,
            &shared,
            &catalog,
            &pins,
            &spares,
            &change_lock,
            &remover,
            &verifier,
            &slots,
        );
        repacker.evictor.get_or_init(|| Arc::<Allocator>::downgrade(&allocator));
        let publisher =
            Publisher::new(&shared, &hasher, &catalog, &pins, &slots, &change_lock, &repacker, &remover);
        let spooler = Spooler::new(&shared, &hasher, &allocator);
        let memory_space = MemorySpace::new(&shared, &catalog, &pins, &slots, &change_lock, &remover);
        let write_behind = WriteBehind::new(
            options, &shared, &hasher, &catalog, &pins, &slots, &allocator, &verifier, &publisher, &spooler,
        );
        let loader =
            Loader::new(&shared, &hasher, &catalog, &change_lock, &verifier, &spooler, &memory_space);
        let committer = Committer::new(
            &references,
            &hasher,
            &slots,
            &allocator,
            &memory_space,
            &publisher,
            &write_behind,
        );
        let transfers = Transfers::new(
            options.direct_io,
            &shared,
            &hasher,
            &catalog,
            &slots,
            &change_lock,
            &allocator,
            &memory_space,
            &committer,
        );
        let drafts = Drafts::new(&shared, &references, &hasher, &slots, &committer, &transfers);
        let ingester = Ingester::new(&shared, &spares, &change_lock, &publisher, &verifier, &spooler);
        let in_place = InPlace::new(&shared, &references, &hasher, &pins, &change_lock, &verifier, &ingester);
        let copier = Copier::new(
            &references,
            &hasher,
            &catalog,
            &pins,
            &spares,
            &change_lock,
            &transfers,
            &ingester,
            &write_behind,
        );
        let put_context = PutContext::new(
            &shared,
            &references,
            &hasher,
            &catalog,
            &spares,
            &publisher,
            &verifier,
            &spooler,
            &in_place,
            &copier,
            &write_behind,
        );
        let lookup = Lookup::new(&references, &catalog);
        let server = Server::new(&references, &catalog, &transfers, &verifier, &lookup);
        let reader = Reader::new(&shared, &catalog, &spares, &slots, &verifier, &transfers, &copier, &lookup);
        let exporter = Exporter::new(&references, &hasher, &catalog, &verifier, &reader);
        let checker = Checker::new(&shared, &references, &catalog, &change_lock, &verifier, &in_place);
        let scrubber = Scrubber::new(&shared, &references, &metadata_db, &catalog, &verifier, &in_place);
        Ok(Self {
            shared,
            metadata_db,
            references,
            hasher,
            catalog,
            pins,
            spares,
            incomplete,
            slots,
            change_lock,
            repacker,
            remover,
            allocator,
            publisher,
            verifier,
            memory_space,
            write_behind,
            loader,
            committer,
            transfers,
            drafts,
            ingester,
            in_place,
            copier,
            put_context,
            lookup,
            server,
            reader,
            exporter,
            checker,
            scrubber,
        })
    }
}

// A derived implementation would print each part once for every part that holds it.
impl std::fmt::Debug for Parts {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Parts").field("volumes", &self.shared.volumes).finish_non_exhaustive()
    }
}
