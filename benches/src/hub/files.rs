//! A fake hub: nginx serves a model with the hub's paths and headers. Both the hub's client and the nodes
//! download from it.

use std::fs::{self, File};
use std::io::Read as _;
use std::path::{Path, PathBuf};

use aws_lc_rs::digest::{Context, SHA256};
use serde_json::json;
use velo_object::{BlobId, PageBuffer};
use velo_tests::content::random_file;

use crate::tools::{self, Server};

/// The name of the repository.
pub(super) const MODEL: &str = "org/model";
/// Its only commit.
pub(super) const COMMIT: &str = "1111111111111111111111111111111111111111";

/// One large file of the model.
pub(super) struct ModelFile {
    pub(super) name: String,
    pub(super) path: PathBuf,
    pub(super) blob: BlobId,
    sha256: String,
}

/// Creates `count` files of `bytes` each under `root`, and the hub's API responses for them.
pub(super) fn make(root: &Path, count: u64, bytes: u64) -> anyhow::Result<Vec<ModelFile>> {
    let api_dir = root.join("api/models").join(MODEL);
    let folder = root.join(MODEL).join("resolve").join(COMMIT);
    for folder in [&api_dir.join("revision"), &api_dir.join("tree"), &folder] {
        fs::create_dir_all(folder)?;
    }
    let file = |number| {
        let name = format!("model-{number}-of-{count}.safetensors");
        let path = folder.join(&name);
        random_file(&path, number, bytes);
        let (blob, sha256) = hashes(&path)?;
        Ok(ModelFile { name, path, blob, sha256 })
    };
    let files = (1..=count).map(file).collect::<anyhow::Result<Vec<_>>>()?;
    let siblings: Vec<_> = files.iter().map(|file| json!({"rfilename": file.name})).collect();
    let revision = json!({"id": MODEL, "modelId": MODEL, "sha": COMMIT, "siblings": siblings, "tags": [],
        "private": false, "downloads": 0, "likes": 0});
    for name in ["main", COMMIT] {
        fs::write(api_dir.join("revision").join(name), revision.to_string())?;
    }
    let entry = |file: &ModelFile| {
        json!({"type": "file", "path": file.name, "size": bytes, "oid": &file.sha256[..40],
            "lfs": {"oid": file.sha256, "size": bytes, "pointerSize": 134}})
    };
    let tree: Vec<_> = files.iter().map(entry).collect();
    fs::write(api_dir.join("tree").join(COMMIT), json!(tree).to_string())?;
    Ok(files)
}

/// Starts nginx to serve the files.
pub(super) fn serve(scratch: &Path, root: &Path, files: &[ModelFile]) -> anyhow::Result<Server> {
    let tags: String = files
        .iter()
        .map(|file| format!("/{MODEL}/resolve/{COMMIT}/{} '\"{}\"';\n", file.name, file.sha256))
        .collect();
    // nginx leaves out a header whose value is empty.
    let extra = format!(
        "map_hash_bucket_size 256; map $uri $tag {{ default '';\n{tags}}}\netag off; add_header ETag $tag; add_header X-Repo-Commit {COMMIT};"
    );
    tools::nginx_with(scratch, root, false, &extra)
}

/// The id of a file's content, and its SHA-256.
pub fn hashes(path: &Path) -> anyhow::Result<(BlobId, String)> {
    let mut file = File::open(path)?;
    let mut buffer = PageBuffer::new(1 << 20);
    let mut blake3 = blake3::Hasher::new();
    let mut sha256 = Context::new(&SHA256);
    loop {
        let read = file.read(&mut buffer)?;
        if read == 0 {
            break;
        }
        blake3.update(&buffer[..read]);
        sha256.update(&buffer[..read]);
    }
    let sha256 = sha256.finish().as_ref().iter().map(|byte| format!("{byte:02x}")).collect();
    Ok((BlobId::from_bytes(*blake3.finalize().as_bytes()), sha256))
}
