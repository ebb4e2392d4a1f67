//! Installs and starts third-party programs for tests: S3 servers, Azurite, nginx, Redis, etcd and Python.
//!
//! If a program is unavailable, its function reports a skip and returns `None`.

use std::fs;
use std::io;
use std::net::{Ipv4Addr, SocketAddr, TcpStream};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant, SystemTime};

use socket2::{Domain, Socket, Type};

use crate::{Settings, TIMEOUT, has_program, skip};

/// A server process, killed on drop.
pub struct Service {
    /// Address on which the server listens.
    pub address: SocketAddr,
    child: Child,
    _reservation: Socket,
}

/// Binds a free port without listening. The kernel then assigns it to no other socket, but a server that sets
/// `SO_REUSEADDR` can still ask for it by number.
fn reserve_port() -> io::Result<(Socket, u16)> {
    let socket = Socket::new(Domain::IPV4, Type::STREAM, None)?;
    socket.set_reuse_address(true)?;
    socket.bind(&SocketAddr::from((Ipv4Addr::UNSPECIFIED, 0)).into())?;
    let port = socket.local_addr()?.as_socket().expect("an IP address").port();
    Ok((socket, port))
}

impl Service {
    /// Passes a free port of 127.0.0.1 to `command`, starts the server, and waits until it listens. No other
    /// test gets the port while the server starts, or after [`Self::kill`].
    ///
    /// # Panics
    /// If the server ends, or does not listen in time.
    pub fn start(command: impl FnOnce(u16) -> Command) -> Self {
        let started_at = Instant::now();
        let (reservation, port) = reserve_port().expect("a free port");
        let address = SocketAddr::from((Ipv4Addr::LOCALHOST, port));
        let mut command = command(port);
        let child = command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null()).spawn();
        let mut service =
            Self { address, child: child.expect("the program starts"), _reservation: reservation };
        while TcpStream::connect_timeout(&address, Duration::from_secs(1)).is_err() {
            assert_eq!(service.child.try_wait().expect("a child"), None, "{command:?} has ended");
            assert!(started_at.elapsed() < TIMEOUT, "{command:?} does not listen on {address}");
            std::thread::sleep(Duration::from_millis(20));
        }
        service
    }

    /// Base URL of the server.
    pub fn url(&self) -> String {
        format!("http://{}", self.address)
    }

    /// Process id of the server.
    pub fn pid(&self) -> i32 {
        self.child.id() as i32
    }

    /// Kills the server.
    pub fn kill(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

impl Drop for Service {
    fn drop(&mut self) {
        self.kill();
    }
}

/// Returns cargo's target directory, in which third-party programs are installed.
fn target() -> Option<PathBuf> {
    let own = std::env::current_exe().expect("a program has a path");
    // Cargo writes the first file only into a directory that it makes itself.
    let is_target =
        |dir: &&Path| ["CACHEDIR.TAG", ".rustc_info.json"].iter().any(|name| dir.join(name).is_file());
    let found = own.ancestors().find(is_target).map(Path::to_owned);
    if found.is_none() {
        skip(&format!("third-party programs: {} is in no build directory of cargo", own.display()));
    }
    found
}

/// Runs a command without output, and returns whether it succeeds.
fn succeeds(command: &mut Command) -> bool {
    let run = command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null()).status();
    run.is_ok_and(|status| status.success())
}

/// Runs a script of `tests/tools`, and returns the path that it prints. The scripts do nothing if `tests/run`
/// has installed the tool, and they wait for each other.
fn provide(script: &str, arguments: &[&str]) -> Option<PathBuf> {
    let mut command = Command::new(Path::new(env!("CARGO_MANIFEST_DIR")).join("tools").join(script));
    command.args(arguments).env("CARGO_TARGET_DIR", target()?).stderr(Stdio::inherit());
    let Some(output) = command.output().ok().filter(|output| output.status.success()) else {
        skip(&format!("the installation failed: tests/tools/{script} {}", arguments.join(" ")));
        return None;
    };
    Some(String::from_utf8_lossy(&output.stdout).trim().into())
}

/// Returns a program that `tests/tools/debian-packages` lists.
pub fn debian_program(program: &str) -> Option<PathBuf> {
    provide("debian", &["--path", program])
}

/// Returns Debian's kernel and an initial file system with busybox.
pub fn guest_kernel() -> Option<[PathBuf; 2]> {
    provide("kernel", &[]).map(|home| ["vmlinux", "initrd"].map(|name| home.join(name)))
}

/// Returns the interpreter of the shared Python environment, after installing the missing `packages`.
pub fn python(packages: &[&str]) -> Option<PathBuf> {
    python_in("python", packages)
}

/// Like [`python`], in a separate environment for other package versions. Packages are given as `NAME` or
/// `NAME==VERSION`.
pub fn python_in(environment: &str, packages: &[&str]) -> Option<PathBuf> {
    provide("python", &[&[environment], packages].concat()).map(|home| home.join("bin/python"))
}

/// Like [`python_in`], without installing dependencies.
pub fn python_without_dependencies(environment: &str, packages: &[&str]) -> Option<PathBuf> {
    python_in(environment, &[&["--no-deps"], packages].concat())
}

/// Installs PyTorch in the environment of this interpreter, or reports a skip and returns false. uv links the
/// files from its cache, so all environments share the gigabytes.
pub fn add_torch(python: &Path) -> bool {
    let environment = python.iter().nth_back(2).expect("a path that ends with NAME/bin/python");
    python_in(&environment.to_string_lossy(), &["torch"]).is_some()
}

/// Returns a program of a PyPI package. It gets its own environment, to avoid conflicts between dependencies.
pub fn tool(package: &str, program: &str) -> Option<PathBuf> {
    python_in(package, &[package]).map(|python| python.with_file_name(program))
}

/// Starts the S3 server moto, from PyPI, with a bucket `models`.
pub fn s3() -> Option<Service> {
    let python = python(&["moto[server]"])?;
    let service = Service::start(|port| {
        let mut command = Command::new(&python);
        command.arg(concat!(env!("CARGO_MANIFEST_DIR"), "/tools/s3_server.py"));
        command.args(["-H", "127.0.0.1", "-p", &port.to_string()]);
        command
    });
    let made = http("PUT", &format!("{}/models", service.url()), &[], b"");
    assert!(made.0 == 200, "the bucket is made: {made:?}");
    Some(service)
}

/// Returns the program of SeaweedFS. It is installed from conda-forge unless it is on the path.
pub fn seaweedfs_program() -> Option<PathBuf> {
    if has_program("weed") {
        return Some("weed".into());
    }
    let home = target()?.join("seaweedfs");
    let program = home.join("bin/weed");
    let mut install = Command::new("micromamba");
    install.args(["create", "--quiet", "--yes", "-c", "conda-forge", "seaweedfs", "--prefix"]).arg(&home);
    if !program.is_file() && !succeeds(&mut install) {
        skip("SeaweedFS is not installed, and micromamba could not install it");
        return None;
    }
    Some(program)
}

/// Starts SeaweedFS as an S3 server. It opens further fixed ports, so it needs a network namespace of its own.
pub fn seaweedfs(program: &Path, dir: &Path) -> Service {
    let credentials = [serde_json::json!({ "accessKey": S3_KEY, "secretKey": S3_KEY })];
    let identity = serde_json::json!({ "name": S3_KEY, "credentials": credentials, "actions": ["Admin"] });
    fs::create_dir_all(dir).expect("a folder for SeaweedFS");
    fs::write(dir.join("s3.json"), serde_json::json!({ "identities": [identity] }).to_string())
        .expect("space");
    Service::start(|port| {
        let mut command = Command::new(program);
        command.args([
            "server",
            "-dir=.",
            "-ip=127.0.0.1",
            "-master.volumeSizeLimitMB=300",
            "-volume.max=30",
        ]);
        command.args(["-s3", "-s3.config=s3.json", "-s3.port.grpc=18333", &format!("-s3.port={port}")]);
        command.current_dir(dir);
        command
    })
}

/// Access key and secret key of [`s3_of_files`] and [`seaweedfs`].
pub const S3_KEY: &str = "tests";

/// Starts the S3 server s3s-fs, from crates.io, with the directories in `root` as buckets. Unlike moto, it
/// keeps no object in memory.
pub fn s3_of_files(root: &Path) -> Option<Service> {
    let home = target()?.join("s3s-fs");
    let program = home.join("bin/s3s-fs");
    if !program.is_file() {
        let mut install = Command::new(std::env::var_os("CARGO").unwrap_or_else(|| "cargo".into()));
        install
            .args(["install", "--locked", "--features", "binary", "--root"])
            .arg(&home)
            .arg("s3s-fs@0.14.0");
        if !succeeds(&mut install) {
            skip("s3s-fs is missing and could not be installed");
            return None;
        }
    }
    Some(Service::start(|port| {
        let mut command = Command::new(&program);
        command.args(["--host", "127.0.0.1", "--port", &port.to_string()]);
        command.args(["--access-key", S3_KEY, "--secret-key", S3_KEY]).arg(root);
        command
    }))
}

/// Starts Azurite, an emulator of Azure Blob Storage from npm.
pub fn azure() -> Option<Service> {
    let program = provide("azurite", &[])?;
    Some(Service::start(|port| {
        let mut command = Command::new("node");
        command.arg(&program).args(["--blobHost", "127.0.0.1", "--blobPort", &port.to_string()]);
        command.args(["--inMemoryPersistence", "--skipApiVersionCheck", "--silent", "--disableTelemetry"]);
        command
    }))
}

/// Returns settings for an S3 endpoint in front of `bucket`. `extra_keys` is added to the section `[s3]`.
pub fn s3_endpoint(bucket: &Service, extra_keys: &str) -> Settings {
    let extra = format!(
        "[origin]\nendpoint = \"{}\"\nregion = \"us-east-1\"\n[s3]\nlisten = \"127.0.0.1:0\"\n{extra_keys}",
        bucket.url()
    );
    let environment = [
        ("AWS_ACCESS_KEY_ID", S3_KEY),
        ("AWS_SECRET_ACCESS_KEY", S3_KEY),
        ("AWS_EC2_METADATA_DISABLED", "true"),
    ];
    let environment = environment.map(|(name, value)| (name, value.to_owned())).into();
    Settings { extra, environment, ..Settings::default() }
}

/// Makes the files of a folder at least a minute old. A date of the current second is no version, so Velo would read a file
/// that was just written in another way than a moment later.
fn backdate_files(folder: &Path) {
    let paths = fs::read_dir(folder).into_iter().flatten().flatten().map(|entry| entry.path());
    for path in paths.filter(|path| path.is_file()) {
        let file = fs::File::open(path).expect("a readable file");
        let modified = file.metadata().and_then(|metadata| metadata.modified()).expect("its date");
        let latest = SystemTime::now() - Duration::from_secs(60);
        file.set_modified(modified.min(latest)).expect("its date is set");
    }
}

/// Starts nginx to serve `root`. `directives` is added to its `location` block.
pub fn nginx(root: &Path, scratch: &Path, directives: &str) -> Option<Service> {
    let program = debian_program("nginx")?;
    backdate_files(root);
    let dir = scratch.join("nginx");
    fs::create_dir_all(&dir).expect("a folder for nginx");
    let root = root.display().to_string();
    let dir = dir.display().to_string();
    Some(Service::start(|port| {
        let user = if rustix::process::geteuid().is_root() { "user root;\n" } else { "" };
        let config = format!(
            "daemon off;\nmaster_process off;\n{user}pid {dir}/pid;\nerror_log {dir}/error;\nevents {{}}\nhttp {{\n\
             access_log {dir}/access;\nlog_format bytes '$request_method $uri $body_bytes_sent';\naccess_log {dir}/bytes bytes;\n\
             client_body_temp_path {dir}/b;\nproxy_temp_path {dir}/p;\nfastcgi_temp_path {dir}/f;\nuwsgi_temp_path {dir}/u;\n\
             scgi_temp_path {dir}/s;\nserver {{\nlisten 127.0.0.1:{port};\nlocation / {{\nroot {root};\n{directives}\n}}\n}}\n}}\n"
        );
        let path = Path::new(&dir).join("nginx.conf");
        fs::write(&path, config).expect("its configuration");
        let mut command = Command::new(&program);
        command.arg("-p").arg(&dir).arg("-c").arg(&path);
        command
    }))
}

/// Returns the number of body bytes that nginx has logged as sent.
pub fn nginx_sent_bytes(scratch: &Path) -> u64 {
    let log = fs::read_to_string(scratch.join("nginx/bytes")).unwrap_or_default();
    log.lines().filter_map(|line| line.rsplit(' ').next()?.parse::<u64>().ok()).sum()
}

/// Sends a plain HTTP request, and returns the status, the raw header and the body.
pub fn http(method: &str, url: &str, headers: &[(&str, &str)], body: &[u8]) -> (u16, String, Vec<u8>) {
    use std::io::{Read as _, Write as _};
    let rest = url.strip_prefix("http://").expect("plain HTTP");
    let (host, path) = rest.split_once('/').unwrap_or((rest, ""));
    let mut stream = TcpStream::connect(host).expect("a connection");
    let mut head = format!("{method} /{path} HTTP/1.1\r\nHost: {host}\r\nConnection: close\r\n");
    head += &format!("Content-Length: {}\r\n", body.len());
    for (name, value) in headers {
        head += &format!("{name}: {value}\r\n");
    }
    stream.write_all(&[head.as_bytes(), b"\r\n", body].concat()).expect("written");
    let mut response = Vec::new();
    let _ = stream.read_to_end(&mut response);
    let end =
        response.windows(4).position(|four| four == b"\r\n\r\n").unwrap_or(response.len().saturating_sub(4));
    let body = response.split_off((end + 4).min(response.len()));
    let head = String::from_utf8_lossy(&response).into_owned();
    let status = head.split(' ').nth(1).and_then(|status| status.parse().ok()).unwrap_or(0);
    (status, head, body)
}

/// Starts Redis with a password and without persistence.
pub fn redis(password: &str) -> Option<Service> {
    if !has_program("redis-server") || !has_program("redis-cli") {
        skip("Redis is missing (the Debian package redis-server)");
        return None;
    }
    Some(Service::start(|port| redis_at(port, password)))
}

/// Starts a single etcd member with its data in `dir`.
pub fn etcd(dir: &Path) -> Option<Service> {
    etcd_on(dir, Ipv4Addr::LOCALHOST)
}

/// Like [`etcd`], on an address that includes 127.0.0.1.
pub fn etcd_on(dir: &Path, ip: Ipv4Addr) -> Option<Service> {
    if !has_program("etcd") {
        skip("etcd is missing (the Debian package etcd-server)");
        return None;
    }
    Some(Service::start(|port| {
        let mut command = Command::new("etcd");
        let own = format!("http://{ip}:{port}");
        command.arg("--data-dir").arg(dir).args([
            "--listen-client-urls",
            &own,
            "--advertise-client-urls",
            &own,
        ]);
        command.args(["--listen-peer-urls", "http://127.0.0.1:0"]);
        command
    }))
}

/// Builds the command that starts Redis on `port`.
pub fn redis_at(port: u16, password: &str) -> Command {
    let mut command = Command::new("redis-server");
    let port = port.to_string();
    command.args(["--port", &port, "--bind", "127.0.0.1", "--save", "", "--appendonly", "no"]);
    command.args(["--requirepass", password]);
    command
}

/// Sends a command to Redis and returns the response.
pub fn redis_command(service: &Service, password: &str, words: &[&str]) -> String {
    let port = service.address.port().to_string();
    let command = Command::new("redis-cli")
        .args(["-p", &port, "-a", password, "--no-auth-warning"])
        .args(words)
        .output();
    String::from_utf8_lossy(&command.expect("redis-cli starts").stdout).trim().to_owned()
}
