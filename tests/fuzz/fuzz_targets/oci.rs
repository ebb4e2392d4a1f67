//! The parsers for container registries never panic, and accept no text that changes the meaning of a URL.
#![no_main]

use velo_peers::oci::{Challenge, ImageUrl, Route};

libfuzzer_sys::fuzz_target!(|text: &str| {
    let _ = Challenge::parse_bearer(&format!("Bearer {text}"));
    if let Some(Route { name, resource }) = Route::parse(&format!("/v2/{text}")) {
        assert_eq!(format!("{name}/{resource}"), text);
    }
    if let Some(ImageUrl { repository, reference, .. }) = ImageUrl::parse(&format!("oci://{text}")) {
        let url = format!("{}/{}/{reference}", repository.registry, repository.name);
        assert!(!url.contains(['%', '?', '#', '@', '\\']) && !url.contains("/."));
    }
});
