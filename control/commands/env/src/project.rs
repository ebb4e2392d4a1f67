//! `sync` and `lock` for all environments of a project.

use std::fs::File;
use std::path::Path;

use anyhow::{Context, Result, ensure};
use serde::Serialize;
use velo_object::BlobId;

use crate::cluster::Cluster;
use crate::ecosystem::{Ecosystem, Unshared};
use crate::layout::Written;
use crate::lockfile::{Inputs, Lockfile};
use crate::npm::{self, Npm};
use crate::options::Options;
use crate::place::Place;
use crate::pool::Pool;
use crate::python::{self, Python};
use crate::resolver::{self, Authority, Intact, Resolver, Trees, Work};
use crate::{parallel, tool};

/// The result for one environment.
#[derive(Debug, Default, Serialize)]
pub struct Summary {
    /// The name of the project's lock file.
    pub source: String,
    /// The interpreter, architecture and C library.
    pub platform: String,
    /// The venv or `node_modules`.
    pub path: String,
    /// The number of trees in the environment.
    pub trees: u64,
    /// The reason why the real tool has made the environment alone.
    pub handed_over: Option<String>,
    /// Builds and repairs.
    #[serde(flatten)]
    pub work: Work,
    /// Links and copies.
    #[serde(flatten)]
    pub written: Written,
}

/// A directory with lock files. Other processes wait while it is open.
pub struct Project<'a> {
    place: Place,
    sources: Vec<&'static str>,
    cluster: &'a dyn Cluster,
    pool: &'a Pool,
    options: &'a Options,
    _lock: File,
}

impl<'a> Project<'a> {
    /// Finds the lock files in `dir`, or above it.
    pub fn open(dir: &Path, cluster: &'a dyn Cluster, pool: &'a Pool, options: &'a Options) -> Result<Self> {
        let dir = dir.canonicalize().with_context(|| format!("cannot open {}", dir.display()))?;
        let absent = || {
            let files = "uv.lock, pylock.toml, requirements.txt or package-lock.json";
            format!("{} has no {files}: run `uv lock` or `npm install` first", dir.display())
        };
        let place =
            Place::find(&dir, &[&python::SOURCES[..], &npm::SOURCES].concat()).with_context(absent)?;
        let sources = Vec::from_iter(python::find_source(&place).into_iter().chain(npm::find_source(&place)));
        ensure!(!sources.is_empty(), absent());
        // A project without a lock file does not belong to an outer project of the other language.
        let is_own_language =
            match ["pyproject.toml", "package.json"].map(|file| place.member(file).is_some()) {
                [true, false] => python::find_source(&place).is_some(),
                [false, true] => npm::find_source(&place).is_some(),
                _ => true,
            };
        ensure!(is_own_language, absent());
        let lock = File::open(&place.root)?;
        // Some network file systems cannot lock a directory.
        let _ = lock.lock();
        Ok(Self { place, sources, cluster, pool, options, _lock: lock })
    }

    /// Creates or updates the environments. Uses the trees of `velo.lock` if it exists.
    pub fn sync(&self) -> Result<Vec<Summary>> {
        let lockfile = Lockfile::read(&self.place.root)?;
        let sync = |source: &&str| {
            let result = self.sync_shared(source, lockfile.as_ref());
            self.cluster.check_interrupt()?;
            match result.as_ref().err().and_then(|error| error.downcast_ref()) {
                Some(Unshared(reason)) if lockfile.is_none() => self.hand_over(source, reason),
                _ => result,
            }
        };
        self.sources.iter().map(sync).collect()
    }

    fn sync_shared(&self, source: &str, lockfile: Option<&Lockfile>) -> Result<Summary> {
        let (ecosystem, inputs, checked) = self.ecosystem(source, true)?;
        let locked = lockfile.map(|file| file.packages(&inputs)).transpose()?;
        let (trees, mut summary) =
            self.resolve(&*ecosystem, &inputs, checked, locked.map_or(Authority::Pool, Authority::Lockfile))?;
        self.cluster.check_interrupt()?;
        ecosystem.install(&trees, &mut summary.written)?;
        Ok(summary)
    }

    fn hand_over(&self, source: &str, reason: &str) -> Result<Summary> {
        let is_npm = npm::SOURCES.contains(&source);
        self.cluster.note(&format!(
            "{} installs all packages itself, because {reason}",
            if is_npm { "npm" } else { "uv" }
        ));
        let result = if is_npm {
            npm::hand_over(&self.place, self.options)
        } else {
            python::hand_over(&self.place, source, self.options)
        };
        self.cluster.check_interrupt()?;
        let handed_over = Some(reason.to_owned());
        result.map(|messages| Summary {
            written: Written { messages, ..Written::default() },
            source: source.into(),
            path: self.target(source),
            handed_over,
            ..Summary::default()
        })
    }

    fn target(&self, source: &str) -> String {
        let root = &self.place.root;
        if npm::SOURCES.contains(&source) { root.join(npm::MODULES) } else { python::venv_of(root) }
            .display()
            .to_string()
    }

    /// Builds the packages that the cluster lacks, and writes `velo.lock`.
    pub fn lock(&self) -> Result<Vec<Summary>> {
        let mut lockfile = Lockfile::read(&self.place.root)?.unwrap_or_default();
        let mut summaries = Vec::new();
        for source in &self.sources {
            let (ecosystem, inputs, checked) = self.ecosystem(source, false)?;
            let (trees, summary) = self.resolve(&*ecosystem, &inputs, checked, Authority::Cluster)?;
            lockfile.insert(
                inputs,
                trees.into_iter().map(|(label, tree)| (label, tree.id.to_string())).collect(),
            );
            summaries.push(summary);
        }
        lockfile.write(&self.place.root)?;
        Ok(summaries)
    }

    /// Starts the package manager, and meanwhile checks the trees that it will probably select.
    fn ecosystem(&self, source: &str, is_sync: bool) -> Result<(Box<dyn Ecosystem + '_>, Inputs, Intact)> {
        let Self { place, pool, options, .. } = self;
        let bytes =
            std::fs::read(place.root.join(source)).with_context(|| format!("cannot read {source}"))?;
        let text =
            String::from_utf8(bytes).map_err(|_| Unshared::because(format!("{source} is not in UTF-8")))?;
        let source_blake3 = BlobId::of(text.as_bytes()).to_hex();
        let check = || resolver::check(pool, &pool.likely_trees(&source_blake3), options);
        let (checked, ecosystem) = parallel::join(check, || -> Result<Box<dyn Ecosystem>> {
            Ok(match npm::SOURCES.contains(&source) {
                true => Box::new(Npm::new(place, source, text, options, pool, self.cluster)?),
                false => Box::new(Python::new(place, (source, &text), options, pool.scratch()?, is_sync)?),
            })
        });
        let ecosystem = ecosystem?;
        let platform = tool::platform(&ecosystem.interpreter(), options.variant.as_deref());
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
            path: self.target(&inputs.source),
            trees: trees.values().filter(|tree| !tree.is_empty()).count() as u64,
            work: resolver.work.into_inner(),
            ..Summary::default()
        };
        Ok((trees, summary))
    }
}
