//! An engine as a child: its own process group and temporary folder, its log in the node's.

use super::endpoint::ServerError;
use super::lock;
use protocol::id::EngineId;
use std::collections::VecDeque;
use std::io;
use std::os::unix::process::ExitStatusExt;
use std::path::Path;
use std::process::{ExitStatus, Stdio};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::unix::pipe;
use tokio::process::{Child, Command};
use tokio::sync::watch;
use tracing::Level;

/// Longer lines of the log are cut into several.
const LINE_MAX: u64 = 16 << 10;
/// Lines that are kept to explain an exit, and how much of one is quoted.
const LINES_KEPT: usize = 400;
const QUOTE_MAX: usize = 600;
/// Errors that are further apart have nothing to do with each other.
const ERRORS_APART: Duration = Duration::from_secs(30);
/// Longest wait for the rest of the log after an exit.
const LOG_WITHIN: Duration = Duration::from_millis(300);

const MEMORY: &str = "free some memory, or pass smaller limits after `--`, such as --max-model-len, \
    --gpu-memory-utilization (vLLM), --mem-fraction-static (SGLang) or a larger --tensor-parallel-size";
pub(super) const FLAGS: &str =
    "check the flags after `--` and in engine.server.args against the engine's --help";

/// Words in a log, in lower case, and their remedy.
const REMEDIES: [(&[&str], &str); 6] = [
    (&["error: unrecognized arguments", "error: argument "], FLAGS),
    (
        &[
            "out of memory",
            "outofmemory",
            "less than desired",
            "no available memory",
            "available kv cache memory (",
            "not enough memory",
        ],
        MEMORY,
    ),
    (
        &["address already in use"],
        "stop the program that has the port, or change engine.server.port",
    ),
    (
        &["no space left on device", "bus error", "shared memory segment"],
        "give /dev/shm and the temporary folder more room; in a container, use --shm-size or --ipc=host",
    ),
    (
        &["no common block size"],
        "pass a --block-size that the attention backend supports after `--`",
    ),
    (
        &["failed to infer device type", "libcuda.so", "no cuda gpus"],
        "the engine finds no GPU: check the driver with nvidia-smi, or install its CPU build",
    ),
];

/// What the connector writes before it ends an engine whose copies are wrong.
const CONNECTOR_FAILED: &str = "dynamo-node's connector failed";
/// What each of its workers writes before and after the self-test that may crash it.
const CUDA_TEST: [(&str, i32); 2] =
    [("dynamo-node tests its CUDA copier", 1), ("dynamo-node has tested its CUDA copier", -1)];

/// The level of a line of vLLM, SGLang, uvicorn or Python. It may follow a process name and a time.
fn level(line: &str) -> Option<Level> {
    let mut words = line.split([' ', ':', '[', ']']).filter(|word| !word.is_empty()).take(8);
    words.find_map(|word| match word {
        "ERROR" | "CRITICAL" | "FATAL" | "Traceback" => Some(Level::ERROR),
        "WARNING" | "WARN" => Some(Level::WARN),
        "INFO" | "DEBUG" => Some(Level::INFO),
        _ if word.ends_with("Error") || word == "error" && line.contains("error:") => {
            Some(Level::ERROR)
        }
        _ => None,
    })
}

type Key = Arc<zeroize::Zeroizing<String>>;

struct Log {
    /// The first lines of the last burst of errors, and when its last came.
    errors: Vec<String>,
    erred: Instant,
    lines: VecDeque<String>,
    written: Instant,
    /// Workers that are testing the CUDA copier.
    cuda_tests: i32,
}

/// Dropping it ends the engine, and so does the node's death.
pub(super) struct Process {
    pub(super) pid: u32,
    program: String,
    log: Arc<Mutex<Log>>,
    exit: watch::Receiver<Option<ExitStatus>>,
    /// Runs `keeper.sh`.
    keeper: tokio::sync::Mutex<Child>,
}

impl Log {
    /// The first exception of a recent burst; the engine's other processes then fail too.
    fn cause(&self) -> Option<&String> {
        let mut recent = self.errors.iter().filter(|_| self.erred.elapsed() <= ERRORS_APART);
        let words = ["Error: ", "error: ", "Exception: ", CONNECTOR_FAILED];
        let mut exceptions = recent.clone().filter(|line| words.iter().any(|it| line.contains(it)));
        exceptions.next().or(recent.next_back())
    }
}

/// Engines log their settings, and with them the `key`.
async fn relay(engine: EngineId, output: pipe::Receiver, log: Arc<Mutex<Log>>, key: Key) {
    let (mut output, mut bytes) = (BufReader::new(output), Vec::new());
    while let Ok(1..) = (&mut output).take(LINE_MAX).read_until(b'\n', &mut bytes).await {
        // Of a progress bar only the last state counts.
        let text = String::from_utf8_lossy(&bytes).replace(key.as_str(), "[key]");
        let line = text.trim_end().rsplit('\r').next().unwrap_or_default();
        let line: String = line.chars().filter(|c| !c.is_control()).collect();
        bytes.clear();
        if !line.is_empty() {
            let (level, mut log) = (level(&line), lock(&log));
            match level {
                Some(Level::ERROR) => {
                    tracing::error!(target: "engine::log", engine = engine.0, "{line}");
                }
                Some(Level::WARN) => {
                    tracing::warn!(target: "engine::log", engine = engine.0, "{line}");
                }
                _ => tracing::info!(target: "engine::log", engine = engine.0, "{line}"),
            }
            if level == Some(Level::ERROR) {
                if log.erred.elapsed() > ERRORS_APART {
                    log.errors.clear();
                }
                log.erred = Instant::now();
                if log.errors.len() < LINES_KEPT {
                    log.errors.push(line.clone());
                }
            }
            // Workers share the pipe, so a line may have the words of several.
            for (words, step) in CUDA_TEST {
                log.cuda_tests += step * line.matches(words).count() as i32;
            }
            if log.lines.len() == LINES_KEPT {
                log.lines.pop_front();
            }
            log.lines.push_back(line);
            log.written = Instant::now();
        }
    }
}

impl Process {
    /// Starts `command`. The `folder` is removed when it has ended.
    pub(super) async fn start(
        engine: EngineId,
        mut command: Command,
        folder: &Path,
        key: Key,
    ) -> io::Result<Self> {
        let (mut keeper, script) = (Command::new("/bin/sh"), folder.join("keeper.sh"));
        std::fs::write(&script, include_str!("keeper.sh"))?;
        keeper.arg(script).arg(folder).process_group(0);
        let mut keeper =
            keeper.stdin(Stdio::piped()).stdout(Stdio::null()).stderr(Stdio::null()).spawn()?;
        let (output, input) = io::pipe()?;
        command.env("TMPDIR", folder).process_group(0).stdin(Stdio::null());
        let mut child = match command.stdout(input.try_clone()?).stderr(input).spawn() {
            Ok(child) => child,
            Err(error) => return keeper.wait().await.and(Err(error)),
        };
        let pid = child.id().ok_or(io::ErrorKind::BrokenPipe)?;
        let stdin = keeper.stdin.as_mut().ok_or(io::ErrorKind::BrokenPipe)?;
        stdin.write_all(format!("{pid}\n").as_bytes()).await?;
        let program = command.as_std().get_program().to_string_lossy().into_owned();
        tracing::info!(engine = engine.0, pid, "started {program}");
        let (errors, erred, lines) = (Vec::new(), Instant::now(), VecDeque::new());
        let log = Arc::new(Mutex::new(Log { errors, erred, lines, written: erred, cuda_tests: 0 }));
        let output = pipe::Receiver::from_owned_fd(output.into())?;
        let relay = tokio::spawn(relay(engine, output, log.clone(), key));
        let (exited, exit) = watch::channel(None);
        tokio::spawn(async move {
            let status = child.wait().await.unwrap_or_default();
            tracing::info!(engine = engine.0, pid, "the engine's process ended ({status})");
            let _ = tokio::time::timeout(LOG_WITHIN, relay).await;
            exited.send_replace(Some(status));
        });
        Ok(Self { pid, program, log, exit, keeper: keeper.into() })
    }

    /// Has the keeper note its shared memory, which cannot be found once it has died.
    pub(super) async fn note_shared_memory(&self) {
        if let Some(input) = &mut self.keeper.lock().await.stdin {
            let _ = input.write_all(b"\n").await;
        }
    }

    /// How long its log has been silent.
    pub(super) fn silence(&self) -> Duration {
        lock(&self.log).written.elapsed()
    }

    /// The flags that it said it does not know.
    pub(super) fn unknown_flags(&self) -> Vec<String> {
        let log = lock(&self.log);
        let lists = log.lines.iter().filter_map(|line| line.split_once("unrecognized arguments:"));
        lists.flat_map(|(_, list)| list.split(' ')).map(str::to_owned).collect()
    }

    /// What its log says went wrong lately.
    pub(super) fn cause(&self) -> Option<String> {
        lock(&self.log).cause().map(|line| format!("{line:.QUOTE_MAX$}"))
    }

    /// Whether its last error, or a frame of the node's code in a traceback, has one of these words.
    pub(super) fn blames(&self, words: &[&str]) -> bool {
        let log = lock(&self.log);
        let frames = log.lines.iter().filter(|line| line.contains("/dynamo_node/"));
        let mut lines = log.cause().into_iter().chain(frames).map(|line| line.to_lowercase());
        lines.any(|line| words.iter().any(|word| line.contains(word)))
    }

    pub(super) fn is_testing_cuda(&self) -> bool {
        lock(&self.log).cuda_tests > 0
    }

    /// Why the connector has ended it, if it has.
    pub(super) fn connector_failure(&self) -> Option<String> {
        let log = lock(&self.log);
        let line = log.errors.iter().find_map(|line| line.split_once(CONNECTOR_FAILED));
        line.map(|(_, why)| format!("the connector failed{why:.QUOTE_MAX$}"))
    }

    /// Waits for its exit, and explains that.
    pub(super) async fn exited(&self) -> ServerError {
        let status = self.exit.clone().wait_for(Option::is_some).await.ok().and_then(|it| *it);
        let (status, log) = (status.unwrap_or_default(), lock(&self.log));
        let ended = format!("{} ended ({status})", self.program);
        // SGLang also kills itself when one of its processes has failed.
        if status.signal() == Some(9) && log.cause().is_none() {
            return ServerError::new(format!("{ended}, perhaps for lack of memory"), MEMORY);
        }
        let known = REMEDIES.iter().find_map(|(words, remedy)| {
            let fits = |line: &&String| words.iter().any(|word| line.to_lowercase().contains(word));
            log.lines.iter().rfind(fits).map(|line| (line, *remedy))
        });
        let (quote, help) = known.unzip();
        let quote = quote.or(log.cause()).or(log.lines.back());
        let otherwise = match quote {
            None => "check engine.server.command, and run it by hand",
            Some(line) if line.contains("No module named") => {
                "install that module for the engine's Python, or change engine.server.command"
            }
            Some(_) => "see the engine's log above",
        };
        let quote = quote.map_or("it wrote nothing", String::as_str);
        let message = format!("{ended}: {quote:.QUOTE_MAX$}");
        ServerError::new(message, help.unwrap_or(otherwise))
    }

    /// Returns when all its processes have ended.
    pub(super) async fn stop(&self) {
        // Waiting closes the keeper's input.
        let _ = self.keeper.lock().await.wait().await;
    }
}
