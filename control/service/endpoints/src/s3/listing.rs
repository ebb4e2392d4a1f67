//! Pagination and XML output of ListObjects (V1 and V2) for the names of the cluster.

use std::fmt::Write as _;

use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use quick_xml::escape::escape;

use super::error::{Code, S3Error};

/// Maximum number of keys on a page.
const MAX_KEYS: usize = 1000;
/// Characters that are escaped with `encoding-type=url`.
const URL_ESCAPES: &AsciiSet =
    &NON_ALPHANUMERIC.remove(b'-').remove(b'.').remove(b'_').remove(b'*').remove(b'/');

/// An entry of a listing.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Object {
    pub(super) key: String,
    pub(super) size_bytes: u64,
    pub(super) etag: String,
    /// In the format `2026-01-01T00:00:00.000Z`.
    pub(super) modified: String,
}

/// The parameters of a list request.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Query {
    is_v2: bool,
    pub(super) prefix: String,
    pub(super) delimiter: String,
    /// The page starts after this key.
    pub(super) after: String,
    /// Pagination parameters that the response repeats.
    echoed: Vec<(&'static str, String)>,
    max_keys: usize,
    url_encoded: bool,
}

/// A page under construction. Entries must be added in key order.
#[derive(Debug)]
pub(super) struct Page {
    query: Query,
    objects: Vec<Object>,
    folders: Vec<String>,
    last_key: String,
    truncated: bool,
}

impl Query {
    pub(super) fn parse(parameters: &[(String, String)]) -> Result<Self, S3Error> {
        let get = |name: &str| {
            let pair = parameters.iter().find(|(candidate, _)| candidate == name);
            pair.map(|(_, value)| value.clone()).unwrap_or_default()
        };
        let is_v2 = get("list-type") == "2";
        let max_keys = match get("max-keys").as_str() {
            "" => MAX_KEYS,
            max_keys => max_keys
                .parse::<usize>()
                .map_err(|_| S3Error::new(Code::InvalidArgument, "max-keys is invalid"))?
                .min(MAX_KEYS),
        };
        let invalid =
            |parameter: &str| S3Error::new(Code::InvalidArgument, format!("{parameter} is invalid"));
        let token = get("continuation-token");
        let after = if is_v2 && !token.is_empty() {
            let key = hex::decode(&token).ok().and_then(|key| String::from_utf8(key).ok());
            key.ok_or_else(|| invalid("continuation-token"))?
        } else {
            get(if is_v2 { "start-after" } else { "marker" })
        };
        let encoded = match get("encoding-type").as_str() {
            "" => false,
            "url" => true,
            _ => return Err(invalid("encoding-type")),
        };
        let echoed = [("ContinuationToken", token), ("StartAfter", get("start-after"))];
        let echoed = echoed.into_iter().filter(|(_, value)| is_v2 && !value.is_empty()).collect();
        let prefix = get("prefix");
        let delimiter = get("delimiter");
        Ok(Self { is_v2, prefix, delimiter, after, echoed, max_keys, url_encoded: encoded })
    }

    /// Returns the common prefix under which the delimiter groups a key, if any.
    pub(super) fn common_prefix<'a>(&self, key: &'a str) -> Option<&'a str> {
        let rest = key.strip_prefix(&self.prefix).filter(|_| !self.delimiter.is_empty())?;
        let index = rest.find(&self.delimiter)?;
        Some(&key[..self.prefix.len() + index + self.delimiter.len()])
    }

    /// Whether a name can have keys for this page. The keys of a tree begin with its name and a slash.
    pub(super) fn may_include(&self, name: &str, is_tree: bool) -> bool {
        let is_inside =
            |key: &str| is_tree && key.strip_prefix(name).is_some_and(|rest| rest.starts_with('/'));
        if !name.starts_with(&self.prefix) && !is_inside(&self.prefix) {
            return false;
        }
        name > self.after.as_str() || is_tree && (is_inside(&self.after) || format!("{name}/") > self.after)
    }

    /// Returns the objects of a name that the page may need, with one object for each folder. One extra entry
    /// indicates truncation. `first_from` returns the first object at or after a path below `key_prefix`, so
    /// the cost does not depend on the number of skipped objects.
    pub(super) fn candidates(
        &self,
        key_prefix: &str,
        first_from: impl Fn(&str) -> Option<Object>,
    ) -> Vec<Object> {
        let mut from = format!("{}\0", self.after).max(self.prefix.clone()).max(key_prefix.to_owned());
        let mut objects: Vec<Object> = Vec::new();
        while objects.len() <= self.max_keys
            && let Some(object) = from.strip_prefix(key_prefix).and_then(&first_from)
            && object.key.starts_with(&self.prefix)
        {
            let folder = self.common_prefix(&object.key);
            from = format!("{}\0", object.key);
            if let Some(folder) = folder {
                from = from.max(format!("{folder}{}", char::MAX));
            }
            let is_repeated =
                folder.zip(objects.last()).is_some_and(|(folder, last)| last.key.starts_with(folder));
            if !is_repeated && !self.is_on_earlier_page(folder.unwrap_or(&object.key)) {
                objects.push(object);
            }
        }
        objects
    }

    /// Whether an earlier page contained this key or its folder.
    fn is_on_earlier_page(&self, key: &str) -> bool {
        let in_folder = !self.delimiter.is_empty()
            && self.after.ends_with(&self.delimiter)
            && self.after.len() > self.prefix.len()
            && key.starts_with(&self.after);
        !self.after.is_empty() && (key <= self.after.as_str() || in_folder)
    }
}

impl Page {
    pub(super) fn new(query: Query) -> Self {
        Self { query, objects: Vec::new(), folders: Vec::new(), last_key: String::new(), truncated: false }
    }

    pub(super) fn is_full(&self) -> bool {
        self.truncated
    }

    fn check_capacity(&mut self) -> bool {
        self.truncated = self.objects.len() + self.folders.len() >= self.query.max_keys;
        !self.truncated
    }

    /// Adds a common prefix, which represents all keys below it.
    pub(super) fn add_folder(&mut self, folder: &str) {
        let is_duplicate = self.folders.last().is_some_and(|last| last == folder);
        if !is_duplicate && !self.query.is_on_earlier_page(folder) && self.check_capacity() {
            folder.clone_into(&mut self.last_key);
            self.folders.push(folder.to_owned());
        }
    }

    /// Adds an object, or its common prefix, if it matches the query.
    pub(super) fn add(&mut self, object: Object) {
        if self.truncated || !object.key.starts_with(&self.query.prefix) {
            return;
        }
        if let Some(folder) = self.query.common_prefix(&object.key).map(str::to_owned) {
            return self.add_folder(&folder);
        }
        if !self.query.is_on_earlier_page(&object.key) && self.check_capacity() {
            self.last_key.clone_from(&object.key);
            self.objects.push(object);
        }
    }

    /// Renders the response body.
    pub(super) fn to_xml(&self, bucket: &str) -> String {
        let text = |text: &str| match self.query.url_encoded {
            true => utf8_percent_encode(text, URL_ESCAPES).to_string(),
            false => escape(text).into_owned(),
        };
        let mut xml = String::from("<?xml version=\"1.0\" encoding=\"UTF-8\"?>\n");
        let mut write_element = |name: &str, value: &str| _ = write!(xml, "<{name}>{value}</{name}>");
        let Query { is_v2, prefix, delimiter, after, echoed, max_keys, url_encoded: encoded } = &self.query;
        write_element("Name", &escape(bucket));
        write_element("Prefix", &text(prefix));
        if !delimiter.is_empty() {
            write_element("Delimiter", &text(delimiter));
        }
        write_element("MaxKeys", &max_keys.to_string());
        if *encoded {
            write_element("EncodingType", "url");
        }
        // `max-keys=0` has no next page.
        let is_truncated = self.truncated && *max_keys > 0;
        write_element("IsTruncated", if is_truncated { "true" } else { "false" });
        if *is_v2 {
            for (name, value) in echoed {
                write_element(
                    name,
                    &if *name == "StartAfter" { text(value) } else { escape(value).into_owned() },
                );
            }
            write_element("KeyCount", &(self.objects.len() + self.folders.len()).to_string());
            if is_truncated {
                // A key can contain characters that XML forbids.
                write_element("NextContinuationToken", &hex::encode(&self.last_key));
            }
        } else {
            write_element("Marker", &text(after));
            if is_truncated {
                write_element("NextMarker", &text(&self.last_key));
            }
        }
        for Object { key, size_bytes, etag, modified } in &self.objects {
            let key = text(key);
            write_element(
                "Contents",
                &format!(
                    "<Key>{key}</Key><LastModified>{modified}</LastModified><ETag>&quot;{etag}&quot;</ETag><Size>{size_bytes}</Size><StorageClass>STANDARD</StorageClass>"
                ),
            );
        }
        for folder in &self.folders {
            write_element("CommonPrefixes", &format!("<Prefix>{}</Prefix>", text(folder)));
        }
        let (head, body) = xml.split_once('\n').unwrap_or_default();
        format!(
            "{head}\n<ListBucketResult xmlns=\"http://s3.amazonaws.com/doc/2006-03-01/\">{body}</ListBucketResult>"
        )
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use proptest::prelude::*;
    use velo_object::{BlobId, EntryKind, Lookup, SizedBlob, TreeBuilder, path_order};

    use super::*;

    /// A tree with these files, except those whose path is also a directory.
    fn lookup(paths: &BTreeSet<Vec<u8>>) -> Lookup {
        let is_file = |path: &&Vec<u8>| {
            let directory = [path.as_slice(), b"/"].concat();
            !paths.range(directory.clone()..).next().is_some_and(|next| next.starts_with(&directory))
        };
        let mut files: Vec<_> = paths.iter().filter(is_file).collect();
        files.sort_by(|a, b| path_order(a, b));
        let mut builder = TreeBuilder::new();
        let content = SizedBlob { blob: BlobId::of(b"a"), size_bytes: 1 << 20 };
        for path in files {
            builder.content(path, EntryKind::File, content, 0).expect("an entry");
        }
        Lookup::parse(builder.finish(&[]).expect("a tree").into_bytes()).expect("a table")
    }

    #[test]
    fn names_outside_the_page_are_not_opened() {
        let includes = |prefix: &str, after: &str| {
            let query = Query { prefix: prefix.to_owned(), after: after.to_owned(), ..Query::default() };
            [("m:v1", false), ("m:v1", true), ("m:v10", true), ("m:v11", true)]
                .map(|(name, is_tree)| query.may_include(name, is_tree))
        };
        assert_eq!(includes("m:v1", ""), [true; 4]);
        assert_eq!(includes("m:v10/", ""), [false, false, true, false]);
        assert_eq!(includes("m:v1/a", ""), [false, true, false, false]);
        assert_eq!(includes("", "m:v1"), [false, true, true, true]);
        assert_eq!(includes("", "m:v1-"), [false, true, true, true]);
        assert_eq!(includes("", "m:v10/z"), [false, false, true, true]);
    }

    proptest! {
        #[test]
        fn the_candidates_make_the_same_page_as_all_files(
            paths in prop::collection::btree_set(
                prop::string::bytes_regex(r"(?-u)[ab\-\xff]{1,2}(/[ab\-]{1,2}){0,2}").expect("a pattern"), 0..40),
            prefix in "(n(/[ab/-]{0,2})?)?",
            after in "(n/[ab/-]{0,4})?",
            delimiter in "/|/|-|--|",
            max_keys in 0usize..6,
        ) {
            let table = lookup(&paths);
            let query = Query { prefix, after, delimiter, max_keys, ..Query::default() };
            let keys = table.tree().iter().filter_map(|entry| Some(format!("n/{}", str::from_utf8(entry.path).ok()?)));
            let [mut expected, mut actual] = [(); 2].map(|()| Page::new(query.clone()));
            for key in keys.collect::<BTreeSet<_>>() {
                expected.add(Object { key, size_bytes: 1 << 20, etag: BlobId::of(b"a").to_hex(), modified: String::new() });
            }
            let candidates = query.candidates("n/", |from| {
                let mut files = table.files_from(&|path| path < from.as_bytes());
                let key = format!("n/{}", files.find_map(|entry| str::from_utf8(entry.path).ok())?);
                Some(Object { key, size_bytes: 1 << 20, etag: BlobId::of(b"a").to_hex(), modified: String::new() })
            });
            prop_assert!(candidates.len() <= max_keys + 1);
            candidates.into_iter().for_each(|object| actual.add(object));
            prop_assert_eq!(actual.to_xml("velo"), expected.to_xml("velo"));
        }
    }

    fn page(parameters: &[(&str, &str)]) -> (Vec<String>, Vec<String>, Option<String>) {
        let parameters: Vec<_> =
            parameters.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned())).collect();
        let mut page = Page::new(Query::parse(&parameters).expect("a valid query"));
        for key in ["a", "b/1", "b/2", "b/c/3", "c&d", "e/1", "f"] {
            let etag = "00".to_owned();
            let modified = "2026-01-01T00:00:00.000Z".to_owned();
            page.add(Object { key: key.to_owned(), size_bytes: 1, etag, modified });
        }
        let next = page.is_full().then(|| page.last_key.clone());
        (page.objects.into_iter().map(|object| object.key).collect(), page.folders, next)
    }

    #[test]
    fn the_response_follows_the_parameters() {
        let xml = |parameters: &[(&str, &str)]| {
            let parameters: Vec<_> =
                parameters.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned())).collect();
            let mut page = Page::new(Query::parse(&parameters)?);
            for key in ["a b", "c\u{1}"] {
                let etag = "00".to_owned();
                let modified = String::new();
                page.add(Object { key: key.to_owned(), size_bytes: 1, etag, modified });
            }
            Ok::<_, S3Error>(page.to_xml("velo"))
        };
        let first =
            xml(&[("list-type", "2"), ("max-keys", "1"), ("start-after", "A/"), ("encoding-type", "url")]);
        let first = first.expect("a page");
        for part in [
            "<StartAfter>A/</StartAfter>",
            "<Key>a%20b</Key>",
            "<NextContinuationToken>612062</NextContinuationToken>",
            "<IsTruncated>true</IsTruncated>",
        ] {
            assert!(first.contains(part), "{part} in {first}");
        }
        let next = xml(&[("list-type", "2"), ("continuation-token", "612062"), ("encoding-type", "url")]);
        let next = next.expect("a page");
        assert!(next.contains("<Key>c%01</Key>") && !next.contains("a%20b"), "{next}");
        let empty_page = xml(&[("max-keys", "0")]).expect("a page");
        assert!(
            empty_page.contains("<IsTruncated>false</IsTruncated>") && !empty_page.contains("<Key>"),
            "{empty_page}"
        );
        for invalid in [("max-keys", "-1"), ("encoding-type", "xml"), ("continuation-token", "zz")] {
            let error = xml(&[("list-type", "2"), invalid]).map_err(|error| error.code);
            assert_eq!(error, Err(Code::InvalidArgument), "{invalid:?}");
        }
    }

    #[test]
    fn pages_contain_each_key_and_folder_once() {
        let all = page(&[("list-type", "2")]);
        assert_eq!((all.0.len(), all.1.len(), all.2), (7, 0, None));
        let (keys, folders, _) = page(&[("delimiter", "/")]);
        assert_eq!(
            (keys, folders),
            (vec!["a".into(), "c&d".into(), "f".into()], vec!["b/".into(), "e/".into()])
        );
        let (keys, folders, _) = page(&[("delimiter", "/"), ("prefix", "b/")]);
        assert_eq!((keys, folders), (vec!["b/1".to_owned(), "b/2".into()], vec!["b/c/".to_owned()]));
        for delimiter in ["", "/"] {
            let mut next = Some(String::new());
            let mut seen = Vec::new();
            while let Some(after) = next {
                let result = page(&[
                    ("list-type", "2"),
                    ("max-keys", "2"),
                    ("delimiter", delimiter),
                    ("start-after", &after),
                ]);
                seen.extend(result.0.into_iter().chain(result.1));
                next = result.2;
            }
            seen.sort();
            assert_eq!(seen.len(), if delimiter.is_empty() { 7 } else { 5 }, "{seen:?}");
            seen.dedup();
            assert_eq!(seen.len(), if delimiter.is_empty() { 7 } else { 5 }, "{seen:?}");
        }
    }
}
