//! The datacentre cache (L2): Redis, for small shared content such as the tables of trees, small packs, small
//! blobs, and the outboards of large ones.
//!
//! Values are stored under the hash of their content and checked against it, so a wrong value is detected and
//! deleted. A lookup never takes longer than its deadline. A cache that does not serve reads is not used
//! until it answers again, which is checked in the background. A cache that only refuses writes, because it
//! is full or a replica, continues to serve reads, and writes are tried again after a pause.

use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use redis::aio::MultiplexedConnection;
use redis::{AsyncConnectionConfig, Client, RedisError, RedisResult};
use velo_object::{BlobId, Outboard};
use velo_origin_client::{install_tls_provider, redact_urls_in};
use velo_pacing::Backoff;
use velo_runtime::boxed;

/// First and maximum backoff between attempts to reach a failed cache.
const RECONNECT_BACKOFF: [Duration; 2] = [Duration::from_millis(500), Duration::from_secs(30)];

/// Interval between health checks.
const CHECK_INTERVAL: Duration = Duration::from_secs(2);

/// Pause of all writes after the cache has refused one.
const WRITE_BACKOFF: Duration = Duration::from_secs(30);

/// Number of blobs in one command that deletes them. It must end within the deadline of a lookup.
const DELETE_BATCH_BLOBS: usize = 64;

/// Key used for health checks.
const HEALTH_KEY: &str = "velo:1:";

/// An invalid cache URL.
#[derive(Debug, thiserror::Error)]
#[error("cache.url: {0}; write redis://[USER:PASSWORD@]HOST[:PORT][/DB], or rediss:// for TLS")]
pub struct CacheError(RedisError);

/// Result of a lookup.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum LookupResult {
    /// The verified value.
    Found(Vec<u8>),
    /// The cache has no such entry.
    Absent,
    /// The value did not match its hash, and was deleted.
    Poisoned,
    /// The cache did not respond, or is bypassed after an earlier failure.
    Down,
}

/// The operations that fail.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Fault {
    All,
    Writes,
}

/// Classifies a Redis error code, and returns advice for the operator.
fn classify_error(kind: Option<&str>, write: bool) -> (Fault, &'static str) {
    match kind.unwrap_or_default() {
        "OOM" => (
            Fault::Writes,
            "it is full: set its `maxmemory-policy` to `allkeys-lru`, or to `volatile-lru` if other programs use it too",
        ),
        "READONLY" => (Fault::Writes, "it is a replica and rejects writes: name the primary in `cache.url`"),
        "MISCONF" => (Fault::Writes, "it cannot save its data and rejects writes: check its disk and log"),
        "NOREPLICAS" => (Fault::Writes, "it has too few replicas and rejects writes"),
        "NOAUTH" | "WRONGPASS" => {
            (Fault::All, "it rejects the user or password: correct `cache.url`, and restart the node")
        }
        "LOADING" => (Fault::All, "it is still loading its data after a start"),
        "MOVED" | "ASK" | "CLUSTERDOWN" | "CROSSSLOT" => (
            Fault::All,
            "it is a node of a Redis Cluster, which Velo does not support: name a single Redis or a proxy in `cache.url`",
        ),
        "NOPERM" if write => {
            (Fault::Writes, "its user may not write: allow `SET` and `DEL` for keys that begin with `velo:`")
        }
        "NOPERM" => (
            Fault::All,
            "its user may not read: allow `GETRANGE`, `STRLEN`, `SET` and `DEL` for keys that begin with `velo:`",
        ),
        "" => (Fault::All, "check that Redis is running and reachable"),
        _ if write => (Fault::Writes, "it refuses writes: its log may say why"),
        _ => (Fault::All, "it refuses reads: its log may say why"),
    }
}

/// Current faults of the cache.
#[derive(Debug, Clone, Default)]
struct State {
    /// Reason for which the cache is bypassed.
    down: Option<&'static str>,
    /// Reason for which writes fail, and the time of the next attempt.
    write_fault: Option<(&'static str, Instant)>,
}

/// A Redis client that verifies values and bypasses a failed server.
pub struct Cache {
    client: Client,
    limit_bytes: u64,
    deadline: Duration,
    /// Time to live of a value; 0 means no expiry.
    expire_s: u64,
    connection: tokio::sync::Mutex<Option<MultiplexedConnection>>,
    state: Mutex<State>,
}

impl std::fmt::Debug for Cache {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        // The URL has the password.
        write!(f, "Cache({})", self.client.get_connection_info().addr())
    }
}

/// Identifies a cache entry.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CacheKey {
    /// The bytes of a blob.
    Content(BlobId),
    /// The outboard of a blob of this size.
    Outboard(BlobId, u64),
}

impl CacheKey {
    fn key(&self) -> String {
        match self {
            Self::Content(blob) => format!("velo:1:{}", blob.to_hex()),
            Self::Outboard(blob, _) => format!("velo:1:{}:outboard", blob.to_hex()),
        }
    }

    fn matches(&self, value: &[u8]) -> bool {
        match self {
            Self::Content(blob) => BlobId::of(value) == *blob,
            Self::Outboard(blob, size_bytes) => {
                Outboard::decode(*blob, value).is_ok_and(|outboard| outboard.size_bytes() == *size_bytes)
            }
        }
    }
}

impl Cache {
    /// Creates the client if a cache is configured. It connects on first use.
    pub fn open(config: &velo_config::Cache) -> Result<Option<Arc<Self>>, CacheError> {
        if config.url.is_empty() {
            return Ok(None);
        }
        install_tls_provider();
        Ok(Some(Arc::new(Self {
            client: Client::open(config.url.as_str()).map_err(CacheError)?,
            limit_bytes: config.limit.0,
            deadline: Duration::from_millis(config.deadline_ms),
            expire_s: config.expire_s,
            connection: tokio::sync::Mutex::default(),
            state: Mutex::default(),
        })))
    }

    /// Returns whether content of this size may be cached.
    pub fn accepts(&self, size_bytes: u64) -> bool {
        size_bytes <= self.limit_bytes
    }

    async fn get_or_connect(&self) -> RedisResult<MultiplexedConnection> {
        let mut current = self.connection.lock().await;
        if let Some(connection) = &*current {
            return Ok(connection.clone());
        }
        let config = AsyncConnectionConfig::new()
            .set_connection_timeout(Some(self.deadline))
            .set_response_timeout(Some(self.deadline));
        let connection = self.client.get_multiplexed_async_connection_with_config(&config).await?;
        Ok(current.insert(connection).clone())
    }

    /// Runs a command within the deadline, and records a failure in the state.
    async fn execute<T: redis::FromRedisValue>(
        self: &Arc<Self>,
        key: &str,
        command: redis::Cmd,
        write: bool,
    ) -> Option<T> {
        {
            let state = self.state.lock();
            let paused = state.write_fault.is_some_and(|(_, until)| Instant::now() < until);
            if state.down.is_some() || (write && paused) {
                return None;
            }
        }
        let query = async { command.query_async(&mut self.get_or_connect().await?).await };
        let (code, error) = match tokio::time::timeout(self.deadline, query).await {
            Ok(Ok(response)) => {
                if write {
                    self.state.lock().write_fault = None;
                }
                return Some(response);
            }
            Ok(Err(error)) => (error_code(&error), redact_urls_in(&error.to_string())),
            Err(_) => (None, format!("no answer within {} ms", self.deadline.as_millis())),
        };
        let (fault, reason) = classify_error(code.as_deref(), write);
        let mut state = self.state.lock();
        match fault {
            Fault::Writes => {
                let already_reported =
                    state.write_fault.replace((reason, Instant::now() + WRITE_BACKOFF)).is_some();
                drop(state);
                if !already_reported {
                    tracing::warn!(error, cache = ?self, "the cache rejects writes: {reason}");
                }
            }
            Fault::All => {
                let already_reported = state.down.replace(reason).is_some();
                drop(state);
                if !already_reported {
                    tracing::warn!(error, cache = ?self, "the cache is bypassed until it answers again: {reason}");
                    velo_runtime::spawn_critical("cache_recovery", Arc::clone(self).recover(key.to_owned()));
                }
            }
        }
        None
    }

    /// Retries the key that failed until a read succeeds. `PING` would succeed even while reads are refused.
    async fn recover(self: Arc<Self>, key: String) {
        let mut backoff = Backoff::new(RECONNECT_BACKOFF[0], RECONNECT_BACKOFF[1]);
        loop {
            tokio::time::sleep(backoff.next_delay()).await;
            *self.connection.lock().await = None;
            let response = async {
                redis::cmd("STRLEN").arg(&key).query_async::<u64>(&mut self.get_or_connect().await?).await
            };
            match tokio::time::timeout(self.deadline, response).await {
                Ok(Ok(_)) => {
                    tracing::info!(cache = ?self, "the cache answers again");
                    self.state.lock().down = None;
                    return;
                }
                Ok(Err(error)) => {
                    self.state.lock().down = Some(classify_error(error_code(&error).as_deref(), false).1)
                }
                Err(_) => {}
            }
        }
    }

    /// Returns whether the cache is unreachable.
    pub fn is_down(&self) -> bool {
        self.state.lock().down.is_some()
    }

    /// Describes the current fault and its remedy.
    pub fn problem(&self) -> Option<String> {
        let state = self.state.lock();
        let (impact, reason) = match (state.down, state.write_fault) {
            (Some(reason), _) => {
                ("is unavailable, so small files come from the members and the origin", reason)
            }
            (None, Some((reason, _))) => ("gets nothing new", reason),
            (None, None) => return None,
        };
        Some(format!("the cache (`cache.url`) {impact}: {reason}"))
    }

    /// Runs health checks for as long as the node runs.
    pub(crate) async fn check_loop(self: Arc<Self>) {
        loop {
            self.check().await;
            velo_runtime::tick(CHECK_INTERVAL).await;
        }
    }

    /// Detects failure and recovery even while there are no lookups.
    async fn check(self: &Arc<Self>) {
        let mut command = redis::cmd("STRLEN");
        command.arg(HEALTH_KEY);
        self.execute::<u64>(HEALTH_KEY, command, false).await;
        // Only a write shows that writes work again. It is skipped during the pause.
        if self.state.lock().write_fault.is_some() {
            let mut command = redis::cmd("SET");
            command.arg(HEALTH_KEY).arg("").arg("EX").arg(60);
            self.execute::<String>(HEALTH_KEY, command, true).await;
        }
    }

    /// Reads and verifies an entry.
    #[boxed]
    pub async fn get(self: &Arc<Self>, wanted: CacheKey) -> LookupResult {
        let key = wanted.key();
        // Reading one byte beyond the limit detects an oversized value.
        let mut command = redis::cmd("GETRANGE");
        command.arg(&key).arg(0).arg(self.limit_bytes);
        let Some(value) = self.execute::<Vec<u8>>(&key, command, false).await else {
            return LookupResult::Down;
        };
        if wanted.matches(&value) {
            return LookupResult::Found(value);
        }
        if value.is_empty() {
            return LookupResult::Absent;
        }
        let mut delete = redis::cmd("DEL");
        delete.arg(&key);
        self.execute::<i64>(&key, delete, true).await;
        LookupResult::Poisoned
    }

    /// Returns the size of an entry: 0 if it is absent, `None` if the cache is down.
    #[boxed]
    pub async fn size(self: &Arc<Self>, entry: CacheKey) -> Option<u64> {
        let key = entry.key();
        let mut command = redis::cmd("STRLEN");
        command.arg(&key);
        self.execute(&key, command, false).await
    }

    /// Deletes the bytes and the outboards of these blobs. Returns whether that succeeded.
    #[boxed]
    pub async fn delete(self: &Arc<Self>, blobs: &[BlobId]) -> bool {
        for batch in blobs.chunks(DELETE_BATCH_BLOBS) {
            let mut command = redis::cmd("DEL");
            for blob in batch {
                command.arg(CacheKey::Content(*blob).key()).arg(CacheKey::Outboard(*blob, 0).key());
            }
            if self.execute::<i64>(HEALTH_KEY, command, true).await.is_none() {
                return false;
            }
        }
        true
    }

    /// Stores a value that the caller has verified. Returns whether that succeeded.
    #[boxed]
    pub async fn put(self: &Arc<Self>, kind: CacheKey, content: &[u8]) -> bool {
        if content.is_empty() || !self.accepts(content.len() as u64) {
            return false;
        }
        let key = kind.key();
        let mut command = redis::cmd("SET");
        command.arg(&key).arg(content);
        if self.expire_s != 0 {
            // Under a `volatile-*` policy, Redis evicts only keys with an expiry.
            command.arg("EX").arg(self.expire_s);
        }
        self.execute::<String>(&key, command, true).await.is_some()
    }
}

/// Returns the prefix of a Redis error, such as `OOM`.
fn error_code(error: &RedisError) -> Option<String> {
    let refused = error.kind() == redis::ErrorKind::AuthenticationFailed;
    error.code().map(str::to_owned).or(refused.then(|| "WRONGPASS".to_owned()))
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader};
    use tokio::net::TcpListener;

    use super::*;

    /// Starts a mock Redis that fails the commands for which `refuse` returns an error.
    async fn server(refuse: impl Fn(&str) -> Option<&'static str> + Clone + Send + 'static) -> Arc<Cache> {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
        let url = format!("redis://{}", listener.local_addr().expect("an address"));
        tokio::spawn(async move {
            while let Ok((stream, _)) = listener.accept().await {
                let refuse = refuse.clone();
                tokio::spawn(async move {
                    let mut stream = BufReader::new(stream);
                    loop {
                        let mut line = String::new();
                        if stream.read_line(&mut line).await.unwrap_or(0) == 0 {
                            return;
                        }
                        let mut words = Vec::new();
                        for _ in 0..line.trim()[1..].parse::<usize>().expect("an array") {
                            line.clear();
                            stream.read_line(&mut line).await.expect("a length");
                            let mut word = vec![0; line.trim()[1..].parse::<usize>().expect("a length") + 2];
                            stream.read_exact(&mut word).await.expect("a word");
                            words.push(String::from_utf8_lossy(&word[..word.len() - 2]).into_owned());
                        }
                        let response = match refuse(&words[0]) {
                            Some(error) => format!("-{error}\r\n"),
                            None if words[0] == "STRLEN" => ":0\r\n".to_owned(),
                            None if words[0] == "GETRANGE" => "$5\r\nvalue\r\n".to_owned(),
                            None => "+OK\r\n".to_owned(),
                        };
                        stream.write_all(response.as_bytes()).await.expect("it listens");
                    }
                });
            }
        });
        let config = velo_config::Cache { url, deadline_ms: 5000, ..velo_config::Cache::default() };
        Cache::open(&config).expect("a URL").expect("it is configured")
    }

    fn value() -> CacheKey {
        CacheKey::Content(BlobId::of(b"value"))
    }

    #[tokio::test]
    async fn a_cache_that_refuses_writes_still_serves_reads() {
        for error in [
            "OOM command not allowed when used memory > 'maxmemory'.",
            "READONLY You can't write against a read only replica.",
            "MISCONF Redis is configured to save RDB snapshots",
            "NOPERM User velo has no permissions to run the 'set' command",
        ] {
            let cache = server(move |command| (command == "SET").then_some(error)).await;
            assert!(cache.problem().is_none());
            assert!(!cache.put(value(), b"value").await, "{error}");
            assert!(!cache.is_down(), "{error}");
            assert_eq!(cache.get(value()).await, LookupResult::Found(b"value".to_vec()), "{error}");
            let problem = cache.problem().expect("a reported problem");
            assert!(problem.contains("gets nothing new"), "{problem}");
        }
    }

    #[tokio::test]
    async fn a_cache_that_refuses_reads_is_bypassed_and_reported() {
        for (error, advice) in [
            ("LOADING Redis is loading the dataset in memory", "still loading"),
            ("MOVED 3999 127.0.0.1:6381", "Redis Cluster"),
            ("NOAUTH Authentication required.", "password"),
        ] {
            let refuse = move |command: &str| matches!(command, "GETRANGE" | "STRLEN").then_some(error);
            let cache = server(refuse).await;
            assert_eq!(cache.get(value()).await, LookupResult::Down, "{error}");
            assert!(cache.is_down());
            let problem = cache.problem().expect("a reported problem");
            assert!(problem.contains(advice), "{problem}");
        }
    }
}
