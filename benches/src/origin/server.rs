//! nginx as a bucket and as a hub, with TLS. It has one port for each kind of link.

use std::fs::{self, File};
use std::net::{Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use anyhow::Context as _;
use velo_tests::{Cluster, Settings};

use super::content::{BUCKET, COMMIT, Content, REPOSITORY, UPLOADS};
use crate::certificates;
use crate::nodes::text;
use crate::timing::io_counter;
use crate::tools::{self, Server};

/// The rate of each connection of a limited link.
const CONNECTION_BYTES_PER_S: u64 = 10_000_000;
/// The delay of each request for a file on a limited link.
const LATENCY_MS: u32 = 20;
/// Time without output after which the server counts as idle.
const IDLE_AFTER: Duration = Duration::from_millis(500);

/// Script that opens listeners and then becomes nginx, which inherits them. Arguments: a list of `PORT=RATE`,
/// and the command.
///
/// The kernel paces each connection. nginx's own `limit_rate` starts anew with each request and lets a
/// second's worth pass at once, so it would hardly limit ranges. Reno leaves the pacing to that option alone.
const LISTEN: &str = "
import os, socket, sys
SO_MAX_PACING_RATE = 47
descriptors = ''
for entry in sys.argv[1].split():
    port, rate = map(int, entry.split('='))
    listener = socket.create_server(('127.0.0.1', port), backlog=4096)
    listener.setsockopt(socket.IPPROTO_TCP, socket.TCP_CONGESTION, b'reno')
    if rate:
        listener.setsockopt(socket.SOL_SOCKET, SO_MAX_PACING_RATE, rate)
    listener.setblocking(False)
    listener.set_inheritable(True)
    descriptors += f'{listener.detach()};'
os.execve(sys.argv[2], sys.argv[2:], dict(os.environ, NGINX=descriptors))
";

/// A way to the server. The value is its port, which is free in a new namespace.
#[derive(Clone, Copy)]
pub enum Link {
    /// A rate for each connection, and a delay for each request.
    Limited = 9001,
    /// The same limits, and the server offers HTTP/2.
    Http2 = 9002,
    /// No limits.
    Unlimited = 9003,
}

impl Link {
    /// The URL of the bucket's server.
    pub fn url(self) -> String {
        format!("https://127.0.0.1:{}", self as u16)
    }
}

/// The running server.
pub struct Origin {
    /// What it serves.
    pub content: Content,
    /// The certificate that clients must trust.
    pub authority: PathBuf,
    dir: PathBuf,
    server: Server,
}

impl Origin {
    /// Starts the server with its own files in `dir`.
    pub fn start(dir: &Path, content: Content) -> anyhow::Result<Self> {
        certificates::write(dir)?;
        fs::write(dir.join("nginx.conf"), configuration(dir, &content))?;
        let [limited, http2, unlimited] =
            [Link::Limited, Link::Http2, Link::Unlimited].map(|link| link as u16);
        let mut command = Command::new("python3");
        let rate = CONNECTION_BYTES_PER_S;
        command.args(["-c", LISTEN, &format!("{limited}={rate} {http2}={rate} {unlimited}=0")]);
        command.arg(tools::find("nginx").context("nginx is not installed")?);
        command.args(["-c", "nginx.conf", "-e", "error.log", "-p"]).arg(dir);
        command.stderr(File::create(dir.join("stderr"))?);
        let mut server = Server::start(command, SocketAddr::from((Ipv4Addr::LOCALHOST, unlimited)))?;
        let authority = dir.join("authority.pem");
        // The port is open before nginx has read its configuration.
        let mut probe = Command::new("curl");
        probe.env_clear().envs(std::env::var_os("PATH").map(|path| ("PATH", path)));
        probe.args(["-sSf", "--cacert"]).arg(&authority).arg(format!("{}/tree", Link::Unlimited.url()));
        tools::run(&mut probe).with_context(|| fs::read_to_string(dir.join("stderr")).unwrap_or_default())?;
        server.find_workers();
        Ok(Self { content, authority, dir: dir.to_owned(), server })
    }

    /// The variables with which a client trusts the server, and uses no credentials or proxy of the user.
    pub fn environment(&self) -> anyhow::Result<Vec<(&'static str, String)>> {
        let variables = [
            ("SSL_CERT_FILE", text(&self.authority)?),
            ("HOME", text(&self.dir)?),
            ("HF_TOKEN", ""),
            ("HF_HUB_DISABLE_IMPLICIT_TOKEN", "1"),
            ("AWS_ACCESS_KEY_ID", "benchmark"),
            ("AWS_SECRET_ACCESS_KEY", "benchmark"),
            ("AWS_REGION", "us-east-1"),
            ("AWS_EC2_METADATA_DISABLED", "true"),
            ("NO_PROXY", "127.0.0.1,localhost"),
        ];
        Ok(variables.map(|(name, value)| (name, value.to_owned())).into())
    }

    /// Returns a command for another tool, with only [`Self::environment`].
    pub fn client(&self, program: &str) -> anyhow::Result<Command> {
        let path = tools::find(program).with_context(|| format!("{program} is not installed"))?;
        let mut command = Command::new(path);
        command.env_clear().envs(self.environment()?);
        Ok(command)
    }

    /// Starts empty nodes that read over this link, each with a hub endpoint and an S3 endpoint.
    pub fn cluster(&self, link: Link, nodes: usize) -> anyhow::Result<Cluster> {
        Ok(Cluster::start_with(nodes, &self.settings(link)?))
    }

    /// Returns the settings of those nodes.
    pub fn settings(&self, link: Link) -> anyhow::Result<Settings> {
        // The hub's files are on another host, as those of the public one are.
        let extra = format!(
            "[origin]\nendpoint = '{}'\n[hub]\nlisten = '127.0.0.1:0'\nupstream = 'https://localhost:{}'\n\
             [s3]\nlisten = '127.0.0.1:0'\nany_signature = true\n",
            link.url(),
            link as u16
        );
        Ok(Settings { extra, environment: self.environment()?, ..Settings::default() })
    }

    /// Waits until the server has stopped sending.
    pub fn wait_until_idle(&self) {
        let output_bytes = || self.server.pids.iter().map(|pid| io_counter(*pid, "wchar")).sum::<u64>();
        loop {
            let before = output_bytes();
            std::thread::sleep(IDLE_AFTER);
            if output_bytes() == before {
                return;
            }
        }
    }

    /// Returns the bytes of all bodies so far. A response counts when it has ended, so its client must be
    /// gone.
    pub fn sent_bytes(&self) -> anyhow::Result<u64> {
        self.wait_until_idle();
        let log = fs::read_to_string(self.dir.join("sent.log"))?;
        Ok(log.lines().map(str::parse::<u64>).sum::<Result<u64, _>>()?)
    }
}

/// Returns the configuration of a single nginx process.
///
/// Without further modules nginx can delay only a refusal. So a limited link refuses each request for a file,
/// and the file is the error page.
fn configuration(dir: &Path, content: &Content) -> String {
    let dir = dir.display();
    let root = content.root.display();
    let [limited, http2, unlimited] = [Link::Limited, Link::Http2, Link::Unlimited].map(|link| link as u16);
    let large_path = content.large.url_path(0);
    let large_bytes = content.large.file_bytes;
    let sha256 = &content.large_sha256;
    // With `master_process off`, nginx 1.22 crashes on inherited sockets.
    format!(
        r#"daemon off; user root; worker_processes 1; pid {dir}/pid;
events {{ worker_connections 4096; }}
http {{
  client_body_temp_path {dir}/b; proxy_temp_path {dir}/p; fastcgi_temp_path {dir}/f;
  uwsgi_temp_path {dir}/u; scgi_temp_path {dir}/s;
  log_format sent '$body_bytes_sent'; access_log {dir}/sent.log sent;
  keepalive_requests 1000000; output_buffers 2 256k; default_type application/octet-stream;
  server {{
    listen 127.0.0.1:{limited} ssl; listen 127.0.0.1:{http2} ssl http2; listen 127.0.0.1:{unlimited} ssl;
    ssl_certificate {dir}/server.pem; ssl_certificate_key {dir}/server.key;
    ssl_protocols TLSv1.3; ssl_conf_command Ciphersuites TLS_AES_128_GCM_SHA256;
    root {root};
    location ~ ^/{BUCKET}/?$ {{
      set $page "";
            if ($args ~ continuation-token=([0-9]+)) {{ set $page $1; }}
            if ($arg_prefix ~ ^(?<set>[a-z]+)) {{ rewrite ^ /listings/$set$page last; }}
      return 200;
    }}
    location /{BUCKET}/ {{
      if (!-f $request_filename) {{ return 404; }}
      auth_request /admit; auth_delay {LATENCY_MS}ms; error_page 401 = @file;
    }}
    location ~ ^/{UPLOADS}/?$ {{ return 200 '<ListBucketResult></ListBucketResult>'; }}
        location /{UPLOADS}/ {{
            dav_methods PUT; create_full_put_path on; client_max_body_size 0; client_body_buffer_size 256k;
            add_header ETag '"0"';
            if ($arg_partNumber) {{ rewrite ^ $uri.parts/$arg_partNumber break; }}
            if ($request_method = POST) {{ return 200 '<Result><UploadId>0</UploadId></Result>'; }}
        }}
        location = /admit {{ internal; if ($server_port = {unlimited}) {{ return 204; }} return 401; }}
    location @file {{ }}
    location /api/models/{REPOSITORY} {{ try_files /description =404; }}
    location /api/models/{REPOSITORY}/tree/ {{ try_files /tree =404; }}
    location /{REPOSITORY}/resolve/ {{
      add_header X-Repo-Commit {COMMIT};
      add_header X-Linked-Size {large_bytes};
      add_header X-Linked-Etag '"{sha256}"';
      return 302 https://127.0.0.1:$server_port{large_path};
    }}
  }}
}}
"#
    )
}
