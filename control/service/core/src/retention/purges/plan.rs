//! Prepares an order from what all members know, and issues it.

use std::collections::{BTreeSet, HashMap};

use futures_util::{StreamExt as _, stream};
use velo_object::{BlobId, Failure, FailureCode, NodeId, ObjectId, ObjectKind};
use velo_peers::refs::{Change, RefError, RefName};
use velo_peers::retention::order::{
    MAX_ROOTS, Mark, Order, OrderRequest, OrderResponse, Relation, Remains, Target, Use, Users, Verdict,
};
use velo_peers::retention::{MAX_LISTED_FILES, RetentionRequest, RetentionResponse};
use velo_runtime::now_ms;

use super::context::{CONCURRENT_QUERIES, Context, SEARCH_TIMEOUT};
use super::search::{self, Deltas};
use super::team::Team;
use crate::names::ChangeError;
use crate::retention::locator::Parts;
use crate::table::TableError;

/// Maximum number of small files that a purge lists. Their packs are listed anyway, so this concerns only the loose
/// copies that uploads and their readers leave.
const MAX_PACKED_FILES: usize = 10_000;
/// Attempts to remove a name that others keep changing.
const MAX_REMOVALS: usize = 8;

/// The content that a user wants to erase.
pub enum PurgeSubject {
    /// Everything that a name has had, including these versions from its backup.
    Name(RefName, Vec<ObjectId>),
    /// Some content, with the name as whose version it was given.
    Content(ObjectId, Option<RefName>),
}

/// The reason for which a purge has not started.
#[derive(Debug, thiserror::Error)]
pub enum PurgeError {
    /// A step has failed, or the content cannot be purged.
    #[error(transparent)]
    Failed(#[from] Failure),
    /// The name could not be removed.
    #[error(transparent)]
    Name(#[from] ChangeError),
    /// The order could not be stored.
    #[error(transparent)]
    Table(#[from] TableError),
}

/// A purge that has not started.
#[derive(Default)]
pub struct PurgePlan {
    pub(super) order: Order,
    /// The versions that it erases.
    pub ids: BTreeSet<ObjectId>,
    /// The other names that keep some versions.
    pub spared_for: BTreeSet<RefName>,
    /// The versions of a team that stay, because others use them too.
    pub foreign: BTreeSet<ObjectId>,
    /// The versions of other names that are erased with it.
    pub equal_versions: BTreeSet<String>,
    /// Whether the origin has some of the content, or cannot be checked.
    pub in_origin: bool,
    /// The directories whose table was not found, so that nothing identifies their files.
    pub unlisted: BTreeSet<ObjectId>,
    /// Whether this node could not list the backup of the name.
    pub is_backup_unread: bool,
    /// The members that have answered all queries.
    heard: BTreeSet<NodeId>,
    /// The other members that may be running.
    absent: Vec<NodeId>,
}

impl PurgePlan {
    /// Delays the erasure until the absent members respond, so that the names that only they know keep their content.
    pub fn wait_for_absent(&mut self) {
        self.order.awaited.clone_from(&self.absent);
    }

    /// Returns whether it erases the uploads of a name.
    pub const fn has_uploads(&self) -> bool {
        self.order.needs_search
    }

    /// Queries the members that were heard so far, and drops those that do not respond.
    async fn gather<T, F>(&mut self, query: impl Fn(NodeId) -> F, mut merge: impl FnMut(T))
    where
        F: Future<Output = Option<T>>,
    {
        let mut queries = Vec::new();
        for node in std::mem::take(&mut self.heard) {
            let response = query(node);
            queries.push(async move { (node, response.await) });
        }
        let mut responses = stream::iter(queries).buffer_unordered(CONCURRENT_QUERIES);
        while let Some((node, response)) = responses.next().await {
            self.heard.extend(response.map(&mut merge).map(|()| node));
        }
    }

    /// Takes the content that other names keep out of the plan.
    fn apply_users(&mut self, users: &Users) -> Result<(), Failure> {
        let uses = Vec::from_iter(users.uses.iter().filter(|used| self.ids.contains(&used.id)));
        uses.iter().for_each(|used| self.order.observe(used));
        let mut keeper = None;
        for used in
            uses.iter().filter(|used| self.order.verdict(used) != Verdict::Erase).copied().collect::<Vec<_>>()
        {
            if self.order.name() != Some(&used.name) {
                self.ids.remove(&used.id);
                self.order.spared.insert(used.id);
                self.spared_for.insert(used.name.clone());
                keeper.get_or_insert(used);
            } else if used.relation == Relation::Writing {
                return Err(conflict(&self.order, used));
            }
        }
        if let Some(keeper) = keeper.filter(|_| self.ids.is_empty()) {
            return Err(conflict(&self.order, keeper));
        }
        let is_lost = |used: &&Use| {
            self.ids.contains(&used.id)
                && self.order.name() != Some(&used.name)
                && matches!(used.relation, Relation::Old | Relation::Retained)
                && used.loser_epoch.is_none()
        };
        let lost =
            uses.into_iter().filter(is_lost).map(|used| format!("{}@{}", used.name, used.position.version));
        self.equal_versions = lost.filter(|version| *version != self.order.purge.subject).collect();
        self.order.policies = users.policies.clone();
        self.order.policies.retain(|id, _| self.ids.contains(id));
        Ok(())
    }
}

/// Explains why a name prevents a purge.
fn conflict(order: &Order, keeper: &Use) -> Failure {
    let what = &order.purge.subject;
    let Use { name, id, relation, .. } = keeper;
    let message = match (relation, &order.target) {
        (Relation::Writing | Relation::Promised, _) => {
            format!("`{name}` is just being pointed to {id}: try again when that has ended")
        }
        (Relation::Pinned, _) => {
            format!("the content of `{what}` was also put for `{name}`: `velo purge {id}` erases it anyway")
        }
        (_, Target::Name(_)) => {
            format!(
                "`{name}` keeps the same content as `{what}`: to erase it, run `velo ref rm {name}` first"
            )
        }
        (Relation::Current, _) => format!(
            "`{what}` is the current content of `{name}`: first give that name other content with \
             `velo ref rollback` or `velo put`, or remove it with `velo ref rm`"
        ),
        (Relation::Base, _) => format!(
            "the uploads of `{name}` are laid over `{what}`: run `velo pin {name}` and \
             `velo ref set {name} {name}` first"
        ),
        _ => {
            format!("the rule of `{name}` keeps the content of `{what}`: `velo purge {id}` erases it anyway")
        }
    };
    Failure::new(FailureCode::Conflict, message)
}

/// Implements [`super::Purges::require_quorum`].
pub(super) async fn require_quorum(context: &Context) -> Result<(), Failure> {
    let reason = "nothing was purged, because this node reaches no majority of the voters, which `velo ref voters` \
                  lists: start them, or run the command on their side";
    context.read_quorum().await.map(drop).ok_or_else(|| Failure::unavailable(reason))
}

async fn remains_on(context: &Context, node: NodeId, name: &RefName) -> Option<Remains> {
    let request = RetentionRequest::Order(OrderRequest::Remains(name.clone()));
    match context.request(node, request, SEARCH_TIMEOUT).await? {
        RetentionResponse::Order(OrderResponse::Remains(remains)) => Some(remains),
        _ => None,
    }
}

/// Implements [`super::Purges::plan`].
pub(super) async fn prepare(
    context: &Context,
    what: &str,
    subject: PurgeSubject,
    team: Option<&Team>,
    fence: bool,
) -> Result<PurgePlan, Failure> {
    let mut plan = PurgePlan {
        heard: context.cluster.reachable_members().into_iter().collect(),
        ..PurgePlan::default()
    };
    // After a partition, gossip may still regard the voters as down. They know the policies that this node has missed.
    if context.names.voters().iter().any(|node| *node != context.cluster.node && !plan.heard.contains(node)) {
        plan.heard.extend(context.read_quorum().await.unwrap_or_default());
        plan.heard.remove(&context.cluster.node);
    }
    plan.order.purge.subject = what.to_owned();
    plan.gather(|node| async move { context.synchronise(node).await.then_some(()) }, drop).await;
    let mut remains = Remains::default();
    plan.order.target = match subject {
        PurgeSubject::Name(name, saved) => {
            remains = search::remains(context, &name, None).await?;
            let listed = search::saved_content(context, &name).await;
            plan.is_backup_unread = listed.is_none();
            remains.ids.extend(saved.into_iter().chain(listed.unwrap_or_default()));
            plan.gather(|node| remains_on(context, node, &name), |other| remains.merge(other)).await;
            if remains.ids.is_empty() && !remains.has_uploads {
                return Err(Failure::new(FailureCode::NotFound, RefError::Absent(name.into())));
            }
            Target::Name(name)
        }
        PurgeSubject::Content(id, name) => {
            // This includes the names of deltas.
            if let Some(state) = context.names.refs().iter_live().find(|state| {
                state.current.id() == Some(id) && team.is_none_or(|team| team.owns(state.name()))
            }) {
                return Err(conflict(&plan.order, &Use::new(state.name(), id, Relation::Current)));
            }
            remains.ids.insert(id);
            name.map_or(Target::Id, Target::Version)
        }
    };
    let deltas = Deltas::load(context).await?;
    let mut candidates = remains.ids.clone();
    if plan.order.name().is_some() {
        candidates.extend(deltas.ancestors(&remains.ids, &BTreeSet::new()));
    }
    if fence {
        context.writes.fence(&candidates);
    }
    let mut users = Users::default();
    plan.gather(|node| context.users_on(node, &candidates, fence), |other| users.merge(other)).await;
    users.merge(search::users(context, &candidates).await?);
    if !matches!(plan.order.target, Target::Name(_)) {
        for id in &remains.ids {
            let saved = search::saved_uses(context, *id).await.into_iter();
            // The rule of another name may keep its version, which nobody could tell here.
            let is_meant =
                |used: &Use| !matches!(&plan.order.target, Target::Version(name) if *name != used.name);
            users.uses.extend(saved.filter(is_meant));
        }
    }
    if let Some(name) = plan.order.name() {
        plan.order.inferred = deltas.ancestors(&remains.ids, &users.foreign_to(name));
    }
    plan.ids = &remains.ids | &plan.order.inferred;
    if let Some(team) = team {
        let foreign = team.foreign(context, &users);
        plan.foreign = &foreign & &remains.ids;
        plan.order.spared = &foreign & &plan.ids;
        plan.ids = &plan.ids - &foreign;
        // A pin without a name may be anybody's.
        plan.order.inferred.clone_from(&plan.ids);
    }
    plan.apply_users(&users)?;
    list_files(context, &mut plan, &deltas, remains.objects).await?;

    let mut unheard = context.cluster.other_members();
    unheard.retain(|node| !plan.heard.contains(node));
    plan.order.needs_search = remains.has_uploads;
    plan.absent = unheard.into_iter().filter(|node| context.may_write(node)).collect();
    Ok(plan)
}

/// Lists the roots and the files in the order, because a member may have files without their table.
async fn list_files(
    context: &Context,
    plan: &mut PurgePlan,
    deltas: &Deltas,
    objects: BTreeSet<BlobId>,
) -> Result<(), Failure> {
    let saved = search_origin(context, plan).await;
    let mut files = objects;
    let mut packed = BTreeSet::new();
    for id in plan.ids.iter().filter(|id| id.kind == ObjectKind::Tree) {
        let mut parts = context.locator.parts(id.blob).await;
        // A store may evict a table before its files.
        if parts.is_none()
            && let Some(origin) = &context.transfers.origin
            && let Some(&Some(size_bytes)) = saved.get(&id.blob)
            && let Some(table) = origin.read_table(id.blob, size_bytes).await
        {
            parts = Parts::parse(id.blob, table);
        }
        plan.unlisted.extend(parts.is_none().then_some(*id));
        let parts = parts.unwrap_or_default();
        files.extend(parts.files);
        packed.extend(parts.packed.into_iter().take(MAX_PACKED_FILES));
    }
    let purge = &mut plan.order.purge;
    purge.roots = (&plan.ids | &deltas.touching(&plan.ids, &files)).into_iter().collect();
    if purge.roots.len() > MAX_ROOTS {
        return Err(Failure::invalid(format!(
            "`{}` has more than {MAX_ROOTS} versions and deltas: run `velo prune --old-versions` first",
            purge.subject
        )));
    }
    // Each member adds the files of the tables that it has.
    purge.files =
        files.into_iter().chain(packed.into_iter().take(MAX_PACKED_FILES)).take(MAX_LISTED_FILES).collect();
    Ok(())
}

/// Sets [`PurgePlan::in_origin`], and returns the roots that the origin has, with their sizes.
async fn search_origin(context: &Context, plan: &mut PurgePlan) -> HashMap<BlobId, Option<u64>> {
    let Some(origin) = &context.transfers.origin else { return HashMap::new() };
    let mut blobs = Vec::from_iter(plan.ids.iter().map(|id| id.blob));
    // A backup has an image as its delta.
    for id in &plan.ids {
        let links = context.replication.links_to(id.blob);
        blobs.extend(links.iter().filter(|link| link.target == id.blob).map(|link| link.delta));
    }
    let presence = origin.presence(blobs.clone()).await;
    // The empty mount point of a shared folder lacks everything.
    plan.in_origin = blobs.iter().any(|blob| !presence.absent.contains(blob))
        || context.transfers.folder.confirm().await.is_err();
    presence.present
}

/// Has the voters remove a name, and returns the position of the removal.
async fn remove_name(context: &Context, name: &RefName) -> Result<Mark, ChangeError> {
    let mut attempts = 0;
    loop {
        let state = context.names.refs().get(name).cloned();
        let mark = state.as_ref().map(Mark::of).unwrap_or_default();
        if !state.is_some_and(|state| state.is_live()) {
            return Ok(mark);
        }
        attempts += 1;
        // A change with a condition needs a quorum.
        match context
            .names
            .change_ref(Change { name: name.clone(), id: None, expect: Some(mark.version) })
            .await
        {
            Err(ChangeError::Ref(RefError::Conflict { .. })) if attempts < MAX_REMOVALS => {}
            result => return result.map(|state| Mark::of(&state)),
        }
    }
}

/// Implements [`super::Purges::start`].
pub(super) async fn issue(context: &Context, mut plan: PurgePlan) -> Result<u64, PurgeError> {
    // Release 0.17.0 makes a timed copy of the order while it has a member record from 0.16.0.
    let newest_ms = plan.order.marks.values().map(|mark| mark.epoch).max().unwrap_or_default();
    plan.order.purge.cutoff_ms = newest_ms.min(now_ms());
    require_quorum(context).await?;
    let mut order = plan.order;
    // The order comes last. If a step fails, the same command can be repeated.
    if let Some(name) = order.name().cloned() {
        let removal = remove_name(context, &name).await?;
        if let Some(uploads) = context.uploads() {
            uploads.discard(&name).await?;
        }
        let mark = order.marks.entry(name).or_default();
        *mark = Mark { version: removal.version, epoch: removal.epoch.max(mark.epoch) };
    }
    // Otherwise each holder would send the same removal to all members.
    for (id, version) in order.policies.iter().filter(|_| order.awaited.is_empty()) {
        search::remove_policy(context, *id, *version).await?;
    }
    order.started_ms = now_ms();
    Ok(context.log.append(&order).await?)
}
