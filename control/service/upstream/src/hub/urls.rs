//! Checks whether a URL belongs to a hub. URLs are compared by their parts, because
//! `https://hub.example.evil.com` begins like `https://hub.example`.

use std::net::{IpAddr, SocketAddr};

use reqwest::Url;

/// Whether a URL has the endpoint's scheme, host and port, and a path below it.
pub(crate) fn is_under(endpoint: &str, url: &str) -> bool {
    let (Ok(endpoint), Ok(url)) = (Url::parse(endpoint), Url::parse(url)) else { return false };
    let below = url.path().strip_prefix(endpoint.path().trim_end_matches('/'));
    endpoint.host().is_some()
        && endpoint.origin() == url.origin()
        && below.is_some_and(|rest| rest.is_empty() || rest.starts_with('/'))
}

/// Whether two URLs name the same endpoint after normalisation.
pub(crate) fn is_same(one: &str, other: &str) -> bool {
    is_under(one, other) && is_under(other, one)
}

/// Whether a URL points to a listen address of this node.
pub fn points_to(url: &str, listen: SocketAddr) -> bool {
    let Ok(url) = Url::parse(url) else { return false };
    let name = url.host_str().unwrap_or_default().trim_matches(['[', ']']);
    let ip = if name == "localhost" { Some(IpAddr::from([127, 0, 0, 1])) } else { name.parse().ok() };
    let local = |ip: IpAddr| ip.is_loopback() || ip.is_unspecified();
    url.port_or_known_default() == Some(listen.port())
        && ip.is_some_and(|ip| ip == listen.ip() || local(ip) && local(listen.ip()))
}

/// Returns the URL of the next page from a `Link` header. If a mirror links to the hub behind it, the URL is
/// rewritten to the mirror, so that no other server gets the token. `Err` contains any other foreign URL.
pub(super) fn next_page(endpoint: &str, current: &str, link: &str) -> Result<Option<String>, String> {
    let is_next = |link: &&str| link.contains("rel=\"next\"") || link.contains("rel=next");
    let Some(next) = link.split('<').skip(1).find(is_next).and_then(|link| link.split('>').next()) else {
        return Ok(None);
    };
    let foreign = || next.to_owned();
    let mut current = Url::parse(current).map_err(|_| foreign())?;
    let next = current.join(next).map_err(|_| foreign())?;
    if is_under(endpoint, next.as_str()) {
        return Ok(Some(next.into()));
    }
    if next.path().len() < 2 || !current.path().ends_with(next.path()) {
        return Err(foreign());
    }
    current.set_query(next.query());
    Ok(Some(current.into()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_international_host_name_is_the_same_as_its_ascii_form() {
        assert!(is_same("https://Bücher.example/hf", "https://xn--bcher-kva.example/hf/"));
    }

    #[test]
    fn urls_are_compared_by_components() {
        let hub = "https://hub.example/hf/";
        for good in
            ["https://hub.example/hf", "https://HUB.example:443/hf/api?x", "https://u:p@hub.example/hf/"]
        {
            assert!(is_under(hub, good), "{good}");
        }
        for bad in [
            "https://hub.example.evil.example/hf/x",
            "https://hub.example@evil.example/hf/x",
            "https://hub.example:444/hf/x",
            "http://hub.example/hf/x",
            "https://hub.example/hfx",
            "https://hub.example/hf/../x",
            "https://hub.example",
            "/hf/x",
            "",
        ] {
            assert!(!is_under(hub, bad), "{bad}");
        }
        assert!(is_same("https://hub.example", "https://Hub.example:443/"));
        assert!(!is_same("https://hub.example", "https://hub.example/hf"));
        assert!(!is_same("", ""));
    }

    #[test]
    fn a_node_knows_its_own_address() {
        let leads = |url, listen: &str| points_to(url, listen.parse().expect("an address"));
        for listen in ["127.0.0.1:7442", "0.0.0.0:7442", "[::1]:7442"] {
            for url in [
                "http://127.0.0.1:7442/",
                "http://LOCALHOST:7442",
                "http://[::1]:7442",
                "http://0.0.0.0:7442",
            ] {
                assert!(leads(url, listen), "{url} {listen}");
            }
        }
        assert!(leads("http://10.0.0.1:7442", "10.0.0.1:7442") && leads("http://127.0.0.1", "127.0.0.1:80"));
        for url in
            ["http://127.0.0.1:7443", "http://10.0.0.1:7442", "http://hub.example:7442", "127.0.0.1:7442"]
        {
            assert!(!leads(url, "127.0.0.1:7442"), "{url}");
        }
    }

    #[test]
    fn the_next_page_stays_on_the_same_hub() {
        let current = "http://mirror/hf/api/models/o/m/tree/c0?recursive=true";
        let next = |link: &str| next_page("http://mirror/hf", current, link);
        let second = "http://mirror/hf/api/models/o/m/tree/c0?cursor=a,b";
        for link in [
            "<http://mirror/hf/api/models/o/m/tree/c0?cursor=a,b>; rel=\"next\"",
            "</hf/api/models/o/m/tree/c0?cursor=a,b>; rel=next",
            "<http://x/1>; rel=\"prev\", <https://hub.example/api/models/o/m/tree/c0?cursor=a,b>; rel=\"next\"",
        ] {
            assert_eq!(next(link), Ok(Some(second.to_owned())), "{link}");
        }
        assert_eq!(next("<http://x/1>; rel=\"prev\""), Ok(None));
        for foreign in ["http://mirror.evil.example/x", "http://evil.example", "http://mirror/hfx"] {
            assert_eq!(next(&format!("<{foreign}>; rel=\"next\"")), Err(foreign.to_owned()));
        }
    }
}
