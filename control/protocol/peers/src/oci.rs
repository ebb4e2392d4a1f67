//! The syntax of container registries: image references, request paths and authentication challenges.
//!
//! Source: OCI Distribution Specification 1.1, and RFC 9110, section 11.6.1. Parsed values contain only
//! characters that are literal in a URL.

use std::fmt;

use crate::mirror::Checksum;

/// The registry of names without one.
pub const DOCKER_HUB: &str = "docker.io";
/// Prefix that marks an OAuth refresh token in the place of an `Authorization` header.
pub const IDENTITY_SCHEME: &str = "Identity ";

/// Parses `sha256:HEX` or `sha512:HEX`.
pub fn parse_digest(text: &str) -> Option<Checksum> {
    let (algorithm, digits) = text.split_once(':').filter(|(algorithm, _)| *algorithm != "sha1")?;
    Checksum::from_hex(algorithm, digits).filter(|digest| digest.to_string() == text)
}

/// Returns whether `text` is `HOST` or `HOST:PORT` in lower case.
pub fn is_registry(text: &str) -> bool {
    let is_port = |port: &str| !port.starts_with('+') && port.parse::<u16>().is_ok();
    let host = text.rsplit_once(':').filter(|(_, port)| is_port(port)).map_or(text, |(host, _)| host);
    match host.strip_prefix('[').and_then(|host| host.strip_suffix(']')) {
        Some(address) => address.parse::<std::net::Ipv6Addr>().is_ok(),
        None => host.len() <= 253 && host.split('.').all(is_component),
    }
}

fn is_component(text: &str) -> bool {
    let is_alphanumeric = |c: char| c.is_ascii_lowercase() || c.is_ascii_digit();
    text.starts_with(is_alphanumeric)
        && text.ends_with(is_alphanumeric)
        && text.chars().all(|c| is_alphanumeric(c) || matches!(c, '.' | '_' | '-'))
}

/// A repository of a registry.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Repository {
    /// `HOST` or `HOST:PORT`.
    pub registry: String,
    /// The name in that registry.
    pub name: String,
}

impl Repository {
    /// Validates both parts, and resolves the aliases and short names of Docker Hub.
    pub fn new(registry: &str, name: &str) -> Option<Self> {
        let registry = canonical_registry(registry);
        let prefix = if registry == DOCKER_HUB && !name.contains('/') { "library/" } else { "" };
        (is_registry(&registry) && name.len() <= 255 && name.split('/').all(is_component))
            .then(|| Self { registry, name: format!("{prefix}{name}") })
    }

    /// Parses `[REGISTRY/]NAME`. A registry is `localhost`, or contains a dot or a port.
    ///
    /// `HOST__PORT` stands for `HOST:PORT`, because clients allow no colon in the path of a mirror.
    pub fn parse(text: &str) -> Option<Self> {
        let is_host = |host: &str| {
            host == "localhost" || host.contains(['.', ':']) && is_registry(&host.to_lowercase())
        };
        match text.split_once('/').map(|(first, name)| (first.replace("__", ":"), name)) {
            Some((registry, name)) if is_host(&registry) => Self::new(&registry, name),
            _ => Self::new(DOCKER_HUB, text),
        }
    }
}

/// Returns the usual name of a registry.
pub fn canonical_registry(registry: &str) -> String {
    match &*registry.to_ascii_lowercase() {
        "index.docker.io" | "registry-1.docker.io" => DOCKER_HUB.to_owned(),
        other => other.to_owned(),
    }
}

/// The identifier of a manifest in a repository.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Reference {
    /// A mutable name.
    Tag(String),
    /// The digest of the manifest.
    Digest(Checksum),
}

impl Reference {
    fn tag(text: &str) -> Option<Self> {
        let is_word = |c: char| c.is_ascii_alphanumeric() || c == '_';
        let is_valid =
            text.starts_with(is_word) && text.chars().all(|c| is_word(c) || matches!(c, '.' | '-'));
        (is_valid && text.len() <= 128).then(|| Self::Tag(text.to_owned()))
    }
}

impl fmt::Display for Reference {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Tag(tag) => tag.fmt(formatter),
            Self::Digest(digest) => digest.fmt(formatter),
        }
    }
}

/// `oci://[REGISTRY/]NAME[:TAG][@DIGEST][?platform=OS/ARCH[/VARIANT]][&format=files|layout]`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ImageUrl {
    /// The repository.
    pub repository: Repository,
    /// The digest, else the tag, else `latest`.
    pub reference: Reference,
    /// The platform to choose from an index, or `all`.
    pub platform: Option<String>,
    /// Whether the URL means the manifests and packed layers, and not the files in them.
    pub is_layout: Option<bool>,
}

impl ImageUrl {
    /// Returns `None` for other schemes and for invalid URLs.
    pub fn parse(url: &str) -> Option<Self> {
        let rest = url.strip_prefix("oci://")?;
        let (rest, query) = rest.split_once('?').unwrap_or((rest, ""));
        let (rest, digest) = match rest.split_once('@') {
            Some((rest, digest)) => (rest, Some(Reference::Digest(parse_digest(digest)?))),
            None => (rest, None),
        };
        let (name, tag) =
            rest.rsplit_once(':').filter(|(_, tag)| !tag.contains('/')).unwrap_or((rest, "latest"));
        let repository = Repository::parse(name)?;
        let reference = digest.unwrap_or(Reference::tag(tag)?);
        let mut parsed = Self { repository, reference, platform: None, is_layout: None };
        for parameter in query.split('&').filter(|parameter| !parameter.is_empty()) {
            match parameter.split_once('=')? {
                ("platform", platform) if platform.split('/').all(is_component) => {
                    parsed.platform = Some(platform.to_owned())
                }
                ("format", format @ ("files" | "layout")) => parsed.is_layout = Some(format == "layout"),
                _ => return None,
            }
        }
        Some(parsed)
    }

    /// Makes `format=layout` the default of an image URL, which is the form that container runtimes pull.
    /// Returns other text unchanged.
    pub fn prefer_layout(url: &str) -> String {
        match Self::parse(url) {
            Some(Self { is_layout: None, .. }) => {
                format!("{url}{}format=layout", if url.contains('?') { '&' } else { '?' })
            }
            _ => url.to_owned(),
        }
    }
}

/// A readable item of a repository.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Resource {
    /// A manifest or an index.
    Manifest(Reference),
    /// A layer or a configuration.
    Blob(Checksum),
    /// The manifests that refer to a manifest.
    Referrers(Checksum),
    /// The list of tags.
    Tags,
}

/// Formats the part of the path after the repository.
impl fmt::Display for Resource {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Manifest(reference) => write!(formatter, "manifests/{reference}"),
            Self::Blob(digest) => write!(formatter, "blobs/{digest}"),
            Self::Referrers(digest) => write!(formatter, "referrers/{digest}"),
            Self::Tags => formatter.write_str("tags/list"),
        }
    }
}

/// The path of a request: `/v2/NAME/RESOURCE`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Route {
    /// The name, which [`Repository`] validates.
    pub name: String,
    /// The item.
    pub resource: Resource,
}

impl Route {
    /// Parses a path that is already percent-decoded.
    pub fn parse(path: &str) -> Option<Self> {
        let (rest, last) = path.strip_prefix("/v2/")?.rsplit_once('/')?;
        let (name, kind) = rest.rsplit_once('/')?;
        let resource = match (kind, parse_digest(last)) {
            ("manifests", Some(digest)) => Resource::Manifest(Reference::Digest(digest)),
            ("manifests", None) => Resource::Manifest(Reference::tag(last)?),
            ("blobs", Some(digest)) => Resource::Blob(digest),
            ("referrers", Some(digest)) => Resource::Referrers(digest),
            ("tags", None) if last == "list" => Resource::Tags,
            _ => return None,
        };
        Some(Self { name: name.to_owned(), resource })
    }
}

/// The parameters of a `WWW-Authenticate: Bearer` header.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Challenge(Vec<(String, String)>);

impl Challenge {
    /// Returns `None` for another scheme, or an unterminated string.
    pub fn parse_bearer(header: &str) -> Option<Self> {
        let (_, mut rest) =
            header.split_once(' ').filter(|(scheme, _)| scheme.eq_ignore_ascii_case("bearer"))?;
        let mut parameters = Vec::new();
        while let Some((name, after)) = rest.split_once('=') {
            let mut value = String::new();
            if let Some(quoted) = after.trim_start().strip_prefix('"') {
                let mut characters = quoted.chars();
                loop {
                    match characters.next()? {
                        '"' => break,
                        '\\' => value.push(characters.next()?),
                        other => value.push(other),
                    }
                }
                rest = characters.as_str();
            } else {
                let (token, after) = after.split_once(',').unwrap_or((after, ""));
                (value, rest) = (token.trim().to_owned(), after);
            }
            parameters.push((name.trim_matches([' ', '\t', ',']).to_ascii_lowercase(), value));
        }
        Some(Self(parameters))
    }

    /// Returns a parameter by its lower-case name.
    pub fn get(&self, name: &str) -> Option<&str> {
        self.0.iter().find(|(candidate, _)| candidate == name).map(|(_, value)| value.as_str())
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn urls_follow_the_conventions_of_docker() {
        let digest = Checksum::of(b"");
        for (url, expected) in [
            ("oci://alpine", "docker.io library/alpine latest"),
            ("oci://index.docker.io/a/b:1.0", "docker.io a/b 1.0"),
            ("oci://my__org/b", "docker.io my__org/b latest"),
            ("oci://localhost:5000/a", "localhost:5000 a latest"),
            ("oci://host__5000/a", "host:5000 a latest"),
            ("oci://[::1]:5000/a:V1?platform=linux/arm/v7&format=layout", "[::1]:5000 a V1"),
            (&format!("oci://ghcr.io/a/b:v1@{digest}"), &format!("ghcr.io a/b {digest}")),
        ] {
            let ImageUrl { repository, reference, .. } = ImageUrl::parse(url).expect(url);
            assert_eq!(format!("{} {} {reference}", repository.registry, repository.name), expected);
        }
        for rest in
            ["", "a.io/../b", "a.io//b", "a.io/B", "a:..", "a@sha256:00", "u:p@a.io/b", "a?x=1", "a#b"]
        {
            assert_eq!(ImageUrl::parse(&format!("oci://{rest}")), None, "{rest}");
        }
    }

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: prop::test_runner::RngSeed::Fixed(1), ..ProptestConfig::default() })]

        #[test]
        fn parsed_routes_stay_in_their_repository(path in "/v2/([ab]{1,3}[./_:%?@é]{0,2}){1,3}/manifests/[ab./?]{1,3}") {
            if let Some(Route { name, resource }) = Route::parse(&path) {
                prop_assert_eq!(format!("/v2/{name}/{resource}"), path);
                if let Some(Repository { registry, name }) = Repository::parse(&name) {
                    let url = format!("{registry}/{name}/{resource}");
                    prop_assert!(!url.contains(['%', '?', '@', 'é']) && !url.contains("/.") && !url.contains("//"));
                }
            }
        }

        #[test]
        fn quoted_parameters_round_trip(realm in "[a,= \"\\\\é]{0,9}") {
            let quoted = realm.replace('\\', "\\\\").replace('"', "\\\"");
            let challenge = Challenge::parse_bearer(&format!("bearer a=b, Realm=\"{quoted}\",scope=c")).expect("valid");
            prop_assert_eq!([challenge.get("realm"), challenge.get("scope")], [Some(&*realm), Some("c")]);
        }
    }
}
