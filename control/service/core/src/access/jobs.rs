//! Finds the access token that a job's OpenID Connect token stands for. Nothing is stored for a job.

use std::sync::Arc;

use jsonwebtoken::errors::ErrorKind;
use jsonwebtoken::{Algorithm, Validation};
use serde_json::Value;
use velo_peers::access::{TokenId, Trust};
use velo_runtime::boxed;

use super::issuers::{self, IssuerError, Issuers};
use super::tokens::Tokens;

/// The difference between the clocks of an issuer and a node that is tolerated.
const LEEWAY_S: u64 = 30;

/// The reason for refusing a job's token.
#[derive(Debug, thiserror::Error)]
pub enum JobError {
    /// It is meant for another service.
    #[error(
        "this cluster does not trust the issuer {0} with the audience {1}: compare them with `velo token ls`"
    )]
    Foreign(Value, Value),
    /// No mapping has its claims.
    #[error(
        "this cluster gives no rights to the subject {0}: compare its claims with the conditions in `velo token ls`, or add it with `velo token trust`"
    )]
    Unmapped(Value),
    /// Its time is over.
    #[error(
        "the job's token has expired: request a new one. VELO_ACCESS_TOKEN_FILE follows a file that is renewed"
    )]
    Expired,
    /// Its time has not begun.
    #[error("the job's token is not valid yet: check the clocks of the issuer and the node")]
    Early,
    /// It is damaged, or its key was withdrawn.
    #[error(
        "the job's token has no expiry, or no signature by a present key of its issuer: request a new one"
    )]
    Invalid,
    /// It cannot be checked now.
    #[error(transparent)]
    Issuer(#[from] IssuerError),
}

/// Checks the tokens of jobs.
pub struct Jobs {
    tokens: Arc<Tokens>,
    issuers: Issuers,
}

fn is_addressed(trust: &Trust, claims: &Value) -> bool {
    let audiences = claims["aud"].as_array().map_or(std::slice::from_ref(&claims["aud"]), Vec::as_slice);
    claims["iss"]
        .as_str()
        .is_some_and(|issuer| issuer.trim_end_matches('/') == trust.issuer.trim_end_matches('/'))
        && audiences.iter().any(|audience| *audience == *trust.audience)
}

fn claim(claims: &Value, path: &[&str]) -> Option<String> {
    match path.iter().try_fold(claims, |value, name| value.get(name))? {
        Value::String(text) => Some(text.clone()),
        value @ (Value::Bool(_) | Value::Number(_)) => Some(value.to_string()),
        _ => None,
    }
}

impl Jobs {
    pub(super) fn new(tokens: Arc<Tokens>) -> Self {
        Self { tokens, issuers: Issuers::default() }
    }

    /// Fails unless this node can read the keys of an issuer.
    #[boxed]
    pub async fn check_issuer(&self, trust: &Trust) -> Result<(), IssuerError> {
        issuers::fetch(trust).await.map(drop)
    }

    /// Returns the mapping of a job's token, and its subject. Of several valid ones, that with the most conditions
    /// applies, and then the newest.
    #[boxed]
    pub async fn identify(&self, jwt: &str) -> Result<(TokenId, String), JobError> {
        let claims: Value = jsonwebtoken::dangerous::insecure_decode_claims(jwt).unwrap_or_default();
        self.tokens.wait_until_current().await;
        let mut mappings =
            Vec::from_iter(self.tokens.terms.lock().iter().filter_map(|(id, terms, version)| {
                Some((
                    *id,
                    terms.trust.as_ref().filter(|trust| is_addressed(trust, &claims))?.clone(),
                    version,
                ))
            }));
        if mappings.is_empty() {
            return Err(JobError::Foreign(claims["iss"].clone(), claims["aud"].clone()));
        }
        mappings.retain(|(_, trust, _)| {
            trust.conditions.iter().all(|condition| condition.is_met(|path| claim(&claims, path)))
        });
        let best = mappings
            .into_iter()
            .max_by_key(|(id, trust, version)| (self.tokens.is_valid(*id), trust.conditions.len(), *version));
        let (id, trust, _) = best.ok_or_else(|| JobError::Unmapped(claims["sub"].clone()))?;
        self.verify(&trust, jwt).await?;
        Ok((id, claim(&claims, &["sub"]).unwrap_or_default()))
    }

    async fn verify(&self, trust: &Trust, jwt: &str) -> Result<(), JobError> {
        let header = jsonwebtoken::decode_header(jwt).map_err(|_| JobError::Invalid)?;
        // A published symmetric key proves nothing.
        if matches!(header.alg, Algorithm::HS256 | Algorithm::HS384 | Algorithm::HS512) {
            return Err(JobError::Invalid);
        }
        let mut validation = Validation::new(header.alg);
        validation.set_audience(&[&trust.audience]);
        validation.set_required_spec_claims(&["exp", "aud"]);
        validation.validate_nbf = true;
        validation.leeway = LEEWAY_S;
        for key in self.issuers.keys(trust, header.kid.as_ref()).await? {
            match jsonwebtoken::decode::<Value>(jwt, &key, &validation)
                .map_err(jsonwebtoken::errors::Error::into_kind)
            {
                Ok(_) => return Ok(()),
                Err(ErrorKind::ExpiredSignature) => return Err(JobError::Expired),
                Err(ErrorKind::ImmatureSignature) => return Err(JobError::Early),
                Err(_) => {}
            }
        }
        Err(JobError::Invalid)
    }
}
