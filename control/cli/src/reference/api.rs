//! The references of the HTTP API's routes and types, which are rendered from its OpenAPI description.

use serde_json::Value;
use velo_api::{openapi, routes};

use super::paragraph;

/// Returns the blocks of the page about routes.
pub(super) fn routes(document: &Value) -> Vec<String> {
    let introduction = "[HTTP API](api.md) has the rules, limits and errors that apply to all routes. \
                        [openapi.json](openapi.json) describes the same routes for programs.";
    let mut blocks = vec![paragraph(introduction, "")];
    for group in &routes::GROUPS {
        blocks.push(format!("## {}", group.title));
        for route in group.routes {
            let [path, method] = openapi::location(route);
            let operation = &document["paths"][&path][method];
            blocks.push(format!("### `{} {path}`", route.method));
            blocks.push(paragraph(description(operation), ""));
            blocks.push(describe_operation(operation).join("\n"));
        }
    }
    blocks
}

/// Returns the blocks of the page about the types of responses.
pub(super) fn types(document: &Value) -> Vec<String> {
    let introduction =
        "The [routes](api-routes.md) return these types as JSON. An optional field can be absent.";
    let mut blocks = vec![paragraph(introduction, "")];
    for (name, schema) in fields(&document["components"]["schemas"]) {
        blocks.push(format!("## {name}"));
        blocks.push(paragraph(description(schema), ""));
        blocks.push(describe_members(schema, 0).join("\n"));
    }
    blocks.retain(|block| !block.is_empty());
    blocks
}

fn describe_operation(operation: &Value) -> Vec<String> {
    let mut lines = Vec::new();
    for parameter in items(&operation["parameters"]).iter().filter(|parameter| parameter["in"] != "path") {
        let place = if parameter["in"] == "query" { "Query" } else { "Header" };
        let label = label(text(&parameter["name"]), &parameter["schema"], parameter["required"] == true);
        lines.push(bullet(&format!("{place} {label}: {}", description(parameter)), 0));
    }
    for (title, body) in [("Body", &operation["requestBody"]), ("Response", &operation["responses"]["200"])] {
        for (media_type, content) in fields(&body["content"]) {
            let is_json = media_type == "application/json";
            let kind = if is_json { type_name(&content["schema"]) } else { format!("`{media_type}`") };
            lines.push(bullet(&format!("{title}: {kind}"), 0));
            lines.extend(describe_members(&content["schema"], 1));
            let events = fields(&content["x-events"]);
            lines.extend(events.map(|(name, data)| bullet(&format!("`{name}`: {}", type_name(data)), 1)));
        }
    }
    lines
}

/// Lists the fields of an object or the variants of an enumeration, with those of inline schemas below them.
fn describe_members(schema: &Value, depth: usize) -> Vec<String> {
    let mut lines = Vec::new();
    for (name, field) in fields(&schema["properties"]).filter(|(_, field)| field["const"].is_null()) {
        let is_required = items(&schema["required"]).iter().any(|required| required == name);
        lines.push(bullet(&format!("{}: {}", label(name, field, is_required), description(field)), depth));
        lines.extend(describe_members(field, depth + 1));
    }
    for (value, meaning) in items(&schema["enum"]).iter().zip(items(&schema["x-enum-descriptions"])) {
        lines.push(bullet(&format!("`{value}`: {}", text(meaning)), depth));
    }
    for variant in items(&schema["oneOf"]) {
        for (tag, field) in fields(&variant["properties"]).filter(|(_, field)| !field["const"].is_null()) {
            lines.push(bullet(&format!("`\"{tag}\": {}`: {}", field["const"], description(variant)), depth));
        }
        lines.extend(describe_members(variant, depth + 1));
    }
    for inner in items(&schema["anyOf"]).iter().chain(schema.get("items")) {
        lines.extend(describe_members(inner, depth));
    }
    lines
}

fn label(name: &str, schema: &Value, is_required: bool) -> String {
    let presence = match &schema["default"] {
        _ if is_required => String::new(),
        default @ (Value::Number(_) | Value::Bool(_) | Value::String(_)) => format!(", default `{default}`"),
        _ => ", optional".to_owned(),
    };
    format!("`{name}` ({}{presence})", type_name(schema))
}

fn type_name(schema: &Value) -> String {
    if let Some((_, name)) = text(&schema["$ref"]).rsplit_once('/') {
        return format!("[{name}](api-types.md#{})", name.to_lowercase());
    }
    let names = |key: &str| Vec::from_iter(items(&schema[key]).iter().map(type_name));
    let of_kind = |kind: &Value| match text(kind) {
        "array" if schema["items"].is_object() => format!("list of {}", type_name(&schema["items"])),
        "array" => format!("tuple of {}", names("prefixItems").join(" and ")),
        "object" if schema["additionalProperties"].is_object() => {
            format!("map to {}", type_name(&schema["additionalProperties"]))
        }
        kind => kind.to_owned(),
    };
    let mut alternatives = match &schema["type"] {
        Value::Null => [names("anyOf"), names("oneOf")].concat(),
        Value::Array(kinds) => kinds.iter().map(of_kind).collect(),
        kind => vec![of_kind(kind)],
    };
    alternatives.dedup();
    alternatives.join(" or ")
}

fn bullet(text: &str, depth: usize) -> String {
    paragraph(text.trim_end_matches([':', ' ']), &format!("{}- ", "  ".repeat(depth)))
}

fn description(value: &Value) -> &str {
    text(&value["description"])
}

fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}

fn items(value: &Value) -> &[Value] {
    value.as_array().map_or(&[], Vec::as_slice)
}

fn fields(value: &Value) -> impl Iterator<Item = (&String, &Value)> {
    value.as_object().into_iter().flatten()
}
