//! Turns the chart's value `teams` into access tokens, quotas and policies, and gives each team the API's certificate.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use anyhow::Context as _;
use serde::Deserialize;
use serde_json::{Value, json};
use velo_api::{
    AccessTokenRequest, AccessTokenView, Condition, Grant, PrefixPut, Right, RolloutTargets, Scope, Trust,
    routes,
};
use velo_context::control::Control;
use velo_order::Order as _;
use velo_peers::access::CHART_LABEL_PREFIX as LABEL_PREFIX;

use super::api::{Api, collection};
use super::events::{self, Severity};
use super::rights::{AUDIENCE, pod_trust, subject};

const MAX_LABEL_CHARS: usize = 64;
const TOKEN_LIFETIME_S: u64 = 3650 * 24 * 3600;
/// Interval at which unchanged values are applied again.
const REPAIR_INTERVAL: Duration = Duration::from_mins(5);

/// The content of the chart's ConfigMap.
#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Settings {
    /// Each is parsed alone, so that a wrong one does not affect the others.
    teams: BTreeMap<String, Value>,
    host_names: Vec<String>,
    /// The ConfigMap in the namespace of each team.
    client_config_map: String,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Scopes {
    read: Vec<Scope>,
    write: Vec<Scope>,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Team {
    #[serde(flatten)]
    scopes: Scopes,
    quota_bytes: Option<u64>,
    copies: Option<u16>,
    service_accounts: BTreeMap<String, Scopes>,
}

impl Team {
    /// Returns the tokens of the accounts, and then that of the namespace, which would apply to them meanwhile.
    fn tokens(&self, namespace: &str, issuer: &str) -> anyhow::Result<Vec<AccessTokenRequest>> {
        let own: Scope = namespace.parse()?;
        let request = |account: Option<&str>, scopes: &Scopes| {
            let mut grants =
                vec![Grant { right: account.map_or(Right::Write, |_| Right::Observe), on: own.clone() }];
            for (right, scopes) in [(Right::Read, &scopes.read), (Right::Write, &scopes.write)] {
                grants.extend(scopes.iter().map(|on| Grant { right, on: on.clone() }));
            }
            let mut conditions = vec![Condition::Namespace(namespace.to_owned())];
            conditions.extend(account.map(|account| Condition::Subject(subject(namespace, account))));
            let label = format!(
                "{LABEL_PREFIX}{namespace}{}",
                account.map(|name| format!("/{name}")).unwrap_or_default()
            );
            let trust = Trust {
                issuer: issuer.to_owned(),
                audience: AUDIENCE.to_owned(),
                conditions,
                keys_url: Some(Trust::IN_CLUSTER_KEYS.to_owned()),
                certificates: None,
            };
            AccessTokenRequest {
                label: format!("{label:.MAX_LABEL_CHARS$}"),
                grants,
                expires_s: TOKEN_LIFETIME_S,
                shares: Vec::new(),
                trust: Some(trust),
            }
        };
        let accounts = self.service_accounts.iter().map(|(name, scopes)| request(Some(name), scopes));
        Ok(accounts.chain([request(None, &self.scopes)]).collect())
    }

    /// Sets the quota and the policy. Without values, those of the operator stay.
    fn set_limits(&self, control: &Control, namespace: &str) -> anyhow::Result<()> {
        if let Some(wanted) = self.quota_bytes {
            let prefixes = control.send(routes::ListPrefixes::request())?;
            let present =
                prefixes.iter().find(|view| view.prefix == namespace).and_then(|view| view.quota_bytes);
            if present.unwrap_or(0) != wanted {
                control.send(routes::SetPrefix::request(
                    namespace,
                    &PrefixPut { quota_bytes: Some(wanted), immutable: None },
                ))?;
            }
        }
        // A write then returns only when a permanent node has it, wherever the pod runs.
        let names = format!("{namespace}/*");
        let present =
            control.send(routes::ListRollouts::request())?.into_iter().find(|policy| policy.name == names);
        if present.is_none_or(|policy| self.copies.is_some_and(|copies| policy.targets.ack != Some(copies))) {
            let copies = self.copies.unwrap_or(1);
            control.send(routes::SetRollout::request(
                &names,
                &RolloutTargets { copies, ack: Some(copies), ..Default::default() },
            ))?;
        }
        Ok(())
    }
}

/// Makes `present`, the tokens of a namespace, equal to the wanted ones.
fn set_tokens(
    control: &Control,
    present: &[AccessTokenView],
    wanted: &[AccessTokenRequest],
) -> anyhow::Result<()> {
    let is_same = |token: &AccessTokenView, request: &AccessTokenRequest| {
        token.trust == request.trust && token.grants == request.grants
    };
    for request in wanted.iter().filter(|request| !present.iter().any(|token| is_same(token, request))) {
        control.send(routes::CreateToken::request(request))?;
    }
    let mut surplus =
        Vec::from_iter(present.iter().filter(|token| !wanted.iter().any(|request| is_same(token, request))));
    // An account must not fall back to the token of a namespace that is being removed.
    surplus.order_by_key(|token| pod_trust(token).map(|trust| trust.conditions.len()));
    surplus.iter().try_for_each(|token| control.send(routes::RevokeToken::request(&token.id)).map(drop))
}

/// Returns the tokens that the chart owns, by their namespaces.
fn owned_tokens(control: &Control) -> anyhow::Result<BTreeMap<String, Vec<AccessTokenView>>> {
    let mut owned = BTreeMap::<_, Vec<_>>::new();
    for token in control.send(routes::ListTokens::request())? {
        if token.label.starts_with(LABEL_PREFIX)
            && let Some(Condition::Namespace(namespace)) =
                pod_trust(&token).and_then(|trust| trust.conditions.first())
        {
            owned.entry(namespace.clone()).or_default().push(token);
        }
    }
    Ok(owned)
}

/// Applies the settings. A team that fails keeps its earlier rights.
fn apply(control: &Control, api: &Api, secret: &str, settings: &Settings) -> anyhow::Result<()> {
    let owned = owned_tokens(control)?;
    for (_, tokens) in owned.iter().filter(|(namespace, _)| !settings.teams.contains_key(*namespace)) {
        set_tokens(control, tokens, &[])?;
    }
    if settings.teams.is_empty() {
        return Ok(());
    }
    let certificate = super::certificate::publish(api, secret, &settings.host_names)?;
    let discovery = api
        .get("/.well-known", "openid-configuration")
        .context("cannot find the issuer of the pods' tokens")?;
    let issuer = discovery["issuer"].as_str().unwrap_or_default();
    let apply_team = |namespace: &str, values: &Value| {
        let team = Team::deserialize(values)?;
        team.set_limits(control, namespace)?;
        set_tokens(
            control,
            owned.get(namespace).map_or(&[], Vec::as_slice),
            &team.tokens(namespace, issuer)?,
        )?;
        // This comes last, because a pod does not start without it.
        let patch = json!({ "data": { "ca.crt": certificate } });
        api.patch(&collection(namespace, "configmaps"), &settings.client_config_map, &patch).map(drop)
    };
    let mut result = Ok(());
    for (namespace, values) in &settings.teams {
        result = result.and(apply_team(namespace, values).with_context(|| format!("teams.{namespace}")));
    }
    result
}

/// The controller of the teams.
#[derive(Default)]
pub(crate) struct Teams {
    applied: Option<(Value, Instant)>,
    reported: Option<String>,
}

impl Teams {
    /// Applies the ConfigMap `name` if it has changed. A failure is also an event of that ConfigMap.
    pub(crate) fn reconcile(
        &mut self,
        control: &Control,
        api: &Api,
        name: &str,
        secret: &str,
    ) -> anyhow::Result<()> {
        let map = api.get(&collection(&api.namespace, "configmaps"), name)?;
        if self
            .applied
            .as_ref()
            .is_some_and(|(applied, at)| *applied == map && at.elapsed() < REPAIR_INTERVAL)
        {
            return Ok(());
        }
        let settings = serde_json::from_str(map["data"]["teams.json"].as_str().unwrap_or_default())?;
        let result = apply(control, api, secret, &settings);
        let failure = result.as_ref().err().map(|error| format!("{error:#}"));
        if failure != self.reported {
            let object = json!({
                "apiVersion": "v1", "kind": "ConfigMap", "namespace": api.namespace, "name": name, "uid": map["metadata"]["uid"],
            });
            // The log has the failure too.
            let _ = match &failure {
                Some(message) => events::create(api, &object, Severity::Warning, "TeamFailed", message),
                None => events::create(
                    api,
                    &object,
                    Severity::Normal,
                    "TeamsApplied",
                    "all teams have their rights",
                ),
            };
        }
        self.reported = failure;
        self.applied = result.is_ok().then(|| (map, Instant::now()));
        result
    }
}
