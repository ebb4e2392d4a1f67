//! Access tokens.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
pub use velo_peers::access::{Grant, Right, Scope, Validity};

/// Request of `POST /v1/tokens`.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct AccessTokenRequest {
    /// The name in listings and in the audit log.
    pub label: String,
    /// The rights.
    pub grants: Vec<Grant>,
    /// The lifetime. It ends no later than that of the caller's token.
    pub expires_s: u64,
}

/// An access token without its secrets.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct AccessTokenView {
    /// Its id.
    pub id: String,
    /// Its label.
    pub label: String,
    /// Its rights.
    pub grants: Vec<Grant>,
    /// The token or local user that created it.
    pub creator: String,
    /// The time of its creation.
    pub created_ms: u64,
    /// The end of its validity.
    pub expires_ms: u64,
    /// `valid`, `expired` or `revoked`.
    pub state: Validity,
}

/// Response of `POST /v1/tokens`. No later response has these secrets.
#[derive(Clone, Serialize, Deserialize, JsonSchema)]
pub struct CreatedToken {
    /// The description.
    #[serde(flatten)]
    pub view: AccessTokenView,
    /// The bearer token, and the password for Git.
    pub token: String,
    /// The access key for S3 clients.
    pub s3_access_key: String,
    /// The secret key for S3 clients.
    pub s3_secret_key: String,
}

/// Response of `DELETE /v1/tokens/ID`.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct RevokedToken {
    /// The description.
    #[serde(flatten)]
    pub view: AccessTokenView,
    /// The names of the members that have not confirmed it.
    pub unreached: Vec<String>,
}

/// An entry of `GET /v1/routes`.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct RouteView {
    /// The method.
    pub method: String,
    /// The path, with its parameters in braces.
    pub path: String,
    /// The right that a token needs, or `None` for a public route.
    pub right: Option<Right>,
    /// Whether the token needs it on all names. Otherwise it needs it on the subject of the request.
    pub on_all: bool,
}
