//! The package mirror with the real uv, pip, npm and cargo, configured as in docs/guides/packages.md. Upstream is an
//! nginx with real packages.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use velo_tests::services::{Service, http, nginx, tool};
use velo_tests::{Cluster, Settings, has_program, skip};

const STATIC_INDEX: &str =
    "types { text/html html; application/json json; application/vnd.pypi.simple.v1+json simple; }
    try_files $uri $uri/index.html $uri/index.json $uri/index.simple =404;";
/// `user:secret` and `user:wrong`.
const LOGIN: &str = "Basic dXNlcjpzZWNyZXQ=";
const WRONG_LOGIN: &str = "Basic dXNlcjp3cm9uZw==";
const WHEEL: &str = "packages/ab/requests-2.32.3-py3-none-any.whl";
const TARBALL: &str = "ms/-/ms-2.1.3.tgz";

const LOCKS: [&str; 3] = ["uv.lock", "package-lock.json", "Cargo.lock"];
const LOCK: [&str; 3] = ["uv lock", "npm install --package-lock-only", "cargo generate-lockfile"];
const INSTALL: [&str; 4] =
    ["uv sync --frozen", "pip install --no-compile --target site requests jinja2", "npm ci", "cargo fetch"];
const MANIFESTS: [(&str, &str); 3] = [
    ("pyproject.toml", "[project]\nname = 'app'\nversion = '1'\ndependencies = ['requests', 'jinja2']"),
    (
        "package.json",
        r#"{"name":"app","dependencies":{"debug":"4","npm-run-path":"4","@sindresorhus/is":"4"}}"#,
    ),
    (
        "Cargo.toml",
        "package.name = 'app'\nlib.path = 'lib.rs'\n[dependencies]\naho-corasick = '1'\nhex = '0.4'\nitoa = '1'",
    ),
];

struct Fixture {
    cluster: Cluster,
    upstream: Service,
    scratch: tempfile::TempDir,
    /// The folder with uv, pip and python.
    tools: PathBuf,
}

impl Fixture {
    fn start(nodes: usize, directives: &str) -> Option<Self> {
        if !has_program("npm") {
            skip("the package mirror: npm is missing");
            return None;
        }
        let tools = tool("uv", "uv")?.parent()?.to_owned();
        let scratch = tempfile::tempdir().expect("a directory");
        let root = scratch.path().join("root");
        let upstream = nginx(&root, scratch.path(), &format!("{STATIC_INDEX}{directives}"))?;
        let url = upstream.url();
        let mut fill = Command::new(tools.join("python"));
        fill.args(["-c", include_str!("registries.py")]).arg(tools.join("../packages")).arg(root).arg(&url);
        if !fill.status().is_ok_and(|status| status.success()) {
            skip("the package mirror: packages could not be downloaded");
            return None;
        }
        let extra = format!(
            "[packages]\nlisten = '127.0.0.1:0'\nrevalidate_s = 0\n\
             pypi = ['{url}/simple']\nnpm = ['{url}']\ncrates = ['sparse+{url}/index']\n"
        );
        let cluster = Cluster::start_with(nodes, &Settings { extra, ..Settings::default() });
        Some(Self { cluster, upstream, scratch, tools })
    }

    fn path(&self, name: &str) -> PathBuf {
        self.scratch.path().join(name)
    }

    fn mirror(&self, node: usize) -> String {
        format!("http://{}", self.cluster.nodes[node].packages().expect("the mirror listens"))
    }

    /// Creates a project with empty caches, whose clients use a mirror or else upstream.
    fn project(&self, name: &str, mirror: Option<&str>) -> PathBuf {
        let project = self.path(name);
        let url = self.upstream.url();
        fs::create_dir_all(project.join(".cargo")).expect("a directory");
        let write = |file: &str, text: &str| fs::write(project.join(file), text).expect("free space");
        MANIFESTS.iter().for_each(|(file, text)| write(file, text));
        let documented = |file: &str| {
            let (_, rest) = include_str!("../../../docs/guides/packages.md")
                .split_once(&format!("```ini {file}\n"))
                .expect("a block");
            let block = rest.split("```").next().unwrap_or_default();
            match mirror {
                Some(mirror) => block.replace("http://127.0.0.1:7447", mirror),
                None if file == "uv.toml" => String::new(),
                None => block
                    .replace("http://127.0.0.1:7447", &url)
                    .replace("/npm/", "/")
                    .replace("/crates/", "/index/"),
            }
        };
        let index = format!(
            "[[index]]\nname = 'own'\ndefault = true\nurl = '{url}/simple'\nartifact-base-url = '{url}/packages/'"
        );
        write(
            "uv.toml",
            &(index + "\n" + &documented("uv.toml").replace("https://python.example.com", &url)),
        );
        write(
            "pip.conf",
            &(documented("pip.conf") + "disable-pip-version-check = true\nretries = 0\ntimeout = 120"),
        );
        write(
            ".npmrc",
            &(documented(".npmrc")
                + "replace-registry-host=127.0.0.1\nupdate-notifier=false\nfetch-retries=0\n"),
        );
        write(".cargo/config.toml", &documented(".cargo/config.toml"));
        project
    }

    /// Runs a client without the machine's settings. The error is its standard error.
    fn run(&self, project: &Path, line: &str) -> Result<(), String> {
        let toolchain = Path::new(env!("CARGO")).parent().expect("a folder").display();
        let path = format!("{}:{toolchain}:{}", self.tools.display(), std::env::var("PATH").expect("set"));
        let mut command = Command::new("env");
        command.args(line.split(' ')).current_dir(project).env_clear().env("PATH", path).env("HOME", project);
        command.envs([
            ("UV_CONFIG_FILE", "uv.toml"),
            ("UV_PYTHON_DOWNLOADS", "never"),
            ("PIP_CONFIG_FILE", "pip.conf"),
            ("NPM_CONFIG_GLOBALCONFIG", "/dev/null"),
        ]);
        let started = std::time::Instant::now();
        let output = command.output().expect("the client starts");
        println!("{line} in {}: {:.1?}", project.display(), started.elapsed());
        output
            .status
            .success()
            .then_some(())
            .ok_or_else(|| String::from_utf8_lossy(&output.stderr).into_owned())
    }

    fn run_all(&self, project: &Path, lines: &[&str]) {
        for line in lines {
            self.run(project, line)
                .unwrap_or_else(|error| panic!("{line} in {}: {error}", project.display()));
        }
    }

    /// Installs a locked project on all nodes at once.
    fn install_everywhere(&self, round: &str, locks: &[String; 3]) {
        let install = |node: usize| {
            let project = self.project(&format!("{round}-{node}"), Some(&self.mirror(node)));
            LOCKS
                .iter()
                .zip(locks)
                .for_each(|(file, text)| fs::write(project.join(file), text).expect("free space"));
            self.run_all(&project, &INSTALL);
            self.run_all(
                &project,
                &[".venv/bin/python -m certifi", "node node_modules/debug", "ls site/jinja2"],
            );
            assert_eq!(&read_locks(&project), locks);
        };
        std::thread::scope(|scope| {
            for node in 0..self.cluster.nodes.len() {
                scope.spawn(move || install(node));
            }
        });
    }

    /// Returns the bytes that upstream has sent of each package file.
    fn downloads(&self) -> BTreeMap<String, u64> {
        // nginx logs a response after sending it, but before its one process handles another request.
        http("HEAD", &self.upstream.url(), &[], b"");
        let mut sent = BTreeMap::new();
        for line in fs::read_to_string(self.path("nginx/bytes")).expect("a log").lines() {
            if let ["GET", path, bytes] = line.split(' ').collect::<Vec<_>>()[..]
                && [".whl", ".tgz", "/download"].iter().any(|end| path.ends_with(end))
            {
                *sent.entry(path.to_owned()).or_default() += bytes.parse::<u64>().expect("a number");
            }
        }
        sent
    }
}

fn read_locks(project: &Path) -> [String; 3] {
    LOCKS.map(|file| fs::read_to_string(project.join(file)).expect("a lock file"))
}

#[test]
fn three_nodes_download_each_package_once_and_install_without_upstream() {
    let Some(mut fixture) = Fixture::start(3, "") else { return };
    let [locks, mirrored_locks] =
        [("direct", None), ("mirrored", Some(fixture.mirror(0)))].map(|(name, mirror)| {
            let project = fixture.project(name, mirror.as_deref());
            fixture.run_all(&project, &LOCK);
            read_locks(&project)
        });
    assert_eq!(locks, mirrored_locks);
    assert!(locks[..2].iter().all(|lock| lock.contains(&fixture.upstream.url())));

    fixture.install_everywhere("online", &locks);
    let downloads = fixture.downloads();
    assert!(downloads.len() >= 16, "{downloads:#?}");
    for (path, bytes) in downloads {
        assert_eq!(
            bytes,
            fs::metadata(fixture.path(&format!("root{path}"))).expect("a file").len(),
            "{path}"
        );
    }
    fixture.upstream.kill();
    fixture.install_everywhere("offline", &locks);
}

#[test]
fn damaged_packages_are_refused_by_name() {
    let Some(fixture) = Fixture::start(1, "") else { return };
    // These files have less than 64 KiB, so they are never streamed, and the refusal has a body.
    for (route, file) in [("pypi/files", WHEEL), ("npm", TARBALL), ("crates", "crates/hex/0.4.3/download")] {
        let path = fixture.path(&format!("root/{file}"));
        let url = format!("{}/{route}/{file}", fixture.mirror(0));
        let intact = fs::read(&path).expect("a file");
        fs::write(&path, [b"?", &intact[1..]].concat()).expect("free space");
        let (status, _, body) = http("GET", &url, &[], b"");
        let message = String::from_utf8_lossy(&body);
        assert!(status >= 400 && message.contains(file) && message.contains("digest"), "{status} {message}");
        fs::write(&path, &intact).expect("free space");
        velo_tests::wait_until("the repaired file is served", || http("GET", &url, &[], b"").2 == intact);
    }
    for path in
        ["pypi/files/other/requests-2.32.3-py3-none-any.whl", "npm/..%2findex", "crates/../ms", "other/ms"]
    {
        assert_eq!(http("GET", &format!("{}/{path}", fixture.mirror(0)), &[], b"").0, 404, "{path}");
    }
}

#[test]
fn private_packages_need_the_callers_own_login() {
    let Some(mut fixture) = Fixture::start(2, "auth_basic company; auth_basic_user_file passwords;") else {
        return;
    };
    fs::write(fixture.path("nginx/passwords"), "user:{PLAIN}secret\n").expect("free space");
    let config =
        serde_json::json!({ "dl": format!("{}/crates", fixture.upstream.url()), "auth-required": true });
    fs::write(fixture.path("root/index/config.json"), config.to_string()).expect("free space");
    let install = |fixture: &Fixture, node: usize| {
        let project = fixture.project(&format!("project-{node}"), Some(&fixture.mirror(node)));
        let append = |file: &str, text: String| {
            let old = fs::read_to_string(project.join(file)).unwrap_or_default();
            fs::write(project.join(file), old + &text).expect("free space");
        };
        append("uv.toml", "authenticate = 'always'".to_owned());
        append(".netrc", "machine 127.0.0.1 login user password secret\n".to_owned());
        append(
            ".npmrc",
            format!("{}/npm/:_auth={}", &fixture.mirror(node)["http:".len()..], &LOGIN["Basic ".len()..]),
        );
        append(".cargo/config.toml", format!("token = '{LOGIN}'\ncredential-provider = 'cargo:token'"));
        fixture.run_all(&project, &["uv sync", INSTALL[1], "npm install", "cargo fetch"]);
    };
    install(&fixture, 0);
    let urls = [
        &format!("pypi/files/{WHEEL}"),
        &format!("npm/{TARBALL}"),
        "crates/crates/hex/0.4.3/download",
        "npm/ms",
    ]
    .map(|path| format!("{}/{path}", fixture.mirror(0)));
    let strangers: [&[(&str, &str)]; 2] = [&[], &[("Authorization", WRONG_LOGIN)]];
    let responses = || urls.iter().flat_map(|url| strangers.map(|headers| http("GET", url, headers, b"")));
    let (_, _, refusal) = http("GET", &format!("{}/ms", fixture.upstream.url()), strangers[1], b"");
    for (status, head, body) in responses() {
        assert!(status == 401 && head.contains("Basic realm=\"company\"") && body == refusal, "{head}");
    }
    fixture.upstream.kill();
    responses().for_each(|(status, head, _)| assert!(status >= 400, "{head}"));
    install(&fixture, 1);
}
