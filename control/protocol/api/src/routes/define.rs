//! The properties of a route, and the macro that declares routes.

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
    const DESCRIPTION: Description;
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
    pub routes: &'static [Description],
}

/// Expands to the content of the first braces.
macro_rules! first {
    ({ $($first:tt)* } $($rest:tt)*) => { $($first)* };
}

/// Declares a [`Group`], and a type for each of its routes:
///
/// ```text
/// Name: METHOD "/path/{x}", NEED, EFFECT, path(x: T), query(T), json(T), raw(PAYLOAD), limit(BYTES) -> PAYLOAD;
/// ```
///
/// The parts with parentheses are optional. `json` and `raw` are alternatives for the body.
macro_rules! routes {
    ($group:ident = $title:literal; $(
        $(#[doc = $text:literal])+
        $name:ident: $method:ident $path:literal, $need:ident $(($right:ident))?, $effect:ident
        $(, path($($parameter:ident: $type:ty),+))?
        $(, query($query:ty))?
        $(, json($json:ty))?
        $(, raw($raw:ty))?
        $(, limit($limit:expr))?
        -> $response:ty;
    )+) => {
        pub(super) const $group: super::Group =
            super::Group { title: $title, routes: &[$(<$name as super::Route>::DESCRIPTION),+] };
        $(
            $(#[doc = $text])+
            #[derive(Debug)]
            pub enum $name {}

            impl super::Route for $name {
                #[allow(unused_parens)]
                type Path = ($($($type),+)?);
                type Query = first!($({ $query })? { $crate::NoQuery });
                type Body = first!($({ super::Json<$json> })? $({ $raw })? { super::Empty });
                type Response = $response;
                const DESCRIPTION: super::Description = super::Description {
                    name: stringify!($name),
                    text: concat!($($text, "\n"),+),
                    method: ureq::http::Method::$method,
                    path: $path,
                    need: super::Need::$need $(($crate::Right::$right))?,
                    effect: super::Effect::$effect,
                    max_body_bytes: first!($({ $limit })? { super::MAX_BODY_BYTES }),
                    parameters: &[$($((stringify!($parameter), <$type as schemars::JsonSchema>::json_schema)),+)?],
                    query: <Self::Query as schemars::JsonSchema>::json_schema,
                    body: <Self::Body as super::Payload>::format,
                    response: <Self::Response as super::Payload>::format,
                };
            }

            impl $name {
                #[doc = concat!("Builds a request for `", stringify!($method), " ", $path, "`.")]
                pub fn request(
                    $($($parameter: impl super::Argument<$type>,)+)?
                    $(query: &$query,)?
                    $(body: &$json,)?
                ) -> super::Request<Self> {
                    super::Request::new(&[$($(&$parameter),+)?])
                        $(.with_query::<$query>(query))?
                        $(.with_json::<$json>(body))?
                }
            }
        )+
    };
}
