//! The types and properties of a route.

use schemars::{Schema, SchemaGenerator};
use serde::de::DeserializeOwned;
use ureq::http::Method;

use super::payload::{Format, Payload};
use crate::Right;

/// Maximum size of a request body, unless its route sets another limit or takes a stream.
pub const MAX_BODY_BYTES: usize = 1 << 20;

type SchemaFn = fn(&mut SchemaGenerator) -> Schema;

/// The right that an access token needs for a route.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Need {
    /// No token.
    Public,
    /// The right on the name, id or URL of the request. A listing leaves out the others.
    On(Right),
    /// The right on all names.
    All(Right),
}

impl Need {
    /// Returns the right, unless the route is public.
    pub fn right(self) -> Option<Right> {
        match self {
            Self::Public => None,
            Self::On(right) | Self::All(right) => Some(right),
        }
    }
}

/// The effect of a request, which selects its file in the audit log.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Effect {
    /// It changes a name, policy, token, member or repository, or removes content.
    Changes,
    /// It adds content.
    Uploads,
    /// It changes at most a cache or a transfer.
    Reads,
}

/// The types of a route.
pub trait Route: 'static {
    /// The parameter of the path, or a tuple of several.
    type Path: DeserializeOwned + Send;
    /// The parameters of the query.
    type Query: DeserializeOwned + Send;
    /// The body of the request.
    type Body: Payload;
    /// The body of a successful response.
    type Response: Payload;
    /// The same route as a value.
    const DESCRIPTION: &'static Description;
}

/// A route as a value.
#[derive(Debug)]
pub struct Description {
    /// The name of its type, which is its `operationId` in OpenAPI.
    pub name: &'static str,
    /// Its doc comment.
    pub text: &'static str,
    /// The HTTP method.
    pub method: Method,
    /// The path. `{x}` is one segment, and `{*x}` is the rest.
    pub path: &'static str,
    /// The right that it needs.
    pub need: Need,
    /// Its usual effect.
    pub effect: Effect,
    /// The maximum size of a body that is not a stream.
    pub max_body_bytes: usize,
    pub(crate) parameters: &'static [(&'static str, SchemaFn)],
    pub(crate) query: SchemaFn,
    pub(crate) body: fn(&mut SchemaGenerator) -> Format,
    pub(crate) response: fn(&mut SchemaGenerator) -> Format,
}

/// The routes of one subject.
#[derive(Debug)]
pub struct Group {
    /// Its heading in the reference.
    pub title: &'static str,
    /// Its routes.
    pub routes: &'static [&'static Description],
}
