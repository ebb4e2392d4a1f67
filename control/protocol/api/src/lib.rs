//! Types and client of the HTTP API. Callers use this crate so that they need not depend on the server.
//!
//! Ids are encoded as text (`blob:<64 hex>`, `tree:<64 hex>`), node ids as 64 hexadecimal digits, and times
//! as milliseconds since the Unix epoch. All requests except health checks need
//! `Authorization: Bearer TOKEN`, with an access token or the content of `run/token`.
//!
//! | method and path | request → response |
//! |---|---|
//! | `GET /v1/status` | → [`StatusView`] |
//! | `GET /v1/peers` | → `[`[`PeerView`]`]` |
//! | `GET /v1/refs[?prefix=PREFIX][&id=ID][&history=true]` | → `[`[`RefView`]`]`, without history by default |
//! | `GET /v1/refs/NAME` | → [`RefView`], with history |
//! | `PUT /v1/refs/NAME` | [`RefPut`] → [`RefView`] |
//! | `DELETE /v1/refs/NAME[?expect=VERSION]` | → [`RefView`] (before the deletion) |
//! | `GET /v1/conflicts[?prefix=PREFIX]` | → `[`[`NameConflicts`]`]` |
//! | `DELETE /v1/conflicts/NAME` | → [`NameConflicts`] |
//! | `GET /v1/voters`, `POST /v1/voters/reset` | → `[`[`VoterView`]`]` |
//! | `GET /v1/resolve?what=ID\|PREFIX\|REF` | → [`Resolved`] |
//! | `POST /v1/resolve` | [`PartOfName`] → [`Resolved`] |
//! | `GET /v1/history/NAME[?authors=true]` | → [`HistoryView`] |
//! | `GET /v1/retention` | → `[`[`RetentionView`]`]` |
//! | `PUT /v1/retention/PATTERN`, `DELETE /v1/retention/PATTERN` | [`RetentionRule`] → [`RetentionView`] |
//! | `POST /v1/prune` | [`PruneRequest`] → [`Pruned`] |
//! | `POST /v1/prune/NAME` | [`RetentionRule`] → [`Removal`]: applies a rule once |
//! | `POST /v1/remove/ID` | → [`Removal`] |
//! | `GET /v1/du[?items=true]`, `GET /v1/du/cluster` | → [`DiskUsage`], `[`[`MemberUsage`]`]` |
//! | `GET /v1/copies[?id=ID]` | → `[`[`StoredItem`]`]`: the current names that only this node can supply |
//! | `POST /v1/copies` | → `[`[`Moved`]`]`: other members take over the uploads of this node |
//! | `GET /v1/copies/ID`, `POST /v1/copies/ID` | → [`Availability`], [`Moved`] |
//! | `GET /v1/catalog[?search=TEXT]`, `GET /v1/catalog/NAME` | → [`Catalog`]: the current versions of names, or all of one |
//! | `POST /v1/purges` | [`PurgeRequest`] → [`PurgeReply`] |
//! | `GET /v1/purges`, `GET /v1/purges/N` | → `[`[`PurgeView`]`]`, [`PurgeView`] |
//! | `GET /v1/where?id=ID[&id=ID…]` | → `[`[`Holders`]`]` |
//! | `GET /v1/tiers?what=ID\|PREFIX\|REF` | → [`TiersView`] |
//! | `POST /v1/pull` | [`PullRequest`] → [`PullReply`] |
//! | `POST /v1/fetch` | [`FetchRequest`] → [`PullReply`] |
//! | `POST /v1/plan` | [`PlanRequest`] → [`PlanView`] |
//! | `POST /v1/lookup` | [`PullRequest`] → [`LookupReply`]: finds sources for a job that the caller will start on velod |
//! | `POST /v1/sources` | [`SourcesRequest`] → [`SourcesReply`]: keeps adding sources to a job that the caller started on velod |
//! | `GET /v1/jobs`, `GET /v1/jobs/ID` | → `[`[`JobView`]`]`, [`JobView`] |
//! | `DELETE /v1/jobs/ID` | → [`JobView`] |
//! | `GET /v1/jobs/ID/events[?every_ms=N]` | server-sent events `progress`, each a [`JobView`], until the job ends |
//! | `POST /v1/imports` | [`ImportRequest`] → [`ImportView`]: imports a URL |
//! | `GET /v1/imports/N`, `DELETE /v1/imports/N` | → [`ImportView`] |
//! | `POST /v1/imports/N/placement` | [`FilePlacement`] → [`ImportView`], for an import with `?placed=true` |
//! | `GET /v1/imports/N/snapshot` | → [`SnapshotView`], for an import from the Hugging Face hub |
//! | `GET /v1/imports/N/files` | → `[`[`ListedFile`]`]` or `null`, for an import with `?on_demand=true` |
//! | `GET /v1/imports/N/files/I` | → the bytes of a listed file, or a range of them |
//! | `POST /v1/imports/N/files` | [`PartRequest`] → [`PartView`], or `null` if it has not arrived yet |
//! | `POST /v1/warm` | [`WarmRequest`] → [`WarmView`]: fetches content to several nodes |
//! | `GET /v1/warm/N`, `DELETE /v1/warm/N` | → [`WarmView`] |
//! | `GET /v1/live` | server-sent events; see [`LiveSnapshot`] |
//! | `GET /v1/overview[?samples=N]` | → [`Overview`] |
//! | `GET /v1/clocks` | → [`ClocksView`] |
//! | `GET /v1/network` | → [`NetworkView`] |
//! | `POST /v1/trial` | [`SpeedTestRequest`] → [`SpeedTestReply`] |
//! | `GET /v1/usage/{node}` | [`ceiling::Usage`] |
//! | `POST /v1/drain` | [`Drain`] → [`Drain`] |
//! | `POST /v1/origin/put` | [`OriginPut`] → [`OriginPutReply`] |
//! | `GET /v1/rollouts`, `GET /v1/rollouts/NAME` | → `[`[`RolloutPolicyView`]`]`, [`RolloutView`] |
//! | `PUT /v1/rollouts/NAME` | [`RolloutTargets`] → [`RolloutView`] |
//! | `DELETE /v1/rollouts/NAME` | → [`RolloutPolicyView`] (before the deletion) |
//! | `POST /v1/rollouts/NAME` | [`ServerView`] → [`ServerView`]: a server reports its version |
//! | `GET /v1/replication[?id=ID]` | → `[`[`ReplicationView`]`]` |
//! | `PUT /v1/replication/ID` | [`ReplicationPut`] → [`ReplicationView`] |
//! | `DELETE /v1/replication/ID` | → [`ReplicationView`] (before the deletion) |
//! | `GET /v1/repositories`, `GET /v1/repositories/NAME` | → `[`[`RepositoryView`]`]`, [`RepositoryView`] |
//! | `PUT /v1/repositories/NAME` | [`RepositoryPut`] → [`RepositoryView`] |
//! | `DELETE /v1/repositories/NAME` | → [`RepositoryView`] (before the deletion) |
//! | `POST /v1/repositories/NAME` | [`RepositoryAction`] → [`RepositoryActionReply`] |
//! | `POST /v1/cluster/token` | [`TokenRequest`] → [`TokenReply`] (on a node that holds the authority) |
//! | `POST /v1/cluster/revoke` | [`RevokeRequest`] → [`RevokeReply`] (on a node that holds the authority) |
//! | `POST /v1/cluster/authority` | [`AuthorityRequest`] → [`AuthorityReply`]: another member holds the authority, too |
//! | `DELETE /v1/cluster/authority` | → [`AuthorityReply`]: this node no longer holds the authority |
//! | `GET /v1/tokens`, `DELETE /v1/tokens/ID\|LABEL` | → `[`[`AccessTokenView`]`]`, [`RevokedToken`] |
//! | `POST /v1/tokens` | [`AccessTokenRequest`] → [`CreatedToken`] |
//! | `GET /v1/token` | → the caller's [`AccessTokenView`], or `null` for `run/token` |
//! | `GET /v1/routes` | → `[`[`RouteView`]`]`: the right that each route needs |
//! | `POST /v1/puts/ID` | [`PutRequest`] → [`PutView`]: completes a put, or lists what it lacks |
//! | `PUT /v1/puts/ID/BLOB?size=N&offset=N` | the rest of a large file, a single file or a table |
//! | `PUT /v1/puts/ID` | a pack with small files of a tree |
//! | `GET /v1/blobs/ID`, `GET /v1/trees/ID`, `GET /v1/trees/ID/PATH` | bytes, with `Range`; a tree alone gives its [`TreeView`] |
//!
//! A response whose status is not 2xx carries an [`ErrorBody`].

#![forbid(unsafe_code)]

mod access;
pub mod ceiling;
pub mod client;
mod cluster;
mod error;
mod fetch;
mod filter;
mod holders;
mod imports;
mod live;
mod network;
mod overview;
mod peers;
mod purges;
mod puts;
mod redact;
mod refs;
mod replication;
mod repositories;
mod retention;
mod rollouts;
mod server;
mod snapshot;
mod states;
mod status;
mod transfers;
mod tree;
mod unix;
mod warm;

pub use velo_socket::Priority;

pub use access::*;
pub use cluster::*;
pub use error::*;
pub use fetch::*;
pub use filter::*;
pub use holders::*;
pub use imports::*;
pub use live::*;
pub use network::*;
pub use overview::*;
pub use peers::*;
pub use purges::*;
pub use puts::*;
pub use redact::*;
pub use refs::*;
pub use replication::*;
pub use repositories::*;
pub use retention::*;
pub use rollouts::*;
pub use server::*;
pub use snapshot::*;
pub use states::*;
pub use status::*;
pub use transfers::*;
pub use tree::*;
pub use warm::*;
