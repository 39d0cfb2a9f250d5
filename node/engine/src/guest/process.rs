//! An engine as a child: its own process group and temporary folder, its log in the node's.

use super::lock;
use super::server::ServerError;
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

/// Longer lines of the log are cut into several.
const LINE_MAX: u64 = 16 << 10;
/// Lines that are kept to explain an exit, and how much of one is quoted.
const LINES_KEPT: usize = 400;
const QUOTE_MAX: usize = 600;
/// Longest wait for the rest of the log after an exit.
const LOG_WITHIN: Duration = Duration::from_millis(300);

const MEMORY: &str = "free some memory, or pass smaller limits after `--`, such as --max-model-len, \
    --gpu-memory-utilization (vLLM), --mem-fraction-static (SGLang) or a larger --tensor-parallel-size";
const FLAGS: &str =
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

struct Log {
    lines: VecDeque<String>,
    written: Instant,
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

async fn relay(engine: EngineId, output: pipe::Receiver, log: Arc<Mutex<Log>>) {
    let (mut output, mut bytes) = (BufReader::new(output), Vec::new());
    while let Ok(1..) = (&mut output).take(LINE_MAX).read_until(b'\n', &mut bytes).await {
        // Of a progress bar only the last state counts.
        let text = String::from_utf8_lossy(&bytes);
        let line = text.trim_end().rsplit('\r').next().unwrap_or_default();
        let line: String = line.chars().filter(|c| !c.is_control()).collect();
        bytes.clear();
        if !line.is_empty() {
            tracing::info!(target: "engine::log", engine = engine.0, "{line}");
            let mut log = lock(&log);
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
        let log = Arc::new(Mutex::new(Log { lines: VecDeque::new(), written: Instant::now() }));
        let output = pipe::Receiver::from_owned_fd(output.into())?;
        let relay = tokio::spawn(relay(engine, output, log.clone()));
        let (exited, exit) = watch::channel(None);
        tokio::spawn(async move {
            let status = child.wait().await.unwrap_or_default();
            tracing::info!(engine = engine.0, pid, "the engine's process ended ({status})");
            let _ = tokio::time::timeout(LOG_WITHIN, relay).await;
            exited.send_replace(Some(status));
        });
        Ok(Self { pid, program, log, exit, keeper: keeper.into() })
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

    /// Waits for its exit, and explains that.
    pub(super) async fn exited(&self) -> ServerError {
        let status = self.exit.clone().wait_for(Option::is_some).await.ok().and_then(|it| *it);
        let (status, log) = (status.unwrap_or_default(), lock(&self.log));
        let ended = format!("{} ended ({status})", self.program);
        if status.signal() == Some(9) {
            return ServerError::new(format!("{ended}, perhaps for lack of memory"), MEMORY);
        }
        let known = REMEDIES.iter().find_map(|(words, remedy)| {
            let fits = |line: &&String| words.iter().any(|word| line.to_lowercase().contains(word));
            log.lines.iter().rfind(fits).map(|line| (line, *remedy))
        });
        // The first error is the cause; the engine's other processes then fail too.
        let error =
            log.lines.iter().find(|line| line.contains("Error: ") || line.contains("error: "));
        let (quote, help) = known.unzip();
        let quote = quote.or(error).or(log.lines.back()).map_or("it wrote nothing", String::as_str);
        let message = format!("{ended}: {quote:.QUOTE_MAX$}");
        ServerError::new(message, help.unwrap_or("see the engine's log above"))
    }

    /// Returns when all its processes have ended.
    pub(super) async fn stop(&self) {
        // Waiting closes the keeper's input.
        let _ = self.keeper.lock().await.wait().await;
    }
}
