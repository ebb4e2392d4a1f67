//! Tells the keys that a profile has for Velo's S3 endpoint from those for the service that the node reads.
//!
//! The node shares its profile with the user's programs, which may read through Velo. Trying a key would not
//! decide this, because S3 refuses a HEAD request without a reason.

use velo_peers::access::TokenId;

/// The beginnings of the access keys that AWS issues.
const AWS_KEY_PREFIXES: [&str; 2] = ["AKIA", "ASIA"];

/// The two services for which a profile's keys may be meant.
#[derive(Debug, Default)]
pub(crate) struct Audiences {
    /// The endpoint from which the node reads. `None` for AWS.
    pub(crate) upstream: Option<String>,
    /// The access keys of the node's own endpoint.
    pub(crate) own_keys: Vec<String>,
}

impl Audiences {
    /// Whether an access key is meant for Velo. `endpoint` is that of its profile.
    pub(super) fn is_for_velo(&self, key: &str, endpoint: Option<&str>) -> bool {
        if AWS_KEY_PREFIXES.iter().any(|prefix| key.starts_with(prefix)) {
            return false;
        }
        let is_known = self.own_keys.iter().any(|own| own == key) || TokenId::from_access_key(key).is_some();
        match self.upstream.as_deref().map(|url| url.trim_end_matches('/')) {
            // With `s3.any_signature`, clients make up their keys.
            None => is_known || endpoint.is_some(),
            // Another service may have the same keys as Velo.
            Some(upstream) => is_known && endpoint.is_some_and(|url| url.trim_end_matches('/') != upstream),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_that_may_be_those_of_the_upstream_are_not_for_velo() {
        let node = Some("http://localhost:7445");
        let minio = Some("http://minio.test");
        for (upstream, key, endpoint, expected) in [
            (None, "velo", None, true),
            (None, "VELO0123456789ABCDEF", None, true),
            (None, "any", node, true),
            (None, "AKIAEXAMPLE", node, false),
            (minio, "velo", node, true),
            (minio, "velo", Some("http://minio.test/"), false),
            (minio, "velo", None, false),
            (minio, "any", node, false),
        ] {
            let audiences =
                Audiences { upstream: upstream.map(str::to_owned), own_keys: vec!["velo".into()] };
            assert_eq!(audiences.is_for_velo(key, endpoint), expected, "{upstream:?} {key} {endpoint:?}");
        }
    }
}
