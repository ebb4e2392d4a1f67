//! The OpenAPI 3.1 description of [`routes`]. schemars derives its schemas from the types that serde encodes.
//!
//! A type can have two schemas: a field with a default is optional in a request, but present in each response. So
//! the schemas of requests are inline, and only those of responses are named components.

use schemars::generate::SchemaSettings;
use schemars::transform::RecursiveTransform;
use schemars::{Schema, SchemaGenerator};
use serde_json::{Map, Value, json};

use crate::ErrorBody;
use crate::routes::{self, Description, Format, Need};

/// The request headers of the routes that return content.
const CONTENT_HEADERS: [(&str, &str); 3] = [
    ("Range", "One range of bytes, such as `bytes=0-1023`."),
    ("If-Range", "The `ETag` for which the range applies. With another one, the response is complete."),
    ("If-None-Match", "The `ETag` of content that the client already has."),
];

/// Returns the description of all routes.
pub fn document() -> Value {
    let settings = SchemaSettings::draft2020_12();
    let requests = settings.clone().with(|settings| settings.inline_subschemas = true);
    let responses = settings
        .for_serialize()
        .with(|settings| settings.definitions_path = "/components/schemas".into())
        .with_transform(RecursiveTransform(allow_new_fields));
    let mut schemas = Schemas { requests: requests.into_generator(), responses: responses.into_generator() };
    let mut paths = json!({});
    for group in &routes::GROUPS {
        for route in group.routes {
            let [path, method] = location(route);
            paths[path][method] = schemas.operation(group.title, route);
        }
    }
    let error = content(&Format::Json(schemas.responses.subschema_for::<ErrorBody>()));
    let mut document = json!({
        "openapi": "3.1.0",
        "info": {
            "title": "Velo",
            "version": env!("CARGO_PKG_VERSION"),
            "description": "The [HTTP API](./api.md) of a Velo node.",
            "license": { "name": env!("CARGO_PKG_LICENSE"), "identifier": env!("CARGO_PKG_LICENSE") },
        },
        "servers": [{ "url": "http://127.0.0.1:7441" }],
        "security": [{ "token": [] }],
        "tags": Vec::from_iter(routes::GROUPS.iter().map(|group| json!({ "name": group.title }))),
        "paths": paths,
        "components": {
            "securitySchemes": { "token": { "type": "http", "scheme": "bearer" } },
            "responses": { "Error": { "description": "An [error](./api.md#errors).", "content": error } },
            "schemas": schemas.responses.take_definitions(true),
        },
    });
    tidy(&mut document);
    document
}

/// Returns the keys of a route below `paths`.
pub fn location(route: &Description) -> [String; 2] {
    [route.path.replace("{*", "{"), route.method.as_str().to_lowercase()]
}

struct Schemas {
    requests: SchemaGenerator,
    responses: SchemaGenerator,
}

impl Schemas {
    fn operation(&mut self, tag: &str, route: &Description) -> Value {
        let response = (route.response)(&mut self.responses);
        let mut parameters = self.parameters(route);
        let error = json!({ "$ref": "#/components/responses/Error" });
        let with_body = |description| json!({ "description": description, "content": content(&response) });
        let mut responses = json!({ "200": with_body("Success."), "4XX": error, "5XX": error });
        match response {
            Format::Bytes => {
                responses["206"] = with_body("The requested range.");
                responses["304"] = json!({ "description": "The client already has the content." });
                responses["416"] = json!({ "description": "The range begins after the end of the content." });
                parameters.extend(CONTENT_HEADERS.map(|(name, text)| {
                    json!({ "name": name, "in": "header", "description": text, "schema": { "type": "string" } })
                }));
            }
            Format::Readiness => {
                responses["503"] = with_body("The reason why the node is not ready, or too many requests.");
                let error = self.responses.subschema_for::<ErrorBody>();
                responses["503"]["content"]["application/json"] = json!({ "schema": error });
            }
            _ => {}
        }
        let need = match route.need {
            Need::Public => "It needs no token.".to_owned(),
            Need::On(right) => format!("It needs the right `{right}`."),
            Need::All(right) => format!("It needs the right `{right}` on all names."),
        };
        let (text, errors) = route.text.split_once("\n\n").unwrap_or((route.text.trim_end(), ""));
        let mut operation = json!({
            "operationId": route.name,
            "tags": [tag],
            "description": format!("{text} {need} {errors}"),
            "parameters": parameters,
            "responses": responses,
        });
        let body = (route.body)(&mut self.requests);
        if !matches!(body, Format::Empty) {
            operation["requestBody"] = json!({ "required": true, "content": content(&body) });
        }
        if route.need == Need::Public {
            operation["security"] = json!([]);
        }
        operation
    }

    fn parameters(&mut self, route: &Description) -> Vec<Value> {
        let mut parameters = Vec::from_iter(route.parameters.iter().map(|(name, schema)| {
            json!({ "name": name, "in": "path", "required": true, "schema": schema(&mut self.requests) })
        }));
        let query = (route.query)(&mut self.requests).to_value();
        for (name, mut schema) in query["properties"].as_object().cloned().unwrap_or_default() {
            // An optional parameter is absent, never null.
            if let Some(kind) = schema["type"].get(0) {
                schema["type"] = kind.clone();
            }
            let text = schema.as_object_mut().and_then(|schema| schema.remove("description"));
            let required = query["required"].as_array().is_some_and(|names| names.contains(&json!(name)));
            parameters.push(
                json!({ "name": name, "in": "query", "required": required, "description": text, "schema": schema }),
            );
        }
        parameters
    }
}

/// Returns the media types of a body.
fn content(format: &Format) -> Value {
    match format {
        Format::Empty => json!({}),
        Format::Json(schema) => json!({ "application/json": { "schema": schema } }),
        Format::Bytes => {
            json!({ "application/octet-stream": { "schema": { "type": "string", "format": "binary" } } })
        }
        Format::Text(media_type) => json!({ *media_type: { "schema": { "type": "string" } } }),
        Format::Readiness => content(&Format::Text("text/plain")),
        Format::Events(events) => {
            let events = Map::from_iter(events.iter().map(|(name, data)| ((*name).to_owned(), json!(data))));
            json!({ "text/event-stream": { "schema": { "type": "string" }, "x-events": events } })
        }
    }
}

/// Later releases can add fields to any response, also where a request of the same type refuses unknown ones.
fn allow_new_fields(schema: &mut Schema) {
    if schema.get("additionalProperties") == Some(&Value::Bool(false)) {
        schema.remove("additionalProperties");
    }
}

/// Turns alternatives of constant strings into an `enum`, because code generators mishandle them.
fn merge_constants(schema: &mut Value) -> Option<()> {
    let variants = schema.get("oneOf")?.as_array()?;
    let values: Value = variants.iter().map(|variant| variant["const"].as_str()).collect::<Option<_>>()?;
    schema["x-enum-descriptions"] = variants.iter().map(|variant| variant["description"].clone()).collect();
    schema["enum"] = values;
    schema["type"] = "string".into();
    schema.as_object_mut()?.remove("oneOf").map(drop)
}

/// Rewrites doc comments for readers who see JSON instead of Rust, and simplifies enumerations.
fn tidy(value: &mut Value) {
    if let Some(Value::String(text)) = value.get_mut("description") {
        *text = Vec::from_iter(text.split_whitespace()).join(" ");
        *text = text.replace("[`", "`").replace("`]", "`").replace("`None`", "`null`");
    }
    match value {
        Value::Object(fields) => fields.values_mut().for_each(tidy),
        Value::Array(items) => items.iter_mut().for_each(tidy),
        _ => {}
    }
    merge_constants(value);
}
