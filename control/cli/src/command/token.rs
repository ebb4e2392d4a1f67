//! `velo token`: access tokens for teams, CI jobs and dashboards.

use std::time::Duration;

use anyhow::Context as _;
use serde_json::json;
use velo_api::{AccessTokenRequest, AccessTokenView, CreatedToken, Grant, Right, Scope, Validity, routes};
use velo_context::control::Control;
use velo_context::node::Node;
use velo_context::output;
use velo_peers::access::Secret;

/// Manage the access tokens of clients. `velo cluster token` admits nodes instead
#[derive(Debug, clap::Subcommand)]
pub enum Token {
    Create(Create),
    /// List the tokens that are valid
    Ls {
        /// Also list the revoked ones, and those that expired in the last week
        #[arg(long)]
        all: bool,
    },
    /// Print the keys for S3 clients that belong to the token on standard input
    Keys,
    /// End a token on all nodes, together with the tokens that it has created
    Revoke {
        /// Its id or label
        #[arg(value_name = "ID|LABEL")]
        token: String,
    },
}

/// Create a token, and print it once
///
/// A PREFIX is the start of names, a URL, or '*' for all names. `team-a` covers
/// team-a/model and team-a:v1, but not team-ab. Each right includes those above it.
#[derive(Debug, clap::Args)]
pub struct Create {
    /// The name in listings and in the audit log
    label: String,
    #[command(flatten)]
    rights: Rights,
    /// Lifetime, such as 12h or 1y
    #[arg(long, value_name = "TIME", default_value = "90d", value_parser = humantime::parse_duration)]
    expires: Duration,
}

#[derive(Debug, clap::Args)]
#[group(required = true)]
struct Rights {
    /// See names, their versions and holders, and the live page
    #[arg(long, value_name = "PREFIX", value_delimiter = ',')]
    observe: Vec<Scope>,
    /// Read content, and fetch it to nodes
    #[arg(long, value_name = "PREFIX", value_delimiter = ',')]
    read: Vec<Scope>,
    /// Upload content, and change names and their policies
    #[arg(long, value_name = "PREFIX", value_delimiter = ',')]
    write: Vec<Scope>,
    /// Create and revoke tokens. With '*', do everything
    #[arg(long, value_name = "PREFIX", value_delimiter = ',')]
    administer: Vec<Scope>,
}

pub fn format_rights(grants: &[Grant]) -> String {
    Vec::from_iter(grants.iter().map(|grant| format!("{} {}", grant.right, grant.on))).join(", ")
}

pub fn create(
    control: &Control,
    label: String,
    grants: Vec<Grant>,
    lifetime: Duration,
) -> anyhow::Result<CreatedToken> {
    control.send(routes::CreateToken::request(&AccessTokenRequest {
        label,
        grants,
        expires_s: lifetime.as_secs(),
    }))
}

fn valid_tokens(control: &Control) -> anyhow::Result<Vec<AccessTokenView>> {
    let tokens = control.send(routes::ListTokens::request())?;
    Ok(tokens.into_iter().filter(|token| token.state == Validity::Valid).collect())
}

impl Token {
    pub fn run(self, node: &Node) -> anyhow::Result<()> {
        let control = || node.control();
        match self {
            Self::Keys => {
                let token = velo_context::login::parse_token(&crate::prompt::access_token()?)?;
                let secret = Secret::find(&token).context("this is no access token")?;
                let (access_key, secret_key) = (secret.id().access_key(), secret.verifier().s3_secret_key());
                let result = json!({ "ok": true, "s3_access_key": access_key, "s3_secret_key": secret_key });
                node.output.result(&result, || {
                    format!("AWS_ACCESS_KEY_ID={access_key}\nAWS_SECRET_ACCESS_KEY={secret_key}")
                })
            }
            Self::Create(Create { label, rights: Rights { observe, read, write, administer }, expires }) => {
                let rights = [Right::Observe, Right::Read, Right::Write, Right::Administer];
                let scopes = rights.into_iter().zip([observe, read, write, administer]);
                let grants =
                    scopes.flat_map(|(right, scopes)| scopes.into_iter().map(move |on| Grant { right, on }));
                let earlier = valid_tokens(&control()?)?;
                let created = create(&control()?, label, grants.collect(), expires)?;
                if let Some(other) = earlier.iter().find(|other| other.label == created.view.label) {
                    node.output.warn(format!(
                        "the token {} has this label too, so `velo token revoke` needs an id",
                        other.id
                    ));
                }
                let (view, mut result) = (&created.view, serde_json::to_value(&created)?);
                result["ok"] = true.into();
                // Standard error often ends in a log, so it gets no secret.
                node.output.note(format!(
                    "Created the token `{}` ({}) until {} UTC, with the rights: {}\nIt is shown only now.",
                    view.label,
                    view.id,
                    output::date(view.expires_ms),
                    format_rights(&view.grants),
                ));
                node.output.result(&result, || {
                    match std::io::IsTerminal::is_terminal(&std::io::stdout()) && !node.output.quiet {
                        true => format!(
                            "VELO_ACCESS_TOKEN={}\nAWS_ACCESS_KEY_ID={}\nAWS_SECRET_ACCESS_KEY={}",
                            created.token, created.s3_access_key, created.s3_secret_key
                        ),
                        false => created.token.clone(),
                    }
                })
            }
            Self::Ls { all } => {
                let mut tokens = control()?.send(routes::ListTokens::request())?;
                tokens.retain(|token| all || token.state == Validity::Valid);
                node.output.result(&json!({ "ok": true, "tokens": tokens }), || format_tokens(&tokens))
            }
            Self::Revoke { token } => {
                let token = Secret::find(&token).map_or(token, |secret| secret.id().to_string());
                let control = control()?;
                let mut ended = valid_tokens(&control)?;
                let revoked = control.send(routes::RevokeToken::request(&token))?;
                // The caller's own token may be among them.
                let remaining = valid_tokens(&control).unwrap_or_else(|_| ended.clone());
                ended.retain(|token| {
                    token.id != revoked.view.id && remaining.iter().all(|other| other.id != token.id)
                });
                if !ended.is_empty() {
                    let labels = output::name_list(ended.iter().map(|token| token.label.as_str()));
                    node.output.note(format!("The tokens that it had created have ended too: {labels}."));
                }
                if !revoked.unreached.is_empty() {
                    let nodes = output::name_list(revoked.unreached.iter().map(String::as_str));
                    node.output.warn(format!(
                        "not confirmed by {nodes}: a node accepts the token until it has contact again"
                    ));
                }
                let result = json!({ "ok": true, "revoked": revoked.view, "unreached": revoked.unreached });
                node.output.result(&result, || {
                    format!("Revoked the token `{}` ({}).", revoked.view.label, revoked.view.id)
                })
            }
        }
    }
}

fn format_tokens(tokens: &[AccessTokenView]) -> String {
    if tokens.is_empty() {
        return "There are no valid tokens: `velo token create` makes one.".to_owned();
    }
    let row = |token: &AccessTokenView| {
        let end = match token.state {
            Validity::Valid => output::date(token.expires_ms),
            Validity::Expired => "expired".to_owned(),
            Validity::Revoked => "revoked".to_owned(),
        };
        vec![token.label.clone(), token.id.clone(), end, token.creator.clone(), format_rights(&token.grants)]
    };
    output::table(
        &["label", "id", "expires (UTC)", "created by", "rights"],
        &[],
        &Vec::from_iter(tokens.iter().map(row)),
    )
}
