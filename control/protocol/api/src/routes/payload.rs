//! The kinds of bodies that routes take and return. These types have no values.

use std::marker::PhantomData;

use schemars::{JsonSchema, Schema, SchemaGenerator};

use crate::{JobView, LiveSnapshot, MemberSummary, Sample};

/// A kind of body.
pub trait Payload {
    /// Describes it for OpenAPI.
    fn format(generator: &mut SchemaGenerator) -> Format;
}

/// The description of a [`Payload`].
#[derive(Debug)]
pub enum Format {
    /// No body.
    Empty,
    /// JSON with this schema.
    Json(Schema),
    /// Any bytes. A response supports ranges.
    Bytes,
    /// Text of this media type.
    Text(&'static str),
    /// Plain text, also with the status 503.
    Readiness,
    /// Server-sent events: the name of each, and the schema of its data.
    Events(Vec<(&'static str, Schema)>),
}

/// A `T` as JSON.
#[derive(Debug)]
pub struct Json<T>(PhantomData<T>);

impl<T: JsonSchema> Payload for Json<T> {
    fn format(generator: &mut SchemaGenerator) -> Format {
        Format::Json(generator.subschema_for::<T>())
    }
}

/// A payload other than JSON, which handlers and clients process themselves.
pub trait Raw: Payload {}

/// A stream of server-sent events.
pub trait Events: Raw {}

impl Events for JobEvents {}
impl Events for LiveEvents {}

macro_rules! raw_payloads {
    ($($(#[$doc:meta])+ $name:ident = |$generator:pat_param| $format:expr;)+) => {$(
        $(#[$doc])+
        #[derive(Debug)]
        pub enum $name {}

        impl Raw for $name {}

        impl Payload for $name {
            fn format($generator: &mut SchemaGenerator) -> Format {
                $format
            }
        }
    )+};
}

raw_payloads! {
    /// No body. The server ignores one.
    Empty = |_| Format::Empty;
    /// Bytes of any length.
    ByteStream = |_| Format::Bytes;
    /// Bytes that the server reads into memory.
    ByteBuffer = |_| Format::Bytes;
    /// Plain text.
    PlainText = |_| Format::Text("text/plain");
    /// The result of a readiness check.
    Readiness = |_| Format::Readiness;
    /// A web page.
    Html = |_| Format::Text("text/html");
    /// A style sheet.
    Css = |_| Format::Text("text/css");
    /// A script of a web page.
    JavaScript = |_| Format::Text("text/javascript");
    /// The progress of a job.
    JobEvents = |generator| Format::Events(vec![("progress", generator.subschema_for::<JobView>())]);
    /// The data of the live page.
    LiveEvents = |generator| Format::Events(vec![
        ("history", generator.subschema_for::<Vec<Sample>>()),
        ("members", generator.subschema_for::<Vec<MemberSummary>>()),
        ("now", generator.subschema_for::<LiveSnapshot>()),
    ]);
}
