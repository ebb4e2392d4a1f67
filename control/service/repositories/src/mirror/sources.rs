//! The URLs that the cluster follows, with their settings and credentials.
//!
//! The name `repositories/NAME:source` holds the hash of a salted JSON record. The record never enters the
//! store, which the node's group can read. Members request it from each other, and keep it in `forges/`.

use std::collections::{HashMap, HashSet};
use std::os::unix::fs::DirBuilderExt as _;
use std::sync::Arc;

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use futures_util::future::join_all;
use parking_lot::Mutex;
use percent_encoding::percent_decode_str;
use reqwest::header::HeaderValue;
use serde::{Deserialize, Serialize};
use velo_api::{FollowSettings, FollowView};
use velo_authority::replace;
use velo_core::cluster::Cluster;
use velo_core::peers::CALL_TIMEOUT;
use velo_git::{RemoteUrl, RepositoryName};
use velo_object::{BlobId, NodeId};
use velo_order::Order as _;
use velo_peers::membership::Tenure;
use velo_peers::payloads::{RepositoryRequest, RepositoryResponse};
use velo_peers::refs::{Change, REPOSITORIES, RefName};
use velo_runtime::boxed;

use super::locate::locate;
use super::token_file::TokenFile;
use crate::client::Client;
use crate::error::RepositoryError;
use crate::heads::{Head, Heads, blob};

const TAG: &str = "source";
/// Number of other nodes that get a new record at once. The others fetch it within seconds.
const FIRST_COPIES: usize = 8;

/// A followed URL.
#[derive(Clone, Serialize, Deserialize)]
pub struct Source {
    /// The settings, without credentials.
    pub settings: FollowSettings,
    /// User name and password.
    pub(super) credentials: Option<(String, String)>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) token_file: Option<TokenFile>,
    /// Keeps the public hash from confirming a guessed password.
    pub(super) salt: [u8; 16],
}

fn new_salt() -> Result<[u8; 16], RepositoryError> {
    let mut salt = [0; 16];
    getrandom::fill(&mut salt).map_err(|error| RepositoryError::Refused(error.to_string()))?;
    Ok(salt)
}

impl Source {
    /// Normalises the URL, and separates the credentials.
    pub(super) fn new(settings: FollowSettings, node: NodeId) -> Result<Self, RepositoryError> {
        let invalid = |reason: &str| RepositoryError::Refused(reason.to_owned());
        let url = RemoteUrl::parse(&settings.url);
        let url = url
            .filter(|url| reqwest::Url::parse(&url.public()).is_ok() && !url.public().contains(['?', '#']));
        let url =
            url.ok_or_else(|| invalid("Velo follows URLs such as https://HOST/PATH or git@HOST:PATH"))?;
        let decode = |text| percent_decode_str(text).decode_utf8_lossy().into_owned();
        let in_url = url.credentials.map(|text| text.split_once(':').unwrap_or((text, "")));
        let credentials = match (in_url, &settings.token) {
            // The forges accept any user name with a token, and GitLab's OAuth tokens need this one.
            (_, Some(token)) => Some((decode(in_url.map_or("oauth2", |(user, _)| user)), token.clone())),
            (Some((token, "")), None) => Some(("oauth2".to_owned(), decode(token))),
            (_, None) => in_url.map(|(user, password)| (decode(user), decode(password))),
        };
        if credentials
            .iter()
            .any(|(user, password)| user.chars().chain(password.chars()).any(char::is_control))
        {
            return Err(invalid("the credentials contain a control character"));
        }
        let file = settings.token_file.clone().zip(settings.token.as_ref());
        Ok(Self {
            token_file: file.and_then(|(path, token)| TokenFile::open(node, path, token)),
            settings: FollowSettings { url: url.public(), token: None, token_file: None, ..settings },
            credentials,
            salt: new_salt()?,
        })
    }

    /// Returns the source with the new token, if its file is on this node and has changed.
    pub(super) fn renewed(&self, node: NodeId) -> Option<Self> {
        let token = self.token_file.as_ref()?.token(node)?;
        let (user, password) = self.credentials.as_ref()?;
        let credentials = (token != *password).then(|| (user.clone(), token))?;
        Some(Self { credentials: Some(credentials), salt: new_salt().ok()?, ..self.clone() })
    }

    /// Returns the credentials as the value of a header.
    pub(super) fn authorization(&self) -> Option<HeaderValue> {
        let (user, password) = self.credentials.as_ref()?;
        format!("Basic {}", BASE64_STANDARD.encode(format!("{user}:{password}"))).parse().ok()
    }

    /// Returns whether only clients create its mirrors, so that unused ones may be removed.
    pub(super) fn is_cache(&self) -> bool {
        self.settings.on_demand && self.settings.organisation.is_none()
    }

    /// Returns the name of a repository below this prefix, given its description by the forge's API or in a
    /// webhook. The host is ignored, because a forge may know itself by another one.
    pub fn name_of(&self, prefix: &RepositoryName, repository: &serde_json::Value) -> Option<RepositoryName> {
        let path = |url: &str| Some(format!("/{}", RemoteUrl::parse(url)?.path.to_ascii_lowercase()));
        let full = path(repository["html_url"].as_str().or(repository["web_url"].as_str())?)?;
        let rest = full.strip_prefix(path(&self.settings.url)?.trim_end_matches('/'))?.strip_prefix('/')?;
        format!("{prefix}/{rest}").parse().ok()
    }

    pub(super) fn includes_zone(&self, zone: &String) -> bool {
        self.settings.zones.is_empty() || self.settings.zones.contains(zone)
    }
}

/// A repository on a forge, whether its mirror exists yet or not.
#[derive(Clone)]
pub struct Upstream {
    /// The name of its mirror.
    pub name: RepositoryName,
    /// The repository's URL at the forge.
    pub url: String,
    /// The configuration of the forge.
    pub source: Arc<Source>,
    /// The node on which the source was added.
    pub(super) added_by: NodeId,
    /// The repository with the capital letters of the request, which a case-sensitive server needs.
    pub exact: Option<Box<Self>>,
}

/// Returns the URL of a resource of a repository, such as `info/refs`.
pub(super) fn resource_url(repository: &str, resource: &str) -> String {
    let needs_suffix = resource.starts_with("info/lfs") && !repository.ends_with(".git");
    format!("{repository}{}/{resource}", if needs_suffix { ".git" } else { "" })
}

fn record_name(name: &str) -> Option<RefName> {
    name.to_ascii_lowercase().parse::<RepositoryName>().ok()?.tagged(TAG)
}

/// The replicated set of sources.
pub struct Sources {
    cluster: Arc<Cluster>,
    heads: Arc<Heads>,
    client: Arc<Client>,
    cache: Mutex<HashMap<BlobId, Arc<Source>>>,
    /// Keeps a new file from being deleted before its name is written.
    write_lock: tokio::sync::Mutex<()>,
}

impl Sources {
    pub(super) fn new(cluster: Arc<Cluster>, heads: Arc<Heads>, client: Arc<Client>) -> Self {
        Self { cluster, heads, client, cache: Mutex::default(), write_lock: Default::default() }
    }

    /// Returns a stored record.
    pub(crate) fn read(&self, id: BlobId) -> Result<Vec<u8>, RepositoryError> {
        Ok(std::fs::read(self.cluster.paths.forges_dir().join(id.to_hex()))?)
    }

    fn write(&self, record: &[u8]) -> Result<BlobId, RepositoryError> {
        let dir = self.cluster.paths.forges_dir();
        let id = BlobId::of(record);
        // Concurrent writers would share one temporary file.
        let _guard = self.cache.lock();
        std::fs::DirBuilder::new().recursive(true).mode(0o700).create(&dir)?;
        replace(&dir.join(id.to_hex()), record, 0o600).map_err(std::io::Error::other)?;
        Ok(id)
    }

    /// Sets or removes a source.
    #[boxed]
    pub async fn set(&self, name: &RepositoryName, source: Option<&Source>) -> Result<(), RepositoryError> {
        let name = record_name(name.base())
            .ok_or_else(|| RepositoryError::Refused(format!("`{name}` is too long")))?;
        let _guard = self.write_lock.lock().await;
        let id =
            source.map(|source| self.write(&serde_json::to_vec(source).expect("plain data"))).transpose()?;
        Ok(self.heads.names().take_over_ref(&Change { name, id: id.map(blob), expect: None }, None).await?)
    }

    /// Makes some nodes, in as many zones as possible, fetch the records that they lack. Otherwise a failure of this
    /// node would take a new record with it.
    pub(super) async fn distribute(&self) {
        let mut nodes = self.candidates(self.cluster.node, |_| true);
        let mut zones = HashSet::new();
        nodes.retain(|node| *node != self.cluster.node);
        {
            let roster = self.cluster.roster();
            nodes.sort_by_cached_key(|node| {
                !zones.insert(roster.get(node).map(|entry| entry.member.record.zone.clone()))
            });
        }
        let request =
            |node: &NodeId| self.client.request(*node, RepositoryRequest::LoadSources, CALL_TIMEOUT);
        join_all(nodes.iter().take(FIRST_COPIES).map(request)).await;
    }

    /// Makes sure that a member has the records that this node has.
    pub(crate) async fn copy_to(&self, node: NodeId) -> Result<(), velo_object::Failure> {
        for (name, head) in self.heads() {
            if self.read(head.id).is_ok() && self.request(node, head.id).await.is_none() {
                self.client.request(node, RepositoryRequest::LoadSources, CALL_TIMEOUT).await?;
                let missing = || {
                    RepositoryError::Refused(format!(
                        "the settings of the mirror `{name}` have not arrived yet"
                    ))
                };
                self.request(node, head.id).await.ok_or_else(missing)?;
            }
        }
        Ok(())
    }

    /// Returns the nodes that may create a mirror. The first one also removes it when it is unused.
    pub(super) fn creators(&self, upstream: &Upstream) -> Vec<NodeId> {
        self.candidates(upstream.added_by, |zone| upstream.source.includes_zone(zone))
    }

    /// Returns the active members that are in a wanted zone, in an order on which all nodes agree.
    pub(super) fn candidates(&self, first: NodeId, is_wanted: impl Fn(&String) -> bool) -> Vec<NodeId> {
        let roster = self.cluster.roster();
        let entries = roster.iter().filter(|entry| {
            self.cluster.is_active(entry)
                && (entry.member.node() == first
                    || entry.member.record.is_target() && is_wanted(&entry.member.record.zone))
        });
        let mut nodes: Vec<NodeId> = entries.map(|entry| entry.member.node()).collect();
        nodes.order_by_key(|node| (*node != first, *node));
        nodes
    }

    /// Requests a record from another node.
    pub(super) async fn request(&self, node: NodeId, id: BlobId) -> Option<Vec<u8>> {
        match self.client.request(node, RepositoryRequest::Source(id), CALL_TIMEOUT).await {
            Ok(RepositoryResponse::Source(record)) if BlobId::of(&record) == id => Some(record),
            _ => None,
        }
    }

    pub(super) async fn load(&self, head: Head) -> Result<Arc<Source>, RepositoryError> {
        if let Some(source) = self.cache.lock().get(&head.id) {
            return Ok(Arc::clone(source));
        }
        let mut record = self.read(head.id).ok().filter(|record| BlobId::of(record) == head.id);
        let mut nodes = self.candidates(head.primary, |_| true);
        // A member that is leaving may have the last copy.
        nodes.extend(
            self.cluster
                .reachable_members()
                .into_iter()
                .filter(|node| self.cluster.tenure_of(node) == Tenure::Leaving),
        );
        for node in nodes {
            if record.is_none() && node != self.cluster.node {
                record = self.request(node, head.id).await;
                record.as_deref().map(|record| self.write(record)).transpose()?;
            }
        }
        let source = record
            .and_then(|record| serde_json::from_slice(&record).ok())
            .map(Arc::new)
            .ok_or_else(|| {
                let node = self.heads.describe_node(&head.primary);
                RepositoryError::Forge(format!(
                    "no reachable node has the settings of this mirror: start {node}, or add it again"
                ))
            })?;
        self.cache.lock().insert(head.id, Arc::clone(&source));
        Ok(source)
    }

    /// Returns the source with exactly this name, and the node on which it was added.
    #[boxed]
    pub async fn get(&self, name: &str) -> Result<Option<(Arc<Source>, NodeId)>, RepositoryError> {
        let head = record_name(name)
            .and_then(|name| Head::from_record(&self.heads.names().refs().live(&name)?.current));
        let Some(head) = head else { return Ok(None) };
        Ok(Some((self.load(head).await?, head.primary)))
    }

    /// Returns the repository on a forge that a name stands for. A repository in Velo takes precedence.
    #[boxed]
    pub async fn upstream(&self, name: &RepositoryName) -> Result<Option<Upstream>, RepositoryError> {
        if !name.is_mirror() && self.heads.get(name).is_ok() {
            return Ok(None);
        }
        // The longest prefix wins.
        let path = name.base().to_ascii_lowercase();
        for end in (0..=path.len()).rev() {
            let (prefix, rest) = path.split_at(end);
            if (rest.is_empty() || rest.starts_with('/'))
                && let Some((source, added_by)) = self.get(prefix).await?
                && source.settings.is_prefix() != rest.is_empty()
            {
                let with = |rest: &str| {
                    let url =
                        format!("{}{rest}{}", source.settings.url, if rest.is_empty() { "" } else { ".git" });
                    let name =
                        format!("{prefix}{rest}").parse::<RepositoryName>().ok()?.mirror_of(&url).ok()?;
                    Some(Upstream { name, url, source: Arc::clone(&source), added_by, exact: None })
                };
                let exact = Some(&name.base()[end..])
                    .filter(|exact| *exact != rest && source.is_cache())
                    .and_then(with);
                let upstream = match exact {
                    Some(exact) if name.is_mirror() || self.heads.get(&exact.name).is_ok() => Some(exact),
                    exact => with(rest).map(|upstream| Upstream { exact: exact.map(Box::new), ..upstream }),
                };
                return Ok(upstream.filter(|upstream| !name.is_mirror() || upstream.name == *name));
            }
        }
        Ok(None)
    }

    /// Returns the URL of a repository that no source covers. `path` is that of a request.
    #[boxed]
    pub async fn locate(&self, path: &str) -> Option<String> {
        let mut sources = Vec::new();
        for (name, head) in self.heads() {
            sources.push((name.into(), self.load(head).await.ok()?.settings.url.clone()));
        }
        locate(path, &sources)
    }

    pub(super) fn heads(&self) -> Vec<(RepositoryName, Head)> {
        let refs = self.heads.names().refs();
        let states =
            refs.with_prefix(REPOSITORIES).filter(|state| state.current.record.name.as_str().ends_with(TAG));
        let heads = states.filter_map(|state| {
            Some((
                RepositoryName::from_tagged(&state.current.record.name)?.0,
                Head::from_record(&state.current)?,
            ))
        });
        heads.collect()
    }

    /// Lists the sources, and fetches those that this node lacks.
    #[boxed]
    pub async fn list(&self) -> Vec<FollowView> {
        let mut views = Vec::new();
        for (name, head) in self.heads() {
            if let Ok(source) = self.load(head).await {
                views.push(FollowView { name: name.into(), settings: source.settings.clone() });
            }
        }
        views
    }

    /// Deletes the credentials of sources that were replaced or removed.
    pub(super) async fn delete_unused(&self) {
        let _guard = self.write_lock.lock().await;
        let files: Vec<_> =
            std::fs::read_dir(self.cluster.paths.forges_dir()).into_iter().flatten().flatten().collect();
        let used: HashSet<BlobId> = self.heads().into_iter().map(|(_, head)| head.id).collect();
        self.cache.lock().retain(|id, _| used.contains(id));
        for file in files {
            if BlobId::from_hex(&file.file_name().to_string_lossy()).is_ok_and(|id| !used.contains(&id)) {
                let _ = std::fs::remove_file(file.path());
            }
        }
    }
}
