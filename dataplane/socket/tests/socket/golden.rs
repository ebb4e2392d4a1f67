//! Golden bytes of every message. Lines of `golden/messages.v4` never change; new messages add lines.
//!
//! `VELO_GOLDEN=write cargo test -p velo-socket --test socket golden` writes the file if it is missing.

use std::fmt::{Debug, Write as _};
use std::path::Path;

use serde::{Serialize, de::DeserializeOwned};
use velo_object::{BlobId, Failure, NodeId, ObjectId, ObjectKind, PieceSet};
use velo_socket::collector::Deletion;
use velo_socket::{
    Attribute, BlobStat, Caller, Claim, DraftRequest, DraftState, Error, ErrorCode, InPlaceFile, Ingested,
    JobState, JobStatus, Member, OwnedRoot, Owner, PROTOCOL_VERSION, Preparation, Priority, Quarantined,
    Request, Response, SessionStatus, SourceOutcome, Status,
};

fn blob() -> BlobId {
    BlobId::of(b"golden")
}

fn node() -> NodeId {
    NodeId::from_bytes([0xa5; 32])
}

fn root() -> ObjectId {
    ObjectId { kind: ObjectKind::Tree, blob: blob() }
}

fn claim() -> Claim {
    Claim { owner: Owner::Pin, since_ms: 5 }
}

fn owners() -> Vec<Owner> {
    let name = || "a".to_owned();
    vec![
        Owner::Unknown,
        Owner::Version(name()),
        Owner::Put(Some(name())),
        Owner::Pin,
        Owner::Repository(name()),
        Owner::Watch(name()),
        Owner::Job,
        Owner::Policy,
        Owner::Upload,
    ]
}

/// Returns a request that other crates cannot construct, from its number and fields.
fn decoded(variant: &str, number: u8, fields: impl Serialize) -> Request {
    let request =
        postcard::from_bytes(&postcard::to_vec(&(number, fields)).expect("plain data")).expect("a request");
    assert!(format!("{request:?}").starts_with(&format!("{variant} ")), "{request:?}");
    request
}

fn requests() -> Vec<Request> {
    let address = "192.0.2.1:7440".parse().expect("an address");
    vec![
        Request::Hello { version: PROTOCOL_VERSION, client: "velo".to_owned() },
        Request::Stat(vec![blob(); 2]),
        Request::List { after: Some(blob()), limit: 300 },
        Request::Resolve("0123456789".parse().expect("a prefix")),
        Request::PutBegin,
        Request::PutFiles { put: 7, count: 2 },
        Request::PutSmall { put: 7, contents: vec![b"x".to_vec(), vec![]] },
        Request::PutPacks { put: 7 },
        Request::PutCommit { put: 7, root: root() },
        Request::Ingest { expected: blob() },
        Request::Open { blob: blob(), partial: true },
        Request::Wait { blob: blob(), range: 1..1 << 40, timeout_ms: 1000 },
        Request::Pull {
            roots: vec![root()],
            tables_only: false,
            sources: vec![node()],
            priority: Priority::Interactive,
            sinks: vec![blob()],
            sizes: vec![None, Some(1 << 20)],
        },
        Request::AddSources { job: 9, sources: vec![node()], complete: true },
        Request::Watch { job: 9, every_ms: 250 },
        Request::Cancel { job: 9 },
        Request::Jobs,
        Request::Pin { root: root(), pinned: true },
        Request::Pins,
        decoded("Remove", 19, root()),
        Request::Verify,
        Request::Status,
        Request::SetMembers(vec![Member {
            node: node(),
            name: "n".to_owned(),
            addresses: vec![address, "[2001:db8::1]:1".parse().expect("an address")],
            zone: "z".to_owned(),
        }]),
        Request::SetRevoked(vec![node()]),
        Request::ReloadIdentity,
        Request::Call { node: node(), payload: vec![1, 2, 3], timeout_ms: 5000 },
        Request::Serve,
        Request::Respond { call: 3, reply: Err(Failure::decode("no")) },
        Request::MetadataGet { table: "refs".to_owned(), key: b"k".to_vec() },
        Request::MetadataPut {
            table: "refs".to_owned(),
            key: b"k".to_vec(),
            value: None,
            expect: Some(None),
        },
        Request::MetadataScan { table: "refs".to_owned(), after: Some(b"k".to_vec()), limit: 10 },
        Deletion::Cache(vec![blob()]).into_request(),
        Request::SetPolicyPin { root: root(), kept: true },
        Request::PolicyPins,
        Request::IngestSized { size_bytes: 1 << 33 },
        Request::Outboard { blob: blob() },
        Request::SupplyOutboard { blob: blob(), size_bytes: 1 << 33 },
        Request::ForceFabric { node: node(), fabric: Some("udp".to_owned()) },
        Request::Profile { seconds: 10 },
        Request::Adopt { size_bytes: 1 << 33 },
        Request::RegisterInPlace {
            files: vec![InPlaceFile { blob: blob(), mtime_ns: 1 << 60 }],
            known_only: true,
        },
        Request::PutInPlace { put: 7, count: 2 },
        Request::Hold(vec![blob()]),
        Request::Demand { blob: blob(), range: 1..1 << 40, timeout_ms: 1000 },
        Request::Locations(vec![blob()]),
        Request::IncompletePins,
        Request::VerifyBlobs(vec![blob()]),
        Request::PinChain { base: blob(), steps: vec![(blob(), blob())], pin: velo_socket::ChainPin::Watch },
        Request::UnpinWatched(blob()),
        Request::PullDeferred {
            roots: vec![root()],
            tables_only: false,
            priority: Priority::Interactive,
            sinks: vec![blob()],
            sizes: vec![None],
        },
        Request::ReportPreparation {
            job: 9,
            progress: Preparation {
                total_bytes: 4,
                done_bytes: 3,
                sources: [(node(), 2)].into(),
                bad_pieces: 1,
            },
        },
        Request::Start { job: 9, sources: vec![node()] },
        Request::GetAttribute(Attribute::Readers, root()),
        Request::SetAttribute(Attribute::SourceUrl, root(), Some("u".to_owned())),
        Request::ListAttribute(Attribute::Built, Some(root())),
        Request::SetUploadPins { blobs: vec![blob()], pinned: true },
        Request::UploadPins { after: Some(blob()), limit: 2 },
        Request::Held(vec![blob()]),
        Request::Withhold(9, vec![(blob(), velo_socket::Withholding::ExceptDemanded)]),
        Request::FailJob(9, Error { code: ErrorCode::Full, message: "m".to_owned() }),
        Request::ReleaseHold(vec![blob()]),
        Request::OpenRun { blob: blob(), offset_bytes: 5, partial: true },
        Request::IndexPack(blob()),
        Request::Identify(([192, 0, 2, 1], 1).into()),
        Request::SoftHold(vec![root()]),
        Request::Touch(vec![blob()]),
        Request::SetDrained(true),
        Request::Draft(DraftRequest::Open { key: blob(), size_bytes: Some(5), is_resumable: true }),
        Request::OfferSink(blob()),
        Request::MetadataPutMany("t".to_owned(), vec![(b"k".to_vec(), b"v".to_vec())]),
        Request::Roots(None),
        decoded("RemoveExcept", 71, (root(), vec![blob()], 5_u64)),
        Deletion::Drafts.into_request(),
        Request::Locate(vec![blob()]),
        Request::EvictLast(vec![blob()]),
        Deletion::Traces(vec![blob()]).into_request(),
        Request::UnpinOlder(root(), 5),
        Request::PullOnDemand(vec![(blob(), Some(5))], vec![node()]),
        Request::Want(blob(), vec![1..2, 3..4]),
        Request::StatPresent(vec![blob()]),
        Request::IdleDrafts,
        Request::PinAs(Owner::Pin),
        Request::AddOwner(root(), Owner::Pin),
        Request::ReleaseOwner(root(), Owner::Pin),
        Request::PassClaim(root(), claim(), owners()),
        Request::Retire(vec![(root(), claim())]),
        Request::Restore { root: root(), retired: Owner::Pin, owner: Owner::Job },
        Request::OwnedRoots(None),
        Request::RetiredRoots(None),
        Request::OwnersOf(vec![root()]),
        Deletion::Root { root: root(), claims: vec![claim()], kept: vec![blob()] }.into_request(),
        Request::BeginTemporaryRoot,
        Request::Added(vec![blob()]),
        Request::ReleaseAdded(vec![blob()]),
        Request::Supersede(blob(), vec![blob()]),
        Request::Awaited,
        Request::SupplyPiece(blob(), 2, b"p".to_vec()),
        Request::CountContent,
        Request::OpenHoleValues,
        Request::OpenUnitValues(blob()),
    ]
}

fn responses() -> Vec<Response> {
    let stat = BlobStat {
        size_bytes: Some(3 << 20),
        complete: false,
        have: PieceSet::full(3),
        pinned: true,
        stored_bytes: 1 << 21,
    };
    let error = Error { code: ErrorCode::Mismatch, message: "other bytes".to_owned() };
    let status = JobStatus {
        job: 9,
        roots: vec![root()],
        state: JobState::Failed(error.clone()),
        total_bytes: 10,
        done_bytes: 9,
        received_bytes: 8,
        bad_pieces: 1,
        duplicate_pieces: 0,
        elapsed_ms: 1234,
        sources: vec![(node(), 8)],
        missing: vec![blob()],
        lacking: vec![(node(), blob())],
        tried: vec![SourceOutcome { node: node(), outcome: "gone".to_owned() }],
    };
    let session = SessionStatus {
        node: node(),
        address: "192.0.2.1:7440".parse().expect("an address"),
        up_ms: 5,
        fabric: "udp".to_owned(),
        rtt_us: Some(300),
        loss_ppm: None,
        received_bytes: 1,
        sent_bytes: 2,
        bad_pieces: 3,
    };
    let ingested = Ingested { blob: blob(), size_bytes: 6 };
    vec![
        Response::Hello { version: PROTOCOL_VERSION, node: node(), pid: 4321 },
        Response::Done,
        Response::Error(error),
        Response::Stats(vec![None, Some(stat.clone())]),
        Response::List(vec![(blob(), stat)]),
        Response::Ids(vec![blob()]),
        Response::Put(7),
        Response::Ingested(vec![ingested]),
        Response::Packs(vec![ingested]),
        Response::Opened { offset_bytes: 4096, size_bytes: 6, complete: true },
        Response::Job(9),
        Response::Progress(status.clone()),
        Response::Jobs(vec![status]),
        Response::Pins(vec![root()]),
        Response::Removed { blobs: 1, bytes: 2, kept: 3 },
        Response::Verifying { blobs: 1, bytes: 2, total_bytes: 3, damaged: vec![blob()], last: true },
        Response::Status(Box::new(Status {
            counters: vec![("c".to_owned(), 1)],
            gauges: vec![("g".to_owned(), u64::MAX)],
            sessions: vec![session],
            workers: vec!["w".to_owned()],
            notes: vec!["n".to_owned()],
            quarantined: vec![Quarantined {
                node: node(),
                reason: "lies".to_owned(),
                left_ms: 60_000,
                times: 2,
            }],
        })),
        Response::Reply(b"r".to_vec()),
        Response::Incoming { call: 3, from: Caller::Member(node()), payload: b"p".to_vec() },
        Response::MetadataValue(Some(b"v".to_vec())),
        Response::MetadataEntries(vec![(b"k".to_vec(), b"v".to_vec())]),
        Response::Locations(vec![velo_socket::Location { path: "/a".to_owned(), available: true }]),
        Response::Node(NodeId::from_bytes([7; 32])),
        Response::Draft(DraftState {
            have: PieceSet::full(3),
            is_sink: true,
            is_clean: false,
            lacks_source: true,
        }),
        Response::Values(vec![(2, [9; 32])]),
        Response::Roots(vec![velo_socket::Root {
            id: root(),
            since_ms: Some(5),
            by_user: true,
            by_policy: false,
            by_watch: false,
            by_upload: true,
        }]),
        Response::Files(vec![None, Some(velo_socket::StoredFile { file: blob(), used_ms: Some(5) })]),
        Response::Owned(vec![OwnedRoot { id: root(), claims: vec![claim()], retired: vec![Owner::Job] }]),
        Response::DirectFile { is_forced: true },
        Response::Awaited(
            9,
            vec![velo_socket::AwaitedBlob { blob: blob(), pieces: vec![1..2, 3..4], pullers: 5 }],
        ),
        Response::Counts(vec![1, 2]),
    ]
}

/// Returns one line of hexadecimal for each message. Checks that it round-trips, and that no prefix of it
/// decodes.
fn lines<T: Serialize + DeserializeOwned + Debug>(what: &str, messages: &[T]) -> String {
    let mut lines = String::new();
    for (number, message) in messages.iter().enumerate() {
        let bytes = postcard::to_vec(message).expect("plain data");
        assert_eq!(usize::from(bytes[0]), number, "the numbers of messages never change: {message:?}");
        let (again, rest) = postcard::take_from_bytes::<T>(&bytes).expect("it reads back");
        assert_eq!((format!("{again:?}"), rest.len()), (format!("{message:?}"), 0));
        for cut in 0..bytes.len() {
            assert!(postcard::take_from_bytes::<T>(&bytes[..cut]).is_err(), "a part of {message:?}");
        }
        writeln!(lines, "{what} {}", hex::encode(bytes)).expect("a string has room");
    }
    let next = u8::try_from(messages.len()).expect("few messages");
    let padded = [&[next][..], &[0; 200]].concat();
    assert!(postcard::take_from_bytes::<T>(&padded).is_err(), "{what} {next} is missing here");
    lines
}

#[test]
fn every_message_has_the_bytes_of_version_4() {
    let made = lines("request", &requests()) + &lines("response", &responses());
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/golden/messages.v4");
    if std::env::var_os("VELO_GOLDEN").is_some_and(|what| what == "write") && !path.exists() {
        std::fs::write(&path, &made).expect("the folder can be written");
    }
    let golden = std::fs::read_to_string(&path).unwrap_or_else(|error| panic!("{}: {error}", path.display()));
    for (number, (made, golden)) in made.lines().zip(golden.lines()).enumerate() {
        assert_eq!(made, golden, "message {number} has other bytes than in version 4");
    }
    assert!(made.lines().count() >= golden.lines().count(), "a message has gone");
    assert_eq!(made, golden, "a message was added: add its line to the file");
}

/// The handshake never changes, so that both sides can report a version mismatch.
#[test]
fn a_hello_of_version_1_is_understood() {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/golden/messages.v1");
    let golden = std::fs::read_to_string(&path).unwrap_or_else(|error| panic!("{}: {error}", path.display()));
    let hello = |what: &str| {
        let line = golden.lines().find_map(|line| line.strip_prefix(what)).expect("the first of them");
        hex::decode(line.trim()).expect("hexadecimal")
    };
    let request = postcard::from_bytes(&hello("request")).expect("it reads");
    assert!(matches!(request, Request::Hello { version: 1, .. }));
    let response = postcard::from_bytes(&hello("response")).expect("it reads");
    assert!(matches!(response, Response::Hello { version: 1, .. }));
}

#[test]
fn a_coded_refusal_is_a_string_for_earlier_releases() {
    let encode = |refusal| Request::Respond { call: 3, reply: Err(refusal) }.to_bytes().expect("encode");
    assert_eq!(encode(Failure::decode("no"))[1..], *b"\x03\x01\x02no");
    assert_eq!(encode(Failure::denied("no"))[1..], *b"\x03\x01\x0b[denied] no");
}
