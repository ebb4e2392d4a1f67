//! A project page of Python's simple repository API, in its HTML (PEP 503) and JSON (PEP 691) forms. Either
//! is converted to the other, with metadata files (PEP 658, 714) and yanked releases (PEP 592).

use std::collections::BTreeMap;

use html5gum::{Token, Tokenizer};
use quick_xml::escape::escape;
use reqwest::Url;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value, json};
use velo_order::CollectMap as _;

use super::request::decode;

/// The keys of a file that are `data-` attributes with the same text in HTML.
const TEXT_KEYS: [&str; 4] = ["requires-python", "upload-time", "provenance", "yanked"];
/// The current and the former key for the metadata file.
const METADATA_KEYS: [&str; 2] = ["core-metadata", "dist-info-metadata"];

/// A project page. Keys that the mirror does not use are passed on.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Page {
    #[serde(flatten)]
    other: Map<String, Value>,
    pub(super) files: Vec<File>,
}

#[derive(Debug, PartialEq, Serialize, Deserialize)]
pub(super) struct File {
    pub(super) filename: String,
    pub(super) url: String,
    /// Hexadecimal digests by algorithm.
    #[serde(default)]
    pub(super) hashes: Map<String, Value>,
    #[serde(flatten)]
    pub(super) other: Map<String, Value>,
}

/// Parses `ALGORITHM=HEX`.
fn parse_hash(text: &str) -> Map<String, Value> {
    let hash = text.split_once('=').filter(|(_, hex)| hex.bytes().all(|byte| byte.is_ascii_hexdigit()));
    hash.map(|(algorithm, hex)| (algorithm.to_owned(), hex.into())).into_iter().collect()
}

fn format_hash(hashes: &Map<String, Value>) -> Option<String> {
    let (algorithm, hex) = hashes.get_key_value("sha256").or(hashes.iter().next())?;
    Some(format!("{algorithm}={}", hex.as_str()?))
}

impl File {
    /// Returns the digests of the metadata file, if there is such a file.
    pub(super) fn metadata_hashes(&self) -> Option<Map<String, Value>> {
        match METADATA_KEYS.iter().find_map(|key| self.other.get(*key))? {
            Value::Object(hashes) => Some(hashes.clone()),
            value => (*value == true).then(Map::new),
        }
    }

    fn from_anchor(url: &Url, attributes: &BTreeMap<String, String>) -> Option<Self> {
        let data = |key: &&str| attributes.get(&format!("data-{key}")).map(String::as_str);
        let mut other: Map<_, _> =
            TEXT_KEYS.iter().filter_map(|key| Some(((*key).to_owned(), data(key)?.into()))).collect();
        if data(&"yanked") == Some("") {
            other.insert("yanked".into(), true.into());
        }
        if let Some(size) = data(&"size").and_then(|size| size.parse::<u64>().ok()) {
            other.insert("size".into(), size.into());
        }
        if let Some(hashes) =
            METADATA_KEYS.iter().find_map(data).filter(|text| *text != "false").map(parse_hash)
        {
            other.insert("core-metadata".into(), if hashes.is_empty() { true.into() } else { hashes.into() });
        }
        let filename = decode(url.path_segments()?.next_back().filter(|name| !name.is_empty())?);
        let hashes = parse_hash(&decode(url.fragment().unwrap_or_default()));
        Some(Self { filename, url: url.to_string(), hashes, other })
    }

    fn to_anchor(&self) -> String {
        let fragment = format_hash(&self.hashes).map(|hash| format!("#{hash}")).unwrap_or_default();
        let mut anchor = format!("<a href=\"{}{}\"", escape(&self.url), escape(&fragment));
        let mut add = |key: &str, text: &str| anchor += &format!(" data-{key}=\"{}\"", escape(text));
        for key in TEXT_KEYS {
            match self.other.get(key) {
                Some(Value::String(text)) => add(key, text),
                Some(Value::Bool(true)) => add(key, ""),
                _ => {}
            }
        }
        if let Some(hashes) = self.metadata_hashes() {
            METADATA_KEYS.iter().for_each(|key| add(key, format_hash(&hashes).as_deref().unwrap_or("true")));
        }
        format!("{anchor}>{}</a><br>\n", escape(&self.filename))
    }
}

impl Page {
    /// Parses either form. The URLs of files become absolute, without a fragment.
    pub(super) fn parse(body: &[u8], url: &Url) -> anyhow::Result<Self> {
        // Static indexes often send a wrong content type.
        let is_json = body.trim_ascii_start().starts_with(b"{");
        let mut page = if is_json { serde_json::from_slice(body)? } else { Self::from_html(body, url) };
        page.files.retain_mut(|file| {
            let Ok(mut absolute) = url.join(&file.url) else { return false };
            absolute.set_fragment(None);
            file.url = absolute.into();
            true
        });
        Ok(page)
    }

    fn from_html(body: &[u8], url: &Url) -> Self {
        let mut base = url.clone();
        let mut files = Vec::new();
        let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
        for token in Tokenizer::new(body).flatten() {
            let Token::StartTag(tag) = token else { continue };
            let attributes = tag.attributes.iter().map(|(key, value)| (text(key), text(value))).collect_map();
            let Some(target) = attributes.get("href").and_then(|href| base.join(href).ok()) else { continue };
            match &tag.name[..] {
                b"base" => base = target,
                b"a" => files.extend(File::from_anchor(&target, &attributes)),
                _ => {}
            }
        }
        Self { other: Map::new(), files }
    }

    pub(super) fn into_json(mut self, project: &str) -> String {
        self.other.entry("meta").or_insert(json!({ "api-version": "1.0" }));
        self.other.entry("name").or_insert(project.into());
        serde_json::to_string(&self).expect("plain data")
    }

    pub(super) fn to_html(&self, project: &str) -> String {
        let anchors: String = self.files.iter().map(File::to_anchor).collect();
        format!(
            "<!DOCTYPE html>\n<html><head><title>{}</title></head><body>\n{anchors}</body></html>\n",
            escape(project)
        )
    }
}
