//! `velo token trust`: rights for jobs that have an OpenID Connect token.

use std::path::PathBuf;
use std::time::Duration;

use anyhow::Context as _;
use velo_api::{AccessTokenRequest, Condition, Scope, Trust, routes};
use velo_context::exit::Failure;
use velo_context::node::Node;
use velo_context::output;

use super::{Rights, Success, describe};

/// Give rights to the jobs of Kubernetes, GitHub Actions, GitLab or another OpenID Connect issuer
///
/// A job presents its own short-lived token as VELO_ACCESS_TOKEN, so it needs no stored secret. It has the rights of all
/// entries that match. `velo token revoke` ends an entry. A job cannot administer, because it could
/// then create a lasting token.
#[derive(Debug, clap::Args)]
pub struct TrustJobs {
    /// The name in listings and in the audit log
    label: String,
    /// The issuer, such as `https://token.actions.githubusercontent.com`
    #[arg(long, value_name = "URL")]
    issuer: String,
    /// The audience for which the job requests its token, such as the name of this cluster
    #[arg(long, value_name = "TEXT")]
    audience: String,
    #[command(flatten)]
    jobs: Jobs,
    /// A further condition, such as ref=refs/heads/main. The value may end with *
    #[arg(long, value_name = "NAME=VALUE", value_parser = parse_claim)]
    claim: Vec<Condition>,
    #[command(flatten)]
    rights: JobRights,
    /// The issuer's keys, if the nodes cannot use its discovery document
    #[arg(long, value_name = "URL")]
    keys_url: Option<String>,
    /// PEM file with the certificate of the issuer's private CA
    #[arg(long, value_name = "FILE")]
    ca_file: Option<PathBuf>,
    /// Lifetime of this entry
    #[arg(long, value_name = "TIME", default_value = "10y", value_parser = humantime::parse_duration)]
    expires: Duration,
}

#[derive(Debug, clap::Args)]
#[group(required = true)]
struct Jobs {
    /// The claim `sub`, such as system:serviceaccount:team-a:trainer
    #[arg(long, value_name = "TEXT")]
    subject: Option<String>,
    /// The repository of GitHub or the project of GitLab, such as acme/models
    #[arg(long, value_name = "PATH")]
    repository: Option<String>,
    /// The namespace of Kubernetes, the group of GitLab with its subgroups, or the organisation of GitHub
    #[arg(long, value_name = "NAME")]
    namespace: Option<String>,
}

#[derive(Debug, clap::Args)]
#[group(required = true)]
struct JobRights {
    /// See names, their versions and holders, and the live page
    #[arg(long, value_name = "PREFIX", value_delimiter = ',')]
    observe: Vec<Scope>,
    /// Read content, and fetch it to nodes
    #[arg(long, value_name = "PREFIX", value_delimiter = ',')]
    read: Vec<Scope>,
    /// Upload content, and change names and their policies
    #[arg(long, value_name = "PREFIX", value_delimiter = ',')]
    write: Vec<Scope>,
}

fn parse_claim(text: &str) -> Result<Condition, &'static str> {
    let (name, value) = text.split_once('=').ok_or("expected NAME=VALUE, such as ref=refs/heads/main")?;
    Ok(Condition::Claim { name: name.trim().to_owned(), value: value.trim().to_owned() })
}

fn read_certificates(path: PathBuf) -> anyhow::Result<String> {
    let pem =
        velo_config::text::read_pem(&path).with_context(|| format!("cannot read {}", path.display()))?;
    let pem = String::from_utf8(pem)
        .ok()
        .filter(|pem| pem.contains("BEGIN CERTIFICATE") && !pem.contains("PRIVATE KEY"));
    pem.ok_or_else(|| {
        Failure::usage(format!("{} must have a certificate in PEM format, and no key", path.display()))
    })
}

impl TrustJobs {
    pub(super) fn run(self, node: &Node) -> anyhow::Result<()> {
        let Jobs { subject, repository, namespace } = self.jobs;
        let jobs = [
            subject.map(Condition::Subject),
            repository.map(Condition::Repository),
            namespace.map(Condition::Namespace),
        ];
        let trust = Trust {
            issuer: self.issuer.trim().to_owned(),
            audience: self.audience,
            conditions: jobs.into_iter().flatten().chain(self.claim).collect(),
            keys_url: self.keys_url,
            certificates: self.ca_file.map(read_certificates).transpose()?,
        };
        let has_ca = trust.certificates.is_some();
        let branch = ambiguous_branch(&trust).cloned();
        let JobRights { observe, read, write } = self.rights;
        let request = AccessTokenRequest {
            label: self.label,
            grants: Rights { observe, read, write, administer: Vec::new() }.into_grants(),
            expires_s: self.expires.as_secs(),
            shares: Vec::new(),
            trust: Some(trust),
        };
        let view = node.control()?.send(routes::CreateToken::request(&request))?.view;
        if has_ca && view.trust.as_ref().is_some_and(|trust| trust.certificates.is_none()) {
            node.output.warn("the issuer could not be reached with --ca-file, so this entry trusts the system's authorities instead");
        }
        if let Some(branch) = branch {
            node.output.warn(format!(
                "GitLab also sends `ref={branch}` for a tag of that name: use ref=refs/heads/{branch}"
            ));
        }
        node.output.result(&Success::of(&view), || {
            format!(
                "Created `{}` ({}) until {} UTC, with the rights: {}",
                view.label,
                view.id,
                output::date(view.expires_ms),
                describe(&view)
            )
        })
    }
}

/// Returns the value of a claim `ref` that does not say whether it is a branch or a tag.
fn ambiguous_branch(trust: &Trust) -> Option<&String> {
    let claim = |wanted: &str| {
        trust.conditions.iter().find_map(|condition| match condition {
            Condition::Claim { name, value } if name == wanted => Some(value),
            _ => None,
        })
    };
    let has_kind = claim("ref_type").or(claim("ref_path")).is_some();
    claim("ref").filter(|value| !has_kind && !value.starts_with("refs/") && *value != "*")
}
