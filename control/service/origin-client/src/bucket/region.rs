//! The region of a bucket, which may differ from the configured one.
//!
//! S3 refuses a request that was signed for another region, and names the right one in a header. The region
//! is part of the signature and, at AWS, of the host name.

use parking_lot::Mutex;
use reqwest::header::HeaderMap;

/// The configured region, and the one that the service has reported or accepted.
#[derive(Debug)]
pub(super) struct Region {
    configured: String,
    confirmed: Mutex<Option<String>>,
}

impl Region {
    pub(super) fn new(configured: String) -> Self {
        Self { configured, confirmed: Mutex::default() }
    }

    /// Returns the region for the next request.
    pub(super) fn current(&self) -> String {
        self.confirmed.lock().as_ref().unwrap_or(&self.configured).clone()
    }

    fn is_configured(&self, region: &str) -> bool {
        self.configured == region
    }

    pub(super) fn is_confirmed(&self) -> bool {
        self.confirmed.lock().is_some()
    }

    /// Records a region that the service has accepted, unless it has reported one.
    pub(super) fn confirm(&self, region: &str) {
        self.confirmed.lock().get_or_insert_with(|| region.to_owned());
    }

    /// Records the region that a response names, if any.
    pub(super) fn update(&self, headers: &HeaderMap) {
        // The value becomes a label of the host name that receives the next signed request.
        let is_label = |text: &&str| {
            (1..64).contains(&text.len())
                && text.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'-')
        };
        let reported = headers.get("x-amz-bucket-region").and_then(|value| value.to_str().ok());
        if let Some(region) = reported.filter(is_label) {
            *self.confirmed.lock() = Some(region.to_owned());
        }
    }

    /// Translates an address in the configured region to `region`. Hosts outside AWS stay the same.
    pub(super) fn address(&self, address: &str, region: &str) -> String {
        let translate = || {
            let (scheme, rest) = address.split_once("://").filter(|_| !self.is_configured(region))?;
            let (host, path) = rest.split_at(rest.find(['/', '?']).unwrap_or(rest.len()));
            let domain =
                [".amazonaws.com", ".amazonaws.com.cn"].into_iter().find(|end| host.ends_with(end))?;
            let labels = host.strip_suffix(domain)?;
            let service = match labels.rsplit_once('.').unwrap_or(("", labels)) {
                (_, "s3") => labels,
                (service, last) if last == self.configured => service,
                _ => return None,
            };
            Some(format!("{scheme}://{service}.{region}{domain}{path}"))
        };
        translate().unwrap_or_else(|| address.to_owned())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_region_of_an_aws_host_is_replaced() {
        let region = Region::new("us-east-1".to_owned());
        for (address, expected) in [
            ("s3.us-east-1.amazonaws.com/b/us-east-1", "s3.eu-west-1.amazonaws.com/b/us-east-1"),
            ("us-east-1.s3.us-east-1.amazonaws.com?a=/", "us-east-1.s3.eu-west-1.amazonaws.com?a=/"),
            ("s3.amazonaws.com/b", "s3.eu-west-1.amazonaws.com/b"),
            ("b.s3-accelerate.amazonaws.com/k", "b.s3-accelerate.amazonaws.com/k"),
            ("s3.example/s3.us-east-1.amazonaws.com", "s3.example/s3.us-east-1.amazonaws.com"),
        ] {
            assert_eq!(
                region.address(&format!("https://{address}"), "eu-west-1"),
                format!("https://{expected}")
            );
        }
    }

    #[test]
    fn a_reported_region_must_be_a_dns_label() {
        let region = Region::new("us-east-1".to_owned());
        for (reported, expected) in
            [("a.example/", "us-east-1"), ("", "us-east-1"), ("eu-west-1", "eu-west-1")]
        {
            let mut headers = HeaderMap::new();
            headers.insert("x-amz-bucket-region", reported.parse().expect("a value"));
            region.update(&headers);
            assert_eq!(region.current(), expected);
        }
    }
}
