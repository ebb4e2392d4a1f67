//! The encoded request for a route.

use std::fmt::Display;
use std::marker::PhantomData;
use std::sync::Arc;

use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use serde::Serialize;

use super::description::Route;

const RESERVED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'.').remove(b'_').remove(b'~');
const ENCODED_IN_SEGMENT: &AsciiSet = &RESERVED.remove(b':').remove(b'@');
const ENCODED_IN_REST: &AsciiSet = &ENCODED_IN_SEGMENT.remove(b'/');

/// A value for a path parameter of the type `T`.
pub trait Argument<T>: Display {}

impl<T: Display> Argument<String> for T {}
impl Argument<u64> for u64 {}
impl Argument<usize> for usize {}

/// A request for the route `R`, which a [`Client`](crate::client::Client) sends.
#[must_use]
pub struct Request<R> {
    pub(crate) target: String,
    /// The JSON body. A file name that is not UTF-8 cannot be encoded.
    pub(crate) json: Option<Result<Vec<u8>, Arc<serde_json::Error>>>,
    route: PhantomData<fn() -> R>,
}

impl<R> Clone for Request<R> {
    fn clone(&self) -> Self {
        Self { target: self.target.clone(), json: self.json.clone(), route: PhantomData }
    }
}

impl<R: Route> Request<R> {
    pub(super) fn new(arguments: &[&dyn Display]) -> Self {
        Self { target: fill_path(R::DESCRIPTION.path, arguments), json: None, route: PhantomData }
    }

    pub(super) fn with_query<T: Serialize>(mut self, query: &T) -> Self {
        let query = serde_urlencoded::to_string(query).expect("a query has only scalar values");
        if !query.is_empty() {
            self.target.extend(["?", &query]);
        }
        self
    }

    pub(super) fn with_json<T: Serialize>(self, body: &T) -> Self {
        Self { json: Some(serde_json::to_vec(body).map_err(Arc::new)), ..self }
    }
}

fn fill_path(template: &str, arguments: &[&dyn Display]) -> String {
    let mut arguments = arguments.iter();
    let fill = |segment: &str| {
        let Some(parameter) = segment.strip_prefix('{') else { return segment.to_owned() };
        let encoded = if parameter.starts_with('*') { ENCODED_IN_REST } else { ENCODED_IN_SEGMENT };
        let argument = arguments.next().expect("a route declares each parameter of its path");
        utf8_percent_encode(&argument.to_string(), encoded).to_string()
    };
    template.split('/').map(fill).collect::<Vec<_>>().join("/")
}
