//! Parses the XML of S3: listings and error responses.

use quick_xml::events::Event;
use quick_xml::{Reader, escape};

/// Maximum nesting depth. S3 documents have four levels.
const MAX_DEPTH: usize = 16;

/// An XML element with its text and children.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Element {
    name: String,
    text: String,
    children: Vec<Element>,
}

impl Element {
    /// Parses a document, and returns its root. Returns `None` for invalid XML.
    pub fn parse(xml: &str) -> Option<Self> {
        let mut reader = Reader::from_str(xml);
        let mut stack = vec![Self::default()];
        loop {
            let event = reader.read_event().ok()?;
            let current = stack.last_mut()?;
            match event {
                Event::Start(tag) => {
                    if stack.len() > MAX_DEPTH {
                        return None;
                    }
                    let name = tag.local_name().as_ref().to_owned();
                    stack.push(Self { name, ..Self::default() });
                }
                Event::Empty(tag) => {
                    let name = tag.local_name().as_ref().to_owned();
                    current.children.push(Self { name, ..Self::default() });
                }
                Event::End(_) => {
                    let element = stack.pop()?;
                    stack.last_mut()?.children.push(element);
                }
                Event::Text(text) => current.text.push_str(&text),
                Event::CData(text) => current.text.push_str(&text),
                Event::GeneralRef(reference) => match reference.resolve_char_ref().ok()? {
                    Some(char) => current.text.push(char),
                    None => current.text.push_str(escape::resolve_xml_entity(&reference)?),
                },
                Event::Eof => break,
                Event::Comment(_) | Event::Decl(_) | Event::PI(_) | Event::DocType(_) => {}
            }
        }
        // An unclosed element means that the document is truncated.
        let document = if stack.len() == 1 { stack.pop()? } else { return None };
        document.children.into_iter().next()
    }

    /// Returns the element's name.
    pub fn name(&self) -> &str {
        &self.name
    }

    /// Returns the children with this name.
    pub fn children_named<'a>(&'a self, name: &'a str) -> impl Iterator<Item = &'a Self> {
        self.children.iter().filter(move |element| element.name == name)
    }

    /// Returns the text of the first child with this name.
    pub fn get(&self, name: &str) -> Option<&str> {
        self.children.iter().find(|element| element.name == name).map(|element| element.text.as_str())
    }
}

/// The error document of an S3 service.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct ErrorDocument {
    /// Such as `NoSuchKey`.
    pub(super) code: String,
    /// May be empty.
    pub(super) message: String,
}

impl ErrorDocument {
    /// Parses an error body. Returns `None` for any other format.
    pub(super) fn parse(body: &[u8]) -> Option<Self> {
        let error =
            Element::parse(std::str::from_utf8(body).ok()?).filter(|error| error.name() == "Error")?;
        let text = |name| error.get(name).unwrap_or_default().trim().to_owned();
        let code = text("Code");
        let mut message = text("Message");
        let class = text("StorageClass");
        if !class.is_empty() {
            message = format!("{message} (storage class {class})").trim_start().to_owned();
        }
        (!code.is_empty()).then_some(Self { code, message })
    }
}

impl std::fmt::Display for ErrorDocument {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&self.code)?;
        if self.message.is_empty() { Ok(()) } else { write!(f, ": {}", self.message) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn entities_and_cdata_are_decoded() {
        let xml =
            "<?xml version=\"1.0\"?><L xmlns=\"x\"><K> a&amp;b&#x1;/<![CDATA[<c>]]> </K><P/><K>d</K></L>";
        let list = Element::parse(xml).expect("a document");
        let keys: Vec<_> = list.children_named("K").map(|key| key.text.as_str()).collect();
        assert_eq!((list.name(), keys), ("L", vec![" a&b\u{1}/<c> ", "d"]));
        for bad in ["", "plain", "<a><b></a>", "<a>", &"<a>".repeat(100_000)] {
            assert_eq!(Element::parse(bad), None, "{:.20}", bad);
        }
    }

    #[test]
    fn error_documents_are_parsed() {
        let body = b"<Error><Code>InvalidObjectState</Code><Message>Not now</Message><StorageClass>GLACIER</StorageClass></Error>";
        let reason = ErrorDocument::parse(body).expect("a reason").to_string();
        assert_eq!(reason, "InvalidObjectState: Not now (storage class GLACIER)");
        assert_eq!(ErrorDocument::parse(b"<html><Code>x</Code></html>"), None);
    }
}
