//! The routes of the API. This is their only definition.
//!
//! Each route is a type that implements [`Route`]. The server binds a handler to that type, and a client builds
//! its requests with the type's function `request`, so the compiler checks both. The OpenAPI file and the manual's
//! reference are generated from [`GROUPS`], including the doc comments.

#[macro_use]
mod define;

mod administration;
mod backup;
mod content;
mod description;
mod imports;
mod names;
mod node;
mod payload;
mod policies;
mod repositories;
mod request;
mod space;
mod transfers;

pub use administration::*;
pub use backup::*;
pub use content::*;
pub use description::{Description, Effect, Group, MAX_BODY_BYTES, Need, Route};
pub use imports::*;
pub use names::*;
pub use node::*;
pub use payload::*;
pub use policies::*;
pub use repositories::*;
pub use request::{Argument, Request};
pub use space::*;
pub use transfers::*;

/// All routes, by subject.
pub static GROUPS: [Group; 13] = [
    NODE,
    NAMES,
    POLICIES,
    BACKUP,
    CONTENT,
    TRANSFERS,
    LOCAL_JOBS,
    IMPORTS,
    REPOSITORIES,
    SPACE,
    TOKENS,
    CLUSTER,
    PAGE,
];

/// Returns all routes.
pub fn all() -> impl Iterator<Item = &'static Description> {
    GROUPS.iter().flat_map(|group| group.routes).copied()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{ExpectQuery, HoldersQuery, RefsQuery};

    #[test]
    fn each_route_declares_the_parameters_of_its_path_in_order() {
        for route in all() {
            let in_path = route.path.split('/').filter(|segment| segment.starts_with('{'));
            let in_path = in_path.map(|segment| segment.trim_matches(['{', '*', '}']));
            assert!(in_path.eq(route.parameters.iter().map(|(name, _)| *name)), "{}", route.name);
        }
    }

    #[test]
    fn user_text_stays_within_its_parameter() {
        assert_eq!(GetRef::request("models/llama-3:prod").target, "/v1/refs/models/llama-3:prod");
        assert_eq!(GetRef::request("a b?c#d%é").target, "/v1/refs/a%20b%3Fc%23d%25%C3%A9");
        assert_eq!(ReadTreeFile::request("a/b@2", "c/{d}").target, "/v1/trees/a%2Fb@2/c/%7Bd%7D");
        assert_eq!(ListRefs::request(&RefsQuery::prefix("a&id=b")).target, "/v1/refs?prefix=a%26id%3Db");
    }

    #[test]
    fn queries_omit_defaults_and_repeat_lists() {
        assert_eq!(ListRefs::request(&RefsQuery::default()).target, "/v1/refs");
        assert_eq!(RemoveRef::request("a", &ExpectQuery { expect: Some(0) }).target, "/v1/refs/a?expect=0");
        assert_eq!(FindHolders::request(&HoldersQuery::new(["a", "b"])).target, "/v1/where?id=a&id=b");
    }
}
