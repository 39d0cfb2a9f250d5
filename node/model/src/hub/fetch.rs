//! The hub over HTTP.

use super::HubError;
use super::cache::{self, disk_error};
use super::progress::Progress;
use super::{Hub, plain};
use futures::StreamExt;
use reqwest::header::{CONTENT_RANGE, ETAG, HeaderMap, HeaderValue, RANGE, RETRY_AFTER};
use reqwest::{Method, RequestBuilder, Response, StatusCode};
use ring::digest::{Context, SHA256};
use rustls::{ClientConfig, RootCertStore, crypto};
use rustls_platform_verifier::BuilderVerifierExt;
use serde_json::Value;
use std::fs::File;
use std::io::{self, Read, Seek, Write};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;
use zeroize::Zeroizing;

/// Where the hub is by default.
const HUB: &str = "https://huggingface.co";
/// Longest wait for a connection, and for the next bytes of an answer.
const CONNECT: Duration = Duration::from_secs(10);
const SILENCE: Duration = Duration::from_secs(60);
/// How often a request is made again that failed in passing; each time it waits twice as long.
const TRIES: u32 = 4;
const FIRST_WAIT: Duration = Duration::from_millis(500);
/// Longest wait that the hub may ask for. Its rate limits count in windows of five minutes.
const WAIT_MAX: Duration = Duration::from_secs(310);
const LATER: &str = "start again later to resume, or set HF_ENDPOINT to a mirror";
/// Largest list of files, in bytes.
const LIST_MAX: usize = 64 << 20;

/// Why the hub did not give something.
pub(super) enum Trouble {
    /// It may next time, and the cache may do until then.
    Passing(String),
    /// The hub asks us to come back later, perhaps saying when.
    Busy {
        why: String,
        help: &'static str,
        wait: Option<Duration>,
    },
    /// What came is not what the hub says it is; the cache may do.
    Damaged(String),
    Final(HubError),
}

/// A file of a repository.
#[derive(Debug)]
pub(super) struct Remote {
    pub(super) path: String,
    url: String,
    /// What the hub calls its content: a SHA-256 where it is large.
    pub(super) etag: String,
    /// Bytes, where the hub tells.
    pub(super) size: Option<u64>,
}

/// The connection to a hub.
pub(super) struct Client {
    endpoint: String,
    token: Option<HeaderValue>,
    http: reqwest::Client,
    /// Follows only what stays at the hub: what is said of a file is said there.
    asks: reqwest::Client,
    /// The cache has the model, so a busy hub is not worth waiting for.
    cached: bool,
}

fn bearer(token: &str) -> Option<HeaderValue> {
    let mut header = HeaderValue::from_str(&Zeroizing::new(format!("Bearer {token}"))).ok()?;
    header.set_sensitive(true);
    Some(header)
}

/// TLS for an HTTP client, with the certificates that the system trusts.
///
/// # Errors
/// The TLS library refuses its own defaults.
pub fn tls() -> Result<ClientConfig, rustls::Error> {
    let builder = || {
        ClientConfig::builder_with_provider(Arc::new(crypto::ring::default_provider()))
            .with_safe_default_protocol_versions()
    };
    match builder()?.with_platform_verifier() {
        Ok(config) => Ok(config.with_no_client_auth()),
        // A system without certificates can still use a hub without TLS.
        Err(error) => {
            tracing::debug!("no certificates of the system: {error}");
            let none = RootCertStore::empty();
            Ok(builder()?.with_root_certificates(none).with_no_client_auth())
        }
    }
}

impl Client {
    pub(super) fn new(hub: &Hub, cached: bool) -> Result<Self, HubError> {
        let endpoint = hub.endpoint.as_deref().unwrap_or(HUB).trim_end_matches('/').to_owned();
        let help = "HF_ENDPOINT is the address of a hub, as https://huggingface.co";
        if endpoint.split('/').nth(2).is_some_and(|host| host.contains('@')) {
            return Err(HubError::usage(
                "HF_ENDPOINT holds a name or password",
                "set HF_TOKEN instead",
            ));
        }
        if !endpoint.starts_with("https://") && !endpoint.starts_with("http://") {
            return Err(HubError::usage(format!("HF_ENDPOINT {endpoint:?} is not a URL"), help));
        }
        if endpoint.contains(['?', '#']) {
            return Err(HubError::usage("HF_ENDPOINT holds more than an address and a path", help));
        }
        let failure = |error: &dyn std::fmt::Display| HubError::new(error, help);
        let config = tls().map_err(|error| failure(&error))?;
        let builder = || {
            reqwest::Client::builder()
                .tls_backend_preconfigured(config.clone())
                .connect_timeout(CONNECT)
                .read_timeout(SILENCE)
                .user_agent(concat!("dynamo-node/", env!("CARGO_PKG_VERSION")))
        };
        let home = reqwest::redirect::Policy::custom(|attempt| {
            let from = attempt.previous().last().map(|url| url.origin());
            match from == Some(attempt.url().origin()) && attempt.previous().len() < 8 {
                true => attempt.follow(),
                false => attempt.stop(),
            }
        });
        let http = builder().build().map_err(|error| failure(&error))?;
        let asks = builder().redirect(home).build().map_err(|error| failure(&error))?;
        let token = hub.token.as_ref().and_then(|token| bearer(token));
        Ok(Self { endpoint, token, http, asks, cached })
    }

    /// What is said when the hub did not answer and the cache does not help.
    pub(super) fn unreachable(&self, why: &str) -> HubError {
        HubError::new(
            why,
            format!(
                "check the connection to {} (HF_ENDPOINT sets a mirror, HTTPS_PROXY a proxy) and \
                 start again to resume, or give --model a local folder or GGUF file",
                self.endpoint
            ),
        )
    }

    /// The commit of a revision, and the paths of its files.
    pub(super) async fn files(
        &self,
        repo: &str,
        revision: &str,
    ) -> Result<(String, Vec<String>), Trouble> {
        let revision = revision.replace('/', "%2F");
        let url = format!("{}/api/models/{repo}/revision/{revision}", self.endpoint);
        let answer = self.ask(repo, || self.request(&self.http, Method::GET, &url)).await?;
        let mut body = Vec::new();
        let mut pieces = answer.bytes_stream();
        while let Some(piece) = pieces.next().await {
            body.extend_from_slice(&piece.map_err(|error| passing(&url, &error))?);
            if body.len() > LIST_MAX {
                return Err(self.odd(&url, "it is too long"));
            }
        }
        let Ok(info) = serde_json::from_slice::<Value>(&body) else {
            return Err(self.odd(&url, "it is not JSON"));
        };
        let commit = info["sha"].as_str().filter(|sha| cache::is_commit(sha));
        let commit = commit.ok_or_else(|| self.odd(&url, "it names no commit"))?.to_owned();
        let files = info["siblings"].as_array().into_iter().flatten();
        let files = files.filter_map(|file| file["rfilename"].as_str());
        Ok((commit, files.filter(|path| plain(path)).map(str::to_owned).collect()))
    }

    /// What the hub says of a file.
    pub(super) async fn look(
        &self,
        repo: &str,
        commit: &str,
        path: &str,
    ) -> Result<Remote, Trouble> {
        let url = format!("{}/{repo}/resolve/{commit}/{}", self.endpoint, path.replace(' ', "%20"));
        let ask = || {
            let request = self.request(&self.asks, Method::HEAD, &url);
            request.header(reqwest::header::ACCEPT_ENCODING, "identity")
        };
        let answer = self.ask(repo, ask).await?;
        let headers = answer.headers();
        let etag = text(headers, "x-linked-etag").or_else(|| text(headers, ETAG.as_str()));
        let etag = etag.map(|etag| etag.trim_start_matches("W/").trim_matches('"').to_owned());
        let etag = etag
            .filter(|it| cache::is_etag(it))
            .ok_or_else(|| self.odd(&url, "it has no usable ETag"))?;
        let size = text(headers, "x-linked-size").or_else(|| {
            let direct = answer.status().is_success();
            text(headers, "content-length").filter(|_| direct)
        });
        let size = size.and_then(|size| size.parse().ok());
        Ok(Remote { path: path.to_owned(), url, etag, size })
    }

    /// Fetches a file; what is there of it already is not fetched again.
    pub(super) async fn download(&self, file: &Remote, into: &Path) -> Result<(), Trouble> {
        let mut retries = 0;
        while let Err(trouble) = self.attempt(file, into).await {
            self.back_off(trouble, &mut retries).await?;
        }
        Ok(())
    }

    /// Waits until the next try is due, or returns the trouble if there is to be none.
    async fn back_off(&self, trouble: Trouble, retries: &mut u32) -> Result<(), Trouble> {
        let (why, asked) = match &trouble {
            Trouble::Passing(why) | Trouble::Damaged(why) => (why, None),
            Trouble::Busy { why, wait, .. } if !self.cached => (why, *wait),
            _ => return Err(trouble),
        };
        let wait = asked.unwrap_or(FIRST_WAIT * (1 << *retries));
        if *retries == TRIES || wait > WAIT_MAX {
            return Err(trouble);
        }
        tracing::warn!("{why}; trying again in {wait:?}");
        tokio::time::sleep(wait).await;
        *retries += 1;
        Ok(())
    }

    async fn attempt(&self, file: &Remote, into: &Path) -> Result<(), Trouble> {
        let disk = |error: io::Error| Trouble::Final(disk_error(into, &error));
        let mut growing = Growing::open(into, file.size).map_err(disk)?;
        if file.size != Some(growing.length) {
            let mut request = self.request(&self.http, Method::GET, &file.url);
            if growing.length > 0 {
                request = request.header(RANGE, format!("bytes={}-", growing.length));
            }
            let answer = request.send().await.map_err(|error| passing(&file.url, &error))?;
            let range = text(answer.headers(), CONTENT_RANGE.as_str()).unwrap_or_default();
            let goes_on = answer.status() == StatusCode::PARTIAL_CONTENT
                && range.starts_with(&format!("bytes {}-", growing.length));
            let status = answer.status();
            // A refusal says nothing of what is there: it is gone on with later.
            if !goes_on && (status.is_success() || status == StatusCode::RANGE_NOT_SATISFIABLE) {
                growing.restart().map_err(disk)?;
            }
            if !goes_on && status != StatusCode::OK {
                let of = file.url.strip_prefix(&self.endpoint).unwrap_or(&file.url);
                let repo = of.split("/resolve/").next().unwrap_or(of).trim_start_matches('/');
                return Err(self.refused(repo, &answer));
            }
            let mut pieces = answer.bytes_stream();
            let mut progress = Progress::new(&file.path, file.size, growing.length);
            while let Some(piece) = pieces.next().await {
                let piece = piece.map_err(|error| passing(&file.url, &error))?;
                if file.size.is_some_and(|size| growing.length + piece.len() as u64 > size) {
                    growing.restart().map_err(disk)?;
                    return Err(self.odd(&file.url, "the file is longer than its reported size"));
                }
                growing.write(&piece).map_err(disk)?;
                progress.set(growing.length);
            }
        }
        let size = growing.length;
        let digest = growing.end().map_err(disk)?;
        let right = match file.size {
            Some(right) if right != size => {
                Err(Trouble::Passing(format!("{}: received {size} of {right} bytes", file.url)))
            }
            // The hub names large files by their SHA-256, small ones otherwise.
            _ if file.etag.len() == 64 && !file.etag.eq_ignore_ascii_case(&digest) => {
                let why = "the download has the wrong SHA-256";
                Err(Trouble::Damaged(format!("{}: {why}", file.url)))
            }
            _ => Ok(()),
        };
        if right.is_err() && file.size.is_none_or(|right| size >= right) {
            let _ = std::fs::remove_file(into);
        }
        right
    }

    fn request(&self, client: &reqwest::Client, method: Method, url: &str) -> RequestBuilder {
        let request = client.request(method, url);
        match &self.token {
            Some(token) => request.header(reqwest::header::AUTHORIZATION, token),
            None => request,
        }
    }

    /// Sends a request, again and again when it fails in passing.
    async fn ask(
        &self,
        repo: &str,
        request: impl Fn() -> RequestBuilder,
    ) -> Result<Response, Trouble> {
        let mut retries = 0;
        loop {
            let trouble = match request().send().await {
                Ok(answer) if answer.status().is_success() || answer.status().is_redirection() => {
                    return Ok(answer);
                }
                Ok(answer) => self.refused(repo, &answer),
                // Nobody is there: waiting for it helps no one who has the model already.
                Err(error) if error.is_connect() => return Err(passing(&self.endpoint, &error)),
                Err(error) => passing(&self.endpoint, &error),
            };
            self.back_off(trouble, &mut retries).await?;
        }
    }

    /// What an answer without success means.
    fn refused(&self, repo: &str, answer: &Response) -> Trouble {
        let status = answer.status();
        let code = text(answer.headers(), "x-error-code").unwrap_or_default();
        let at = format!("{}/{repo}", self.endpoint);
        let what = |words: &str| format!("{at}: {words} (HTTP {})", status.as_u16());
        let spelling = "check the spelling; --model takes a folder or GGUF file too";
        let busy = |words: &str, help| {
            let wait = asked_wait(answer.headers());
            let time = wait.map(|wait| format!(" for the next {} s", wait.as_secs()));
            Trouble::Busy { why: what(&(words.to_owned() + &time.unwrap_or_default())), help, wait }
        };
        let failure = match (code.as_str(), status.as_u16()) {
            (_, 429) => {
                let help = match self.token {
                    Some(_) => LATER,
                    None => "set HF_TOKEN for a higher limit, or start again later to resume",
                };
                return busy("the hub's rate limit is used up", help);
            }
            (_, 500..) => return busy("the hub is unavailable", LATER),
            (_, 408 | 416) => return Trouble::Passing(what("the request failed")),
            ("GatedRepo", _) | (_, 403) => HubError::new(
                what("access is limited to accounts that accepted its terms"),
                format!("accept them at {at}, and set HF_TOKEN to a token of that account"),
            ),
            ("RevisionNotFound", _) => HubError::new(what("there is no such revision"), spelling),
            ("EntryNotFound", _) => HubError::new(what("a listed file is missing"), spelling),
            (_, 401) if self.token.is_some() => HubError::new(
                what("there is no such repository, or HF_TOKEN may not read it"),
                "check the spelling, and that HF_TOKEN is valid and may read it",
            ),
            (_, 401) => HubError::new(
                what("there is no such repository, or it is private or gated"),
                format!("check the spelling; else accept its terms at {at} and set HF_TOKEN"),
            ),
            (_, 404) => HubError::new(what("there is no such repository"), spelling),
            _ => HubError::new(what("the hub refused the request"), spelling),
        };
        Trouble::Final(failure)
    }

    fn odd(&self, url: &str, why: &str) -> Trouble {
        Trouble::Final(HubError::new(
            format!("unexpected response from {url}: {why}"),
            "check HF_ENDPOINT and any proxies or captive portals",
        ))
    }
}

/// How long the hub asks us to wait: by `RateLimit: "api";r=0;t=55` (no requests remain for 55 s),
/// or else by `Retry-After`.
pub(super) fn asked_wait(headers: &HeaderMap) -> Option<Duration> {
    let reset = |limit: &str| {
        let number = |key: &str| {
            let mut pairs = limit.split(';').filter_map(|pair| pair.split_once('='));
            pairs.find(|(name, _)| name.trim() == key)?.1.trim().parse::<u64>().ok()
        };
        // One more second, because the time is rounded.
        number("t").filter(|_| number("r") == Some(0)).map(|seconds| seconds.saturating_add(1))
    };
    let limits = headers.get_all("ratelimit").iter().filter_map(|value| value.to_str().ok());
    let reset = limits.flat_map(|limits| limits.split(',')).filter_map(reset).max();
    reset.or_else(|| text(headers, RETRY_AFTER.as_str())?.parse().ok()).map(Duration::from_secs)
}

fn text(headers: &HeaderMap, name: &str) -> Option<String> {
    headers.get(name)?.to_str().ok().map(str::to_owned)
}

/// What went wrong under way, down to its cause, without the address of a signed file.
fn passing(url: &str, error: &reqwest::Error) -> Trouble {
    let mut cause: &dyn std::error::Error = error;
    while let Some(next) = cause.source() {
        cause = next;
    }
    Trouble::Passing(format!("cannot reach {url}: {cause}"))
}

/// A file that is not whole yet.
struct Growing {
    file: File,
    length: u64,
    digest: Context,
}

impl Growing {
    fn open(path: &Path, whole: Option<u64>) -> io::Result<Self> {
        let file =
            File::options().create(true).truncate(false).read(true).write(true).open(path)?;
        let mut growing = Self { file, length: 0, digest: Context::new(&SHA256) };
        // What is longer than it should be, or of unknown length, is not gone on with.
        let there = growing.file.metadata()?.len();
        if whole.is_none_or(|whole| there > whole) {
            growing.restart()?;
            return Ok(growing);
        }
        growing.length = hash_rest(&mut growing.file, &mut growing.digest)?;
        Ok(growing)
    }

    fn restart(&mut self) -> io::Result<()> {
        self.file.set_len(0)?;
        self.file.rewind()?;
        (self.length, self.digest) = (0, Context::new(&SHA256));
        Ok(())
    }

    fn write(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.file.write_all(bytes)?;
        self.digest.update(bytes);
        self.length += bytes.len() as u64;
        Ok(())
    }

    /// Makes it durable; returns the SHA-256 of all of it.
    fn end(self) -> io::Result<String> {
        self.file.sync_all()?;
        Ok(hex(self.digest))
    }
}

/// Reads a file to its end into `digest`; returns its length.
pub(super) fn hash_rest(file: &mut File, digest: &mut Context) -> io::Result<u64> {
    let mut buffer = vec![0; 1 << 20];
    loop {
        match file.read(&mut buffer)? {
            0 => return file.stream_position(),
            n => digest.update(&buffer[..n]),
        }
    }
}

pub(super) fn hex(digest: Context) -> String {
    digest.finish().as_ref().iter().map(|byte| format!("{byte:02x}")).collect()
}
