//! `sync` and `lock` for all environments of a project.

use std::fs::File;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};
use serde::Serialize;
use velo_object::BlobId;

use crate::cluster::Cluster;
use crate::ecosystem::Ecosystem;
use crate::layout::Written;
use crate::lockfile::{Inputs, Lockfile};
use crate::npm::{self, Npm};
use crate::options::Options;
use crate::pool::Pool;
use crate::python::{self, Python};
use crate::resolver::{self, Authority, Intact, Resolver, Trees, Work};
use crate::{parallel, tool};

/// The result for one environment.
#[derive(Debug, Serialize)]
pub struct Summary {
    /// The name of the project's lock file.
    pub source: String,
    /// The interpreter, architecture and C library.
    pub platform: String,
    /// The venv or `node_modules`.
    pub path: String,
    /// The number of trees in the environment.
    pub trees: u64,
    /// Builds and repairs.
    #[serde(flatten)]
    pub work: Work,
    /// Links and copies.
    #[serde(flatten)]
    pub written: Written,
}

/// A directory with lock files. Other processes wait while it is open.
pub struct Project<'a> {
    dir: PathBuf,
    sources: Vec<&'static str>,
    cluster: &'a dyn Cluster,
    pool: &'a Pool,
    options: &'a Options,
    _lock: File,
}

impl<'a> Project<'a> {
    /// Finds the lock files in `dir`.
    pub fn open(dir: &Path, cluster: &'a dyn Cluster, pool: &'a Pool, options: &'a Options) -> Result<Self> {
        let dir = dir.canonicalize().with_context(|| format!("cannot open {}", dir.display()))?;
        let first = |names: &[&'static str]| names.iter().copied().find(|name| dir.join(name).is_file());
        let sources: Vec<_> = first(&python::SOURCES).into_iter().chain(first(&[npm::SOURCE])).collect();
        ensure!(
            !sources.is_empty(),
            "{} has no uv.lock, requirements.txt or package-lock.json: run `uv lock` or `npm install` first",
            dir.display()
        );
        let lock = File::open(&dir)?;
        // Some network file systems cannot lock a directory.
        let _ = lock.lock();
        Ok(Self { dir, sources, cluster, pool, options, _lock: lock })
    }

    /// Creates or updates the environments. Uses the trees of `velo.lock` if it exists.
    pub fn sync(&self) -> Result<Vec<Summary>> {
        let lockfile = Lockfile::read(&self.dir)?;
        let mut summaries = Vec::new();
        for source in &self.sources {
            let (ecosystem, inputs, checked) = self.ecosystem(source)?;
            let locked = lockfile.as_ref().map(|file| file.packages(&inputs)).transpose()?;
            let authority = locked.map_or(Authority::Pool, Authority::Lockfile);
            let (trees, mut summary) = self.resolve(&*ecosystem, &inputs, checked, authority)?;
            self.cluster.check_interrupt()?;
            ecosystem.install(&trees, &mut summary.written)?;
            summaries.push(summary);
        }
        Ok(summaries)
    }

    /// Builds the packages that the cluster lacks, and writes `velo.lock`.
    pub fn lock(&self) -> Result<Vec<Summary>> {
        let mut lockfile = Lockfile::read(&self.dir)?.unwrap_or_default();
        let mut summaries = Vec::new();
        for source in &self.sources {
            let (ecosystem, inputs, checked) = self.ecosystem(source)?;
            let (trees, summary) = self.resolve(&*ecosystem, &inputs, checked, Authority::Cluster)?;
            lockfile.insert(
                inputs,
                trees.into_iter().map(|(label, tree)| (label, tree.id.to_string())).collect(),
            );
            summaries.push(summary);
        }
        lockfile.write(&self.dir)?;
        Ok(summaries)
    }

    /// Starts the package manager, and meanwhile checks the trees that it will probably select.
    fn ecosystem(&self, source: &str) -> Result<(Box<dyn Ecosystem + '_>, Inputs, Intact)> {
        let text = std::fs::read_to_string(self.dir.join(source))
            .with_context(|| format!("cannot read {source}"))?;
        let source_blake3 = BlobId::of(text.as_bytes()).to_hex();
        let scratch = self.pool.scratch()?;
        let check = || resolver::check(self.pool, &self.pool.likely_trees(&source_blake3), self.options);
        let (checked, ecosystem) = parallel::join(check, || -> Result<Box<dyn Ecosystem>> {
            Ok(match source {
                npm::SOURCE => Box::new(Npm::new(&self.dir, text, self.options, scratch)?),
                _ => Box::new(Python::new(&self.dir, source, &text, self.options, scratch)?),
            })
        });
        let ecosystem = ecosystem?;
        let platform = tool::platform(&ecosystem.interpreter()?, self.options.variant.as_deref());
        let mut selection = ecosystem.selection();
        selection.sort();
        selection.dedup();
        Ok((ecosystem, Inputs { source: source.into(), source_blake3, platform, selection }, checked?))
    }

    fn resolve(
        &self,
        ecosystem: &dyn Ecosystem,
        inputs: &Inputs,
        checked: Intact,
        authority: Authority<'_>,
    ) -> Result<(Trees, Summary)> {
        let Self { cluster, pool, options, .. } = *self;
        let resolver = Resolver { cluster, pool, options, authority, checked, work: Default::default() };
        let trees = ecosystem.resolve(inputs, &resolver)?;
        pool.record_trees(&inputs.source_blake3, &trees.values().map(|tree| tree.id).collect::<Vec<_>>());
        let summary = Summary {
            source: inputs.source.clone(),
            platform: inputs.platform.clone(),
            path: ecosystem.target().display().to_string(),
            trees: trees.len() as u64,
            work: resolver.work.into_inner(),
            written: Written::default(),
        };
        Ok((trees, summary))
    }
}
