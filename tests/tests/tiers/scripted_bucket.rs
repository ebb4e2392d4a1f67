//! A bucket of S3, Google Cloud Storage and Azure, in front of which a test can put its own responses.

use std::io::{self, BufRead as _, BufReader, Read as _, Write as _};
use std::net::{TcpListener, TcpStream};
use std::sync::Arc;

use parking_lot::Mutex;
use velo_tests::{Node, Settings, text};

/// Number of objects, which are `model/0`, `model/1` and so on. Each contains its own key.
pub const OBJECTS: usize = 12;

/// A received request.
#[derive(Clone)]
pub struct Request {
    pub method: String,
    /// The path and the query.
    pub target: String,
    pub body: String,
    head: String,
}

impl Request {
    pub fn header(&self, name: &str) -> Option<&str> {
        let mut headers = self.head.lines().filter_map(|line| line.split_once(": "));
        headers.find(|(found, _)| found.eq_ignore_ascii_case(name)).map(|(_, value)| value)
    }

    /// Returns the access key and the region of the signature.
    pub fn signer(&self) -> Option<(&str, &str)> {
        let mut scope = self.header("authorization")?.split_once("Credential=")?.1.split('/');
        Some((scope.next()?, scope.nth(1)?))
    }

    pub fn key(&self) -> &str {
        self.signer().map_or("", |(key, _)| key)
    }

    pub fn is_for_bucket(&self) -> bool {
        self.target.contains("/bucket")
    }

    pub fn is_listing(&self) -> bool {
        self.target.contains("list-type=2") || self.target.contains("comp=list")
    }
}

pub struct Response {
    pub status: u16,
    /// Complete lines.
    pub headers: String,
    pub body: String,
}

impl Response {
    pub fn ok(body: impl Into<String>) -> Self {
        Self { status: 200, headers: String::new(), body: body.into() }
    }

    pub fn error(status: u16, code: &str) -> Self {
        Self { status, ..Self::ok(format!("<Error><Code>{code}</Code></Error>")) }
    }
}

/// The server. It runs until the process ends.
pub struct ScriptedBucket {
    pub url: String,
    requests: Arc<Mutex<Vec<Request>>>,
}

impl ScriptedBucket {
    /// Starts the server. The bucket answers the requests for which `script` returns `None`.
    pub fn start(script: impl Fn(&Request) -> Option<Response> + Send + Sync + 'static) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").expect("a free port");
        let url = format!("http://{}", listener.local_addr().expect("a local address"));
        let requests = Arc::new(Mutex::new(Vec::new()));
        let received = Arc::clone(&requests);
        let respond = Arc::new(move |request: &Request| {
            received.lock().push(request.clone());
            script(request).unwrap_or_else(|| bucket(request))
        });
        std::thread::spawn(move || {
            for stream in listener.incoming().flatten() {
                let respond = Arc::clone(&respond);
                std::thread::spawn(move || serve(stream, &*respond));
            }
        });
        Self { url, requests }
    }

    /// Starts a server that reports all access keys but `key` as expired.
    pub fn accepting(key: &'static str) -> Self {
        Self::start(move |request| (request.key() != key).then(|| Response::error(400, "ExpiredToken")))
    }

    /// Returns the requests since the last call.
    pub fn take_requests(&self) -> Vec<Request> {
        std::mem::take(&mut self.requests.lock())
    }

    /// Returns the settings of a node that has this access key in its environment.
    pub fn settings(&self, key: &str) -> Settings {
        let google = format!(
            r#"{{"gcs_base_url":"{}","disable_oauth":true,"client_email":"","private_key":"","private_key_id":""}}"#,
            self.url
        );
        let environment = vec![
            ("AWS_ACCESS_KEY_ID", key.to_owned()),
            ("AWS_SECRET_ACCESS_KEY", "tests".to_owned()),
            ("AWS_EC2_METADATA_DISABLED", "true".to_owned()),
            ("GOOGLE_SERVICE_ACCOUNT_KEY", google),
            ("AZURE_STORAGE_USE_EMULATOR", "true".to_owned()),
            ("AZURITE_BLOB_STORAGE_URL", self.url.clone()),
        ];
        Settings {
            extra: format!("[origin]\nendpoint = \"{}\"\n", self.url),
            environment,
            ..Settings::default()
        }
    }
}

/// Gets a URL, and checks that it is the folder with all objects.
pub fn assert_gets_model(node: &Node, url: &str) {
    let scratch = tempfile::tempdir().expect("a directory");
    let dest = scratch.path().join("model");
    node.ok(&["get", url, text(&dest)]);
    for number in 0..OBJECTS {
        let content = std::fs::read_to_string(dest.join(number.to_string())).expect("a file");
        assert_eq!(content, format!("model/{number}"));
    }
}

/// Gets a URL that must fail, and returns the exit status and the message.
pub fn failure(node: &Node, url: &str) -> (Option<i32>, String) {
    let scratch = tempfile::tempdir().expect("a directory");
    let output = node.run(&["get", url, text(&scratch.path().join("dest"))]);
    assert!(!output.status.success(), "{url} was read");
    let message = String::from_utf8_lossy(&output.stderr);
    (output.status.code(), message.split_whitespace().collect::<Vec<_>>().join(" "))
}

fn serve(mut stream: TcpStream, respond: &impl Fn(&Request) -> Response) -> io::Result<()> {
    let mut reader = BufReader::new(&stream);
    let mut head = String::new();
    while reader.read_line(&mut head)? > 2 {}
    let word = |index| head.split(' ').nth(index).unwrap_or_default().to_owned();
    let mut request = Request { method: word(0), target: word(1), body: String::new(), head };
    let length = request.header("content-length").and_then(|text| text.parse().ok()).unwrap_or(0);
    let mut body = Vec::new();
    reader.take(length).read_to_end(&mut body)?;
    request.body = String::from_utf8_lossy(&body).into_owned();
    let Response { status, headers, body } = respond(&request);
    let length = body.len();
    write!(stream, "HTTP/1.1 {status} -\r\n{headers}Content-Length: {length}\r\nConnection: close\r\n\r\n")?;
    stream.write_all(if request.method == "HEAD" { &[] } else { body.as_bytes() })
}

const DATE: &str = "Sun, 09 Sep 2001 01:46:40 GMT";

fn bucket(request: &Request) -> Response {
    let target = request.target.replace("%2F", "/");
    let mut keys = (0..OBJECTS).map(|number| format!("model/{number}"));
    if request.is_listing() {
        return listing(&target, keys.filter(|_| target.contains("prefix=model/")).collect());
    }
    let Some(key) = keys.find(|key| target.ends_with(key.as_str())) else {
        return Response::error(404, "NoSuchKey");
    };
    let headers = format!("ETag: \"1\"\r\nLast-Modified: {DATE}\r\n");
    let range = request.header("range").and_then(|range| range.strip_prefix("bytes=")?.split_once('-'));
    let Some((first, last)) = range else { return Response { status: 200, headers, body: key } };
    let first: usize = first.parse().expect("an offset");
    let last = last.parse().unwrap_or(usize::MAX).min(key.len() - 1);
    let headers = format!("{headers}Content-Range: bytes {first}-{last}/{}\r\n", key.len());
    Response { status: 206, headers, body: key[first..=last].to_owned() }
}

/// Lists the keys in two pages.
fn listing(target: &str, keys: Vec<String>) -> Response {
    let (first, second) = keys.split_at(keys.len() / 2);
    let (page, token) = if target.contains("=page2") { (second, "") } else { (first, "page2") };
    let is_azure = target.contains("comp=list");
    let entry = |key: &String| match is_azure {
        true => format!(
            "<Blob><Name>{key}</Name><Properties><Last-Modified>{DATE}</Last-Modified><Etag>\"1\"</Etag>\
             <Content-Length>{}</Content-Length><Content-Type>text/plain</Content-Type></Properties></Blob>",
            key.len()
        ),
        false => format!(
            "<Contents><Key>{key}</Key><Size>{}</Size><ETag>\"1\"</ETag>\
             <LastModified>2001-09-09T01:46:40.000Z</LastModified></Contents>",
            key.len()
        ),
    };
    let entries: String = page.iter().map(entry).collect();
    Response::ok(match is_azure {
        true => format!(
            "<EnumerationResults><Blobs>{entries}</Blobs><NextMarker>{token}</NextMarker></EnumerationResults>"
        ),
        false => format!(
            "<ListBucketResult>{entries}<NextContinuationToken>{token}</NextContinuationToken></ListBucketResult>"
        ),
    })
}
