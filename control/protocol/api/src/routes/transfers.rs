//! Jobs that fetch content to this node or to several.

use super::payload::{JobEvents, Json};
use crate::{
    FetchRequest, IntervalQuery, JobView, LookupReply, OriginPut, OriginPutReply, PlanRequest, PlanView,
    PullReply, PullRequest, ReadPlan, ReadView, SourcesQuery, SourcesReply, SourcesRequest, Transfer,
    WarmRequest, WarmView,
};

routes! {
    TRANSFERS = "Transfers";

    /// Starts a job that fetches 1 to 1,024 items. A job that waits for content ends when no client has
    /// polled it for an hour.
    ///
    /// Errors: `not_found`, `ambiguous`.
    Pull: POST "/v1/pull", On(Read), Reads, json(PullRequest) -> Json<PullReply>;

    /// Lists the [records](../operation/slow-transfers.md) of the running transfers, and of those in the last hour.
    ListTransfers: GET "/v1/transfers", On(Observe), Reads -> Json<Vec<Transfer>>;

    /// Lists the jobs of this node.
    ListJobs: GET "/v1/jobs", On(Observe), Reads -> Json<Vec<JobView>>;

    /// Returns the state of a job.
    ///
    /// Errors: `not_found`.
    GetJob: GET "/v1/jobs/{job}", On(Observe), Reads, path(job: u64) -> Json<JobView>;

    /// Streams the state of a job until it has ended.
    ///
    /// Errors: `not_found`, `limit`.
    WatchJob: GET "/v1/jobs/{job}/events", On(Observe), Reads,
        path(job: u64), query(IntervalQuery) -> JobEvents;

    /// Cancels a job.
    ///
    /// Errors: `not_found`.
    CancelJob: DELETE "/v1/jobs/{job}", On(Read), Reads, path(job: u64) -> Json<JobView>;

    /// Makes several nodes fetch content ahead of time.
    ///
    /// Errors: `not_found`, `ambiguous`.
    StartWarm: POST "/v1/warm", On(Read), Reads, json(WarmRequest) -> Json<WarmView>;

    /// Returns the progress of the nodes that fetch content ahead of time.
    ///
    /// Errors: `not_found`.
    GetWarm: GET "/v1/warm/{warm}", On(Read), Reads, path(warm: u64) -> Json<WarmView>;

    /// Stops the nodes that fetch content ahead of time.
    ///
    /// Errors: `not_found`.
    StopWarm: DELETE "/v1/warm/{warm}", On(Read), Reads, path(warm: u64) -> Json<WarmView>;

    /// Copies complete content of this node to the origin.
    ///
    /// Errors: `invalid` without `origin.url`, `not_found`, `io`.
    PutToOrigin: POST "/v1/origin/put", All(Administer), Uploads, json(OriginPut) -> Json<OriginPutReply>;
}

routes! {
    LOCAL_JOBS = "Jobs of local processes";

    /// Fetches content into the caller's open files. They belong to a deferred job, which the caller has
    /// created on the local socket of `velod`.
    ///
    /// Errors: `not_found`, `ambiguous`.
    FetchToFiles: POST "/v1/fetch", All(Administer), Reads, json(FetchRequest) -> Json<PullReply>;

    /// Reports how content would be fetched, and fetches nothing. A `chain` has no tensor deltas, and is
    /// `null` if none is found.
    ///
    /// Errors: `not_found`, `ambiguous`.
    PlanFetch: POST "/v1/plan", All(Administer), Reads, json(PlanRequest) -> Json<PlanView>;

    /// States the [plan](./api.md#read-with-a-plan) of a reader, which chooses its own unique name. The response
    /// waits up to 0.2 s for the first range.
    ///
    /// Errors: `not_found`, `full`, `cancelled`, and those of the import.
    PlanRead: PUT "/v1/reads/{reader}", All(Administer), Reads, path(reader: String), json(ReadPlan) -> Json<ReadView>;

    /// Finds the first holders for a job that the caller will begin on the local socket of `velod`. It also
    /// reads small content from the cache.
    ///
    /// Errors: `not_found`, `ambiguous`.
    LookUp: POST "/v1/lookup", All(Administer), Reads, json(PullRequest) -> Json<LookupReply>;

    /// Keeps adding sources to a job that the caller has begun on the local socket of `velod`.
    ///
    /// Errors: `not_found`.
    FindSources: POST "/v1/sources", All(Administer), Reads,
        query(SourcesQuery), json(SourcesRequest) -> Json<SourcesReply>;
}
