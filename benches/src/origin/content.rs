//! The files of the origin, and the listings that describe them as a bucket and as a hub.

use std::fmt::Write as _;
use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::time::{Duration, UNIX_EPOCH};

use serde_json::json;
use velo_tests::content::random_file;

use crate::hub::hashes;

/// The name of the bucket.
pub const BUCKET: &str = "models";
/// The bucket for uploads. The server keeps the parts of an object as the files of a folder.
pub const UPLOADS: &str = "uploads";
/// The repository of the hub. It has only the large file.
pub const REPOSITORY: &str = "org/large";
/// The only commit of that repository.
pub const COMMIT: &str = "0123456789abcdef0123456789abcdef01234567";
/// The number of objects on a page of a listing, as with S3.
const PAGE_OBJECTS: u64 = 1000;
/// The modification time of all files, in seconds and as S3 writes it.
const MODIFIED: (u64, &str) = (1_767_225_600, "2026-01-01T00:00:00.000Z");

/// A prefix of the bucket, with files of equal size.
pub struct Set {
    /// The prefix, without a slash.
    pub prefix: &'static str,
    /// The folder with the files.
    pub dir: PathBuf,
    /// The number of files.
    pub count: u64,
    /// The size of each file.
    pub file_bytes: u64,
}

impl Set {
    /// Writes the files, and the pages of their listing as `listings/PREFIX` with the token appended.
    pub fn create(root: &Path, prefix: &'static str, count: u64, file_bytes: u64) -> anyhow::Result<Self> {
        let set = Self { prefix, dir: root.join(BUCKET).join(prefix), count, file_bytes };
        fs::create_dir_all(&set.dir)?;
        let (seconds, date) = MODIFIED;
        let mut names = Vec::from_iter((0..count).map(file_name));
        names.sort();
        let mut pages = vec![String::new(); count.div_ceil(PAGE_OBJECTS) as usize];
        for (index, name) in (0..).zip(names) {
            let path = set.dir.join(&name);
            random_file(&path, file_bytes + index, file_bytes);
            File::open(&path)?.set_modified(UNIX_EPOCH + Duration::from_secs(seconds))?;
            // nginx derives the same ETag from the time and the size.
            write!(
                pages[(index / PAGE_OBJECTS) as usize],
                "<Contents><Key>{prefix}/{name}</Key><LastModified>{date}</LastModified>\
                 <ETag>\"{seconds:x}-{file_bytes:x}\"</ETag><Size>{file_bytes}</Size></Contents>"
            )?;
        }
        for (page, objects) in pages.iter().enumerate() {
            let end = match page + 1 {
                next if next == pages.len() => "<IsTruncated>false</IsTruncated>".to_owned(),
                next => format!(
                    "<IsTruncated>true</IsTruncated><NextContinuationToken>{next}</NextContinuationToken>"
                ),
            };
            let name = if page == 0 { prefix.to_owned() } else { format!("{prefix}{page}") };
            fs::write(
                root.join("listings").join(name),
                format!("<ListBucketResult>{end}{objects}</ListBucketResult>"),
            )?;
        }
        Ok(set)
    }

    /// The size of all files.
    pub fn bytes(&self) -> u64 {
        self.count * self.file_bytes
    }

    /// The path of a file in the URLs of the server.
    pub fn url_path(&self, index: u64) -> String {
        format!("/{BUCKET}/{}/{}", self.prefix, file_name(index))
    }

    /// The URL of the prefix.
    pub fn s3_url(&self) -> String {
        format!("s3://{BUCKET}/{}/", self.prefix)
    }
}

/// The name of a file in its set.
pub fn file_name(index: u64) -> String {
    format!("part-{index}")
}

/// All that the origin serves.
pub struct Content {
    /// The root of the web server.
    pub root: PathBuf,
    /// One large file.
    pub large: Set,
    /// The digest that the hub gives for it.
    pub large_sha256: String,
    /// The same amount in eight files.
    pub shards: Set,
    /// Many small files.
    pub small: Set,
}

impl Content {
    /// Writes all files and listings below `root`.
    pub fn create(root: &Path, quick: bool) -> anyhow::Result<Self> {
        let large_bytes = if quick { 64 << 20 } else { 1 << 30 };
        fs::create_dir_all(root.join("listings"))?;
        let large = Set::create(root, "large", 1, large_bytes)?;
        let shards = Set::create(root, "shards", 8, large_bytes / 8)?;
        let small = Set::create(root, "small", if quick { 200 } else { 2000 }, 16 << 10)?;

        let name = file_name(0);
        let (_, sha256) = hashes(&large.dir.join(&name))?;
        let description = json!({"id": REPOSITORY, "sha": COMMIT, "private": false, "gated": false,
            "siblings": [{"rfilename": name}]});
        let tree = json!([{"type": "file", "path": name, "size": large_bytes, "oid": &sha256[..40],
            "lfs": {"oid": sha256, "size": large_bytes, "pointerSize": 135}}]);
        fs::write(root.join("description"), description.to_string())?;
        fs::write(root.join("tree"), tree.to_string())?;
        Ok(Self { root: root.to_owned(), large, large_sha256: sha256, shards, small })
    }
}
