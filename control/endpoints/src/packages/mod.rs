//! The package mirror: Python's simple index, the npm registry and cargo's sparse index on one port.
//!
//! The first segment of a path selects a configured upstream. Each protocol maps the rest to an index
//! document, or to a file in one. [`velo_upstream::mirror`] fetches, verifies and stores both.
//!
//! **Invariant:** a file is served only if it is listed in an index that upstream gave to this caller. Its URL
//! and digest come from that index, never from the request.

mod crates;
mod listing;
mod npm;
mod pypi;
mod request;
mod simple;

use std::sync::Arc;

use anyhow::Context as _;
use axum::Router;
use axum::extract::State;
use axum::http::{HeaderMap, Method, StatusCode, Uri};
use axum::response::{IntoResponse as _, Redirect, Response};
use velo_config::Ecosystem;
use velo_serving::ApiError;
use velo_upstream::mirror::{Mirror, MirrorError};

use self::listing::Listings;
use self::request::{Request, Upstream, decode};

struct Endpoint {
    mirror: Arc<Mirror>,
    upstreams: Vec<Upstream>,
    listings: Listings,
    revalidate_s: u32,
}

/// Returns the routes for `packages.listen`. Fails if the URL of an upstream is invalid.
pub fn router(mirror: Arc<Mirror>, settings: &velo_config::Packages) -> anyhow::Result<Router> {
    let upstreams = settings.upstreams().map(|(ecosystem, name, url)| {
        let url = format!("{}/", url.trim_end_matches('/')).parse();
        let url = url.with_context(|| format!("{}: the URL of `{name}` is invalid", ecosystem.key()))?;
        Ok(Upstream { ecosystem, name: name.to_owned(), url })
    });
    let upstreams = upstreams.collect::<anyhow::Result<_>>()?;
    let endpoint =
        Endpoint { mirror, upstreams, listings: Listings::default(), revalidate_s: settings.revalidate_s };
    Ok(Router::new().fallback(handle).with_state(Arc::new(endpoint)))
}

async fn handle(
    State(endpoint): State<Arc<Endpoint>>,
    method: Method,
    uri: Uri,
    headers: HeaderMap,
) -> Result<Response, MirrorError> {
    let Endpoint { mirror, upstreams, listings, revalidate_s } = &*endpoint;
    let request = |upstream| Request {
        mirror,
        listings,
        upstream,
        revalidate_s: *revalidate_s,
        method: &method,
        headers: &headers,
    };
    let (path, is_read) = (decode(uri.path()), method == Method::GET || method == Method::HEAD);
    if let Some(tarball) = npm::Tarball::parse(&path).filter(|_| is_read) {
        return tarball.serve(&request(tarball.upstream(upstreams, &headers)?)).await;
    }
    let (name, rest) = path.trim_start_matches('/').split_once('/').unwrap_or_default();
    let upstream = upstreams.iter().find(|upstream| upstream.name == name).ok_or_else(|| {
        let paths: Vec<_> = upstreams.iter().map(|upstream| format!("/{}/", upstream.name)).collect();
        ApiError::not_found(format!("no upstream has this path: the mirror serves {}", paths.join(", ")))
    })?;
    match upstream.ecosystem {
        // Audits and searches cannot be cached.
        Ecosystem::Npm if rest.starts_with("-/") => {
            let mut url = upstream.url.clone();
            url.set_path(&format!("{}{rest}", upstream.url.path()));
            url.set_query(uri.query());
            Ok(Redirect::temporary(url.as_str()).into_response())
        }
        _ if !is_read => {
            let message = "the mirror is read-only: publish to the upstream registry";
            Err(ApiError::new(StatusCode::METHOD_NOT_ALLOWED, "invalid", message).into())
        }
        Ecosystem::Pypi => pypi::serve(&request(upstream), rest).await,
        Ecosystem::Npm => npm::serve_packument(&request(upstream), rest).await,
        Ecosystem::Crates => crates::serve(&request(upstream), rest).await,
    }
}

#[cfg(test)]
mod tests;
