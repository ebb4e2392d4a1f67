//! Turns packages into unpacked trees. It tries the pool, then the cluster, then a build.

use std::cell::RefCell;
use std::collections::{BTreeMap, HashMap, HashSet};
use std::sync::Arc;

use anyhow::{Context, Result, ensure};
use serde::Serialize;
use velo_object::{BlobId, ObjectId, ObjectKind, TreeBuilder};

use crate::builds::{self, Build};
use crate::cluster::Cluster;
use crate::options::Options;
use crate::package::{Kind, Package};
use crate::parallel;
use crate::pool::{Pool, Unpacked};

/// The work that an environment needed.
#[derive(Debug, Default, Serialize)]
pub struct Work {
    /// Trees that this command built.
    pub built: u64,
    /// Trees that the pool lacked, or had with damage.
    pub unpacked: u64,
    /// Files of the pool that had been changed.
    pub repaired_files: u64,
    #[serde(skip)]
    rebuilt: HashSet<BlobId>,
}

/// The authority for the tree of a package.
pub enum Authority<'a> {
    /// The pool's last result, so that a warm sync needs no node.
    Pool,
    /// The cluster's names, so that other nodes can fetch each tree.
    Cluster,
    /// The entries of `velo.lock`, by label.
    Lockfile(&'a BTreeMap<String, String>),
}

/// Resolves the packages of one environment.
pub struct Resolver<'a> {
    pub cluster: &'a dyn Cluster,
    pub pool: &'a Pool,
    pub options: &'a Options,
    pub authority: Authority<'a>,
    pub work: RefCell<Work>,
    /// Trees that this command has already checked.
    pub checked: Intact,
}

/// Unpacked trees by the labels of their packages.
pub type Trees = BTreeMap<String, Arc<Unpacked>>;

/// Trees of the pool that were found intact.
pub type Intact = HashMap<ObjectId, Arc<Unpacked>>;

/// Checks trees of the pool, and returns the intact ones.
pub fn check(pool: &Pool, ids: &[ObjectId], options: &Options) -> Result<Intact> {
    let found = parallel::map(ids, |id| Ok(pool.find(*id, options.checksum)))?;
    Ok(found.into_iter().flatten().map(|unpacked| (unpacked.id, Arc::new(unpacked))).collect())
}

/// Returns the id of a tree without entries.
pub fn empty_tree() -> Result<ObjectId> {
    Ok(ObjectId { kind: ObjectKind::Tree, blob: TreeBuilder::new().finish(&[])?.id() })
}

impl Resolver<'_> {
    /// Returns the entries of `velo.lock`, if it decides.
    pub fn locked(&self) -> Option<&BTreeMap<String, String>> {
        if let Authority::Lockfile(trees) = self.authority { Some(trees) } else { None }
    }

    /// Returns whether `--rebuild` still has to replace a package.
    fn must_rebuild(&self, package: &Package) -> bool {
        let is_requested = self.options.rebuild && package.kind == Kind::Build && self.locked().is_none();
        is_requested && !self.work.borrow().rebuilt.contains(&package.key)
    }

    /// Makes sure that the cluster has the packages, and returns their trees by key.
    pub fn publish(&self, packages: Vec<&Package>, build: Build<'_>) -> Result<HashMap<BlobId, ObjectId>> {
        let build = |packages: &[&Package]| {
            self.work.borrow_mut().built += packages.len() as u64;
            build(packages)
        };
        let (replaced, others): (Vec<_>, Vec<_>) =
            packages.into_iter().partition(|package| self.must_rebuild(package));
        let mut trees = builds::find_or_build(self.cluster, others, self.options.takeover_timeout, &build)?;
        if !replaced.is_empty() {
            trees.extend(builds::build_and_publish(self.cluster, &replaced, &build)?);
            self.work.borrow_mut().rebuilt.extend(replaced.iter().map(|package| package.key));
        }
        Ok(trees)
    }

    /// Makes sure that the pool has the packages.
    pub fn resolve(&self, packages: &[Package], build: Build<'_>) -> Result<Trees> {
        let known = packages.iter().map(|package| self.known_tree(package)).collect::<Result<Vec<_>>>()?;
        let mut present = self.checked.clone();
        let absent = self.load(known.iter().flatten(), &mut present)?;
        let is_locked = self.locked().is_some();
        let available = if is_locked { self.cluster.available(&absent)? } else { Vec::new() };
        let available = absent.into_iter().zip(available).filter_map(|(id, found)| found.then_some(id));
        let usable: HashSet<ObjectId> = available.chain(present.keys().copied()).collect();
        let usable = |id: &Option<ObjectId>| id.filter(|id| usable.contains(id));

        let missing = packages.iter().zip(&known).filter(|(_, id)| usable(id).is_none());
        let published = self.publish(missing.map(|(package, _)| package).collect(), build)?;
        // Trees from `velo.lock` are never recorded: one project must not choose the packages of another.
        published.iter().for_each(|(key, tree)| self.pool.record(*key, *tree));
        let mut ids = Vec::new();
        for (package, known) in packages.iter().zip(&known) {
            let id = usable(known).unwrap_or_else(|| published[&package.key]);
            ensure!(
                !is_locked || *known == Some(id) || package.kind == Kind::Wheel && id == empty_tree()?,
                "no node has the tree that velo.lock lists for {}, and its build gives another ({id}): start \
                 a node that has it, or run `velo env lock`",
                package.label
            );
            ids.push(id);
        }

        let absent = self.load(ids.iter(), &mut present)?;
        let Self { cluster, pool, .. } = *self;
        cluster.fetch(&absent)?;
        for (unpacked, repaired_files) in parallel::map(&absent, |id| pool.unpack(cluster, *id))? {
            let mut work = self.work.borrow_mut();
            work.unpacked += 1;
            work.repaired_files += repaired_files;
            present.insert(unpacked.id, Arc::new(unpacked));
        }
        Ok(packages
            .iter()
            .zip(ids)
            .map(|(package, id)| (package.label.clone(), present[&id].clone()))
            .collect())
    }

    fn known_tree(&self, package: &Package) -> Result<Option<ObjectId>> {
        match self.authority {
            Authority::Pool if self.must_rebuild(package) => Ok(None),
            Authority::Pool => {
                // Another node may have replaced a build. A node that does not run leaves the decision to the pool.
                let named = (package.kind == Kind::Build)
                    .then(|| self.cluster.name(&package.name).ok().flatten())
                    .flatten();
                let is_current = |id: &ObjectId| {
                    named.is_none_or(|named| named.id.kind != ObjectKind::Tree || named.id == *id)
                };
                Ok(self.pool.tree_of(package.key).filter(is_current))
            }
            Authority::Cluster => Ok(None),
            Authority::Lockfile(trees) => {
                let id = trees.get(&package.label).and_then(|id| id.parse::<ObjectId>().ok());
                let id = id.filter(|id| id.kind == ObjectKind::Tree).map(Some);
                id.with_context(|| {
                    format!("velo.lock has no tree for {}: run `velo env lock`", package.label)
                })
            }
        }
    }

    /// Adds the intact trees of the pool to `present`, and returns the other ids.
    fn load<'a>(
        &self,
        ids: impl Iterator<Item = &'a ObjectId>,
        present: &mut Intact,
    ) -> Result<Vec<ObjectId>> {
        let distinct: HashSet<_> = ids.copied().filter(|id| !present.contains_key(id)).collect();
        let mut ids = Vec::from_iter(distinct);
        present.extend(check(self.pool, &ids, self.options)?);
        ids.retain(|id| !present.contains_key(id));
        Ok(ids)
    }
}
