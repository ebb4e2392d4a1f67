//! Decides when a lazy mount downloads a signed link, so that the file stays readable after the link's expiry.

use std::time::{Duration, SystemTime};

/// The endings of the parameters that hold a signature or a token.
const SECRETS: [&str; 4] = ["signature", "sig", "token", "jwt"];
/// The allowance for a wrong clock and for retries.
const MARGIN: Duration = Duration::from_mins(5);
/// The assumed rate of a download.
const RATE_BYTES_PER_S: u64 = 10_000_000;

/// Returns the time at which the download must start, or `None` if the URL does not expire.
pub fn download_time(url: &str, size_bytes: u64, now: SystemTime) -> Option<SystemTime> {
    let (_, query) = url.strip_prefix("http")?.split('#').next()?.split_once('?')?;
    let query = query.to_ascii_lowercase();
    let parameters: Vec<_> = query.split('&').filter_map(|pair| pair.split_once('=')).collect();
    let has = |ending: &&str| parameters.iter().any(|(name, _)| name.ends_with(ending));
    // A link ends with the temporary credentials that signed it, whatever it states.
    let Some(expiry) = stated_expiry(&parameters).filter(|_| !has(&"security-token")) else {
        return SECRETS.iter().any(has).then_some(now);
    };
    let needed = MARGIN + Duration::from_secs(size_bytes / RATE_BYTES_PER_S);
    Some(now + expiry.duration_since(now).unwrap_or_default().saturating_sub(needed) / 2)
}

/// Reads the notations of S3, Cloud Storage, CloudFront and Azure, in lower case.
fn stated_expiry(parameters: &[(&str, &str)]) -> Option<SystemTime> {
    let value = |wanted: &str| parameters.iter().find(|(name, _)| *name == wanted).map(|(_, value)| *value);
    let after = |start: SystemTime, name: &str| {
        start.checked_add(Duration::from_secs(value(name)?.parse::<u32>().ok()?.into()))
    };
    let version_4 = |date: &str, life: &str| after(parse_time(value(date)?)?, life);
    version_4("x-amz-date", "x-amz-expires")
        .or_else(|| version_4("x-goog-date", "x-goog-expires"))
        .or_else(|| after(SystemTime::UNIX_EPOCH, "expires"))
        .or_else(|| parse_time(value("se")?))
}

/// Parses a time of ISO 8601 in UTC, with or without separators.
fn parse_time(text: &str) -> Option<SystemTime> {
    let text = text.strip_suffix('z')?.replace("%3a", "");
    let mut digits = text.chars().filter(char::is_ascii_digit);
    let fill = |place| if place == '#' { digits.next() } else { Some(place) };
    humantime::parse_rfc3339(&"####-##-##T##:##:##Z".chars().map(fill).collect::<Option<String>>()?).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_download_starts_after_half_of_the_spare_time() {
        let now = SystemTime::UNIX_EPOCH + Duration::from_secs(1_000_000_000);
        for (query, delay_s) in [
            ("X-Amz-Date=20010909T014640Z&X-Amz-Expires=3600&X-Amz-Signature=x", Some(1600)),
            ("X-Goog-Date=20010909T014640Z&X-Goog-Expires=3600&X-Goog-Signature=x", Some(1600)),
            ("Expires=1000003600&Signature=x", Some(1600)),
            ("se=2001-09-09T02%3A46%3A40Z&sig=x", Some(1600)),
            ("Expires=1000003600&Signature=x&x-amz-security-token=x", Some(0)),
            ("Expires=1000000030&Signature=x", Some(0)),
            ("Expires=1000003600000&Signature=x", Some(0)),
            ("se=soon&sig=x", Some(0)),
            ("token=x", Some(0)),
            ("download=true", None),
        ] {
            let time = download_time(&format!("https://host/a?{query}"), 1_000_000_000, now);
            assert_eq!(time, delay_s.map(|seconds| now + Duration::from_secs(seconds)), "{query}");
        }
        assert_eq!(download_time("s3://bucket/a?sig=x", 1, now), None);
    }
}
