//! Handlers for access tokens. A token can create, list and revoke only tokens within what it administers.

use axum::Json;
use axum::http::StatusCode;
use velo_api::{AccessTokenRequest, AccessTokenView, CreatedToken, RevokedToken, routes};
use velo_peers::access::{Grant, Secret, Token, TokenId, Validity};
use velo_peers::table::Schema as _;
use velo_runtime::now_ms;

use super::handler::{Input, JsonResult};
use super::{ApiError, App};

/// The longest lifetime: ten years.
const MAX_LIFETIME_S: u64 = 3653 * 24 * 3600;

fn view(id: TokenId, token: &Token, state: Validity) -> AccessTokenView {
    let Token { label, grants, creator, created_ms, expires_ms, .. } = token.clone();
    AccessTokenView { id: id.to_string(), label, grants, creator, created_ms, expires_ms, state }
}

fn administers(app: &App, grants: &[Grant]) -> bool {
    app.caller.token().is_none_or(|own| own.administers(grants))
}

fn administered(app: &App) -> Vec<(TokenId, Token, Validity)> {
    let mut tokens = app.services.access.tokens.list();
    tokens.retain(|(_, token, _)| administers(app, &token.grants));
    tokens.sort_by_key(|(_, token, _)| token.created_ms);
    tokens
}

pub(super) async fn own(app: App, _: Input<routes::GetOwnToken>) -> Json<Option<AccessTokenView>> {
    Json(app.caller.token_id().zip(app.caller.token()).map(|(id, token)| view(id, token, Validity::Valid)))
}

pub(super) async fn list(app: App, _: Input<routes::ListTokens>) -> Json<Vec<AccessTokenView>> {
    Json(administered(&app).iter().map(|(id, token, state)| view(*id, token, *state)).collect())
}

pub(super) async fn create(
    app: App,
    Input { body: request, .. }: Input<routes::CreateToken>,
) -> JsonResult<CreatedToken> {
    let (AccessTokenRequest { label, grants, expires_s }, caller) = (request, &app.caller);
    if !(1..=MAX_LIFETIME_S).contains(&expires_s) {
        return Err(ApiError::invalid("a token expires after 1 second to 10 years"));
    }
    if let Some(grant) = grants.iter().find(|grant| !administers(&app, std::slice::from_ref(grant))) {
        return Err(caller.refuse(format_args!("administer `{}`", grant.on)));
    }
    let mut bytes = [0; 32];
    getrandom::fill(&mut bytes)
        .map_err(|error| ApiError::new(StatusCode::INTERNAL_SERVER_ERROR, "io", error))?;
    let (secret, created_ms, parent) = (Secret::from_bytes(bytes), now_ms(), caller.token());
    let token = Token {
        label: label.trim().to_owned(),
        grants,
        creator: caller.who(),
        ancestors: parent
            .iter()
            .flat_map(|parent| parent.ancestors.clone())
            .chain(caller.token_id())
            .collect(),
        created_ms,
        expires_ms: (created_ms + expires_s * 1000).min(parent.map_or(u64::MAX, |parent| parent.expires_ms)),
        is_revoked: false,
        verifier: secret.verifier(),
    };
    token.validate().map_err(ApiError::invalid)?;
    let rights = Vec::from_iter(token.grants.iter().map(|grant| format!("{} {}", grant.right, grant.on)));
    caller.add_detail(format_args!("token {} ({}): {}", token.label, secret.id(), rights.join(", ")));
    let created = CreatedToken {
        view: view(secret.id(), &token, Validity::Valid),
        token: secret.reveal(),
        s3_access_key: secret.id().access_key(),
        s3_secret_key: token.verifier.s3_secret_key(),
    };
    app.services.access.tokens.create(secret.id(), token).await?;
    Ok(Json(created))
}

/// Takes an id, an S3 access key, a label or the token itself.
pub(super) async fn revoke(
    app: App,
    Input { path: text, .. }: Input<routes::RevokeToken>,
) -> JsonResult<RevokedToken> {
    let given = Secret::find(&text)
        .map(|secret| secret.id())
        .or(TokenId::parse(&text))
        .or(TokenId::from_access_key(&text));
    let mut matches = administered(&app);
    matches.retain(|(id, token, _)| Some(*id) == given || token.label == text);
    if matches.iter().any(|(.., state)| *state == Validity::Valid) {
        matches.retain(|(.., state)| *state == Validity::Valid);
        if matches.len() > 1 {
            let ids = Vec::from_iter(matches.iter().map(|(id, ..)| id.to_string()));
            let reason =
                format!("several tokens have the label `{text}`: give one of the ids {}", ids.join(", "));
            return Err(ApiError::new(StatusCode::CONFLICT, "ambiguous", reason));
        }
    }
    let absent = || {
        ApiError::not_found(format!(
            "there is no token `{}`: `velo token ls` lists them",
            Secret::redact(&text)
        ))
    };
    let (id, token, _) = matches.pop().ok_or_else(absent)?;
    app.caller.add_detail(format_args!("token {} ({id})", token.label));
    let view = view(id, &token, Validity::Revoked);
    let unreached = app.services.access.tokens.revoke(id, token).await?;
    Ok(Json(RevokedToken {
        view,
        unreached: unreached.iter().map(|node| app.services.cluster.name_of(node)).collect(),
    }))
}
