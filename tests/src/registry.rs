//! A real container registry behind a link that counts and limits its bytes, and the clients for it.

use std::fs;
use std::io::{Read as _, Write as _};
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use serde_json::{Value, json};
use velo_peers::mirror::Checksum;

use crate::services::{Service, debian_program, http};
use crate::{Node, Settings, has_program, skip, text};

/// The media type of a layer without compression.
pub const LAYER: &str = "application/vnd.oci.image.layer.v1.tar";

/// The link between a registry and all its clients.
#[derive(Default)]
pub struct Link {
    /// Bytes from the registry, with headers.
    pub sent_bytes: AtomicU64,
    /// The rate of all connections together, or 0 for no limit.
    pub bytes_per_s: AtomicU64,
    /// If not 0, a connection pauses after it has carried this many bytes.
    pub pause_after_bytes: AtomicU64,
    busy_until: Mutex<Option<Instant>>,
    target: Mutex<Option<SocketAddr>>,
}

impl Link {
    fn forward(&self, mut client: &TcpStream) -> std::io::Result<()> {
        let mut server = TcpStream::connect(self.target.lock().ok_or(std::io::ErrorKind::NotConnected)?)?;
        client.set_nodelay(true)?;
        let mut requests = client.try_clone()?;
        let mut to_server = server.try_clone()?;
        std::thread::spawn(move || {
            let _ = std::io::copy(&mut requests, &mut to_server);
            to_server.shutdown(Shutdown::Both)
        });
        let mut buffer = vec![0; 16 << 10];
        let mut carried = 0;
        while let length @ 1.. = server.read(&mut buffer)? {
            carried += length as u64;
            while (1..carried).contains(&self.pause_after_bytes.load(Ordering::Relaxed)) {
                std::thread::sleep(Duration::from_millis(20));
            }
            if let rate @ 1.. = self.bytes_per_s.load(Ordering::Relaxed) {
                let mut busy_until = self.busy_until.lock();
                // A short burst makes up for late wake-ups.
                let earliest = Instant::now() - Duration::from_millis(20);
                let start = busy_until.unwrap_or(earliest).max(earliest);
                let end = *busy_until.insert(start + Duration::from_secs_f64(length as f64 / rate as f64));
                drop(busy_until);
                std::thread::sleep(end.saturating_duration_since(Instant::now()));
            }
            self.sent_bytes.fetch_add(length as u64, Ordering::Relaxed);
            client.write_all(&buffer[..length])?;
        }
        Ok(())
    }
}

/// CNCF Distribution, from the Debian package `docker-registry`.
pub struct Registry {
    /// The address for clients, which stays the same after a restart.
    pub address: SocketAddr,
    /// The link behind that address. Pushes bypass it.
    pub link: Arc<Link>,
    /// Its files.
    pub dir: tempfile::TempDir,
    program: PathBuf,
    service: Option<Service>,
}

impl Registry {
    /// Starts an empty registry without a login. Reports a skip if it or skopeo is missing.
    pub fn start() -> Option<Self> {
        if !has_program("skopeo") {
            skip("skopeo is missing (the Debian package skopeo)");
            return None;
        }
        let program = debian_program("docker-registry")?;
        let listener = TcpListener::bind("127.0.0.1:0").expect("a free port");
        let address = listener.local_addr().expect("an address");
        let link = Arc::<Link>::default();
        let dir = tempfile::tempdir().expect("a directory");
        let mut registry = Self { address, link: Arc::clone(&link), dir, program, service: None };
        std::thread::spawn(move || {
            for client in listener.incoming().flatten() {
                let link = Arc::clone(&link);
                std::thread::spawn(move || (link.forward(&client), client.shutdown(Shutdown::Both)));
            }
        });
        registry.restart(&Value::Null);
        Some(registry)
    }

    /// Starts the registry with this section `auth`.
    pub fn restart(&mut self, auth: &Value) {
        self.stop();
        let service = Service::start(|port| {
            let config = json!({
                "version": "0.1",
                "storage": { "filesystem": { "rootdirectory": self.dir.path() } },
                "http": { "addr": format!("127.0.0.1:{port}") },
                "auth": auth,
            });
            let path = self.dir.path().join("config.yml");
            let mut command = Command::new(&self.program);
            fs::write(&path, config.to_string()).expect("written");
            // The registry takes each variable `REGISTRY_*` for a setting.
            command.env_clear().arg("serve").arg(path);
            command
        });
        *self.link.target.lock() = Some(self.service.insert(service).address);
    }

    /// Kills the registry.
    pub fn stop(&mut self) {
        *self.link.target.lock() = None;
        self.service = None;
    }

    /// Returns the settings of nodes that mirror only this registry, and have only the login in `auth.json`.
    pub fn settings(&self) -> Settings {
        Settings {
            extra: format!("[oci]\nlisten = \"127.0.0.1:0\"\nregistries = [\"http://{}\"]\n", self.address),
            environment: vec![("REGISTRY_AUTH_FILE", text(&self.dir.path().join("auth.json")).to_owned())],
            ..Settings::default()
        }
    }

    /// Returns the name of an image as clients pull it directly from a node.
    pub fn at_node(&self, node: &Node, image: &str) -> String {
        format!("{}/127.0.0.1__{}/{image}", node.oci().expect("a mirror"), self.address.port())
    }

    fn url(&self, path: &str) -> String {
        format!("{}/v2/{path}", self.service.as_ref().expect("a running registry").url())
    }

    /// Uploads a blob, and returns its descriptor.
    pub fn push_blob(&self, name: &str, media_type: &str, content: &[u8]) -> Value {
        let (_, head, _) = http("POST", &self.url(&format!("{name}/blobs/uploads/")), &[], b"");
        let location = head.lines().find_map(|line| line.strip_prefix("Location: ")).expect(&head);
        let digest = Checksum::of(content).to_string();
        assert_eq!(http("PUT", &format!("{location}&digest={digest}"), &[], content).0, 201);
        json!({ "mediaType": media_type, "digest": digest, "size": content.len() })
    }

    /// Uploads a manifest or an index, and returns its descriptor.
    pub fn push_manifest(&self, name: &str, tag: &str, mut manifest: Value) -> Value {
        let kind = if manifest["manifests"].is_array() { "index" } else { "manifest" };
        let media_type = format!("application/vnd.oci.image.{kind}.v1+json");
        manifest["schemaVersion"] = 2.into();
        manifest["mediaType"] = media_type.clone().into();
        let url = self.url(&format!("{name}/manifests/{tag}"));
        let body = manifest.to_string().into_bytes();
        let (status, _, error) = http("PUT", &url, &[("Content-Type", &media_type)], &body);
        assert_eq!(status, 201, "{}", String::from_utf8_lossy(&error));
        json!({ "mediaType": media_type, "digest": Checksum::of(&body).to_string(), "size": body.len() })
    }

    /// Uploads an image, and returns its entry for an index.
    pub fn push_image(&self, name: &str, tag: &str, architecture: &str, layers: &[&[u8]]) -> Value {
        let layers: Vec<_> = layers.iter().map(|layer| self.push_blob(name, LAYER, layer)).collect();
        let digests: Vec<_> = layers.iter().map(|layer| &layer["digest"]).collect();
        let platform = json!({ "os": "linux", "architecture": architecture });
        let mut config = platform.clone();
        config["rootfs"] = json!({ "type": "layers", "diff_ids": digests });
        let config =
            self.push_blob(name, "application/vnd.oci.image.config.v1+json", config.to_string().as_bytes());
        let mut entry = self.push_manifest(name, tag, json!({ "config": config, "layers": layers }));
        entry["platform"] = platform;
        entry
    }

    /// Returns the file in which the registry keeps this content.
    pub fn stored_file(&self, content: &[u8]) -> PathBuf {
        let hex = hex::encode(Checksum::of(content).parts().2);
        self.dir.path().join(format!("docker/registry/v2/blobs/sha256/{}/{hex}/data", &hex[..2]))
    }
}

/// Builds a tar archive without checking its paths. The data of a link is its target.
pub fn archive(entries: &[(&str, tar::EntryType, u32, &[u8])]) -> Vec<u8> {
    let mut builder = tar::Builder::new(Vec::new());
    for &(path, kind, mode, mut data) in entries {
        let mut header = tar::Header::new_gnu();
        header.as_old_mut().name[..path.len()].copy_from_slice(path.as_bytes());
        if !kind.is_file() {
            header.set_link_name_literal(std::mem::take(&mut data)).expect("a short target");
        }
        header.set_entry_type(kind);
        header.set_mode(mode);
        header.set_size(data.len() as u64);
        header.set_cksum();
        builder.append(&header, data).expect("in memory");
    }
    builder.into_inner().expect("in memory")
}

/// Builds a layer with one random file.
pub fn random_layer(name: &str, bytes: usize) -> Vec<u8> {
    let mut content = vec![0; bytes];
    blake3::Hasher::new().update(name.as_bytes()).finalize_xof().fill(&mut content);
    archive(&[(name, tar::EntryType::Regular, 0o644, &content)])
}

/// Returns a command that copies all platforms of an image to `home/image`, with the settings in `home`.
pub fn skopeo(home: &Path, image: &str) -> Command {
    fs::create_dir_all(home.join(".config/containers")).expect("a directory");
    fs::write(home.join(".config/containers/registries.conf"), "").expect("written");
    let mut command = Command::new("skopeo");
    command.env_clear().envs(std::env::var_os("PATH").map(|path| ("PATH", path)));
    command.env("HOME", home).env("XDG_RUNTIME_DIR", home).stdin(Stdio::null());
    command.args(["--insecure-policy", "copy", "--quiet", "--all", "--src-tls-verify=false"]);
    // With this kind of destination it fetches layers concurrently, as podman and containerd do.
    command.arg("--dest-oci-accept-uncompressed-layers");
    command.arg(format!("docker://{image}")).arg(format!("oci:{}/image", home.display()));
    command
}

/// Runs commands at the same time. All must succeed.
pub fn run_all(commands: impl IntoIterator<Item = Command>) {
    std::thread::scope(|scope| {
        for mut command in commands {
            scope.spawn(move || {
                let output = command.output().expect("the program starts");
                assert!(output.status.success(), "{command:?}: {}", String::from_utf8_lossy(&output.stderr));
            });
        }
    });
}
