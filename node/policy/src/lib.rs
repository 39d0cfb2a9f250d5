//! A placement policy in Python. It runs as a child process and is asked over its standard input, one
//! line of JSON at a time. Whenever it gives no usable answer in time, the built-in policy decides.
#![allow(clippy::disallowed_methods, clippy::disallowed_types, clippy::indexing_slicing)] // does I/O

use common::CliError;
use parking_lot::Mutex;
use protocol::id::Target;
use protocol::time::Span;
use router::external::{Outcome, Question};
use serde::Deserialize;
use std::collections::BTreeSet;
use std::ffi::OsString;
use std::path::Path;
use std::process::Stdio;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::process::{ChildStdin, ChildStdout, Command};
use tokio::sync::{mpsc, oneshot};
use tokio::time::timeout;

/// Lines that wait for the child.
const WAITING_MAX: usize = 1024;
/// Longest line from it.
const ANSWER_MAX: u64 = 64 << 10;
/// For its imports and its constructor.
const STARTS_WITHIN: Duration = Duration::from_secs(120);
/// A child that is so much later than its timeout hangs, and is restarted.
const HANGS_AFTER: Duration = Duration::from_secs(2);

/// What a policy's name means.
pub struct Spec<'a> {
    /// Beside a Python policy, the one that prices and that decides when the other does not.
    pub built_in: router::Policy,
    /// `module.Class`
    pub python: Option<&'a str>,
}

impl<'a> Spec<'a> {
    /// Reads a name as `--policy` takes it.
    pub fn parse(name: &'a str) -> Result<Self, CliError> {
        let python = name.strip_prefix("python:");
        let built_in = python.map_or_else(|| name.parse(), |_| Ok(router::Policy::KV));
        let built_in = built_in.map_err(|error| {
            CliError::usage(error.to_string(), "choose one of these, or python:module.Class")
        })?;
        Ok(Self { built_in, python })
    }
}

/// A line for the child, and who waits for the answer.
type Message = (String, Option<oneshot::Sender<Option<usize>>>);

/// The child ends when this is dropped.
pub struct Policy {
    messages: mpsc::Sender<Message>,
    within: Duration,
    faults: Arc<Faults>,
}

#[derive(Default)]
struct Faults {
    /// Requests that the built-in policy placed instead.
    fallbacks: AtomicU64,
    named: Mutex<BTreeSet<&'static str>>,
}

impl Faults {
    /// Logs each kind of fault once.
    fn name(&self, kind: &'static str, detail: &str) {
        if self.named.lock().insert(kind) {
            tracing::warn!(detail, "the Python policy {kind}; `kv` places requests when it does");
        }
    }
}

/// Every line from the child.
#[derive(Deserialize)]
#[serde(rename_all = "lowercase")]
enum Answer {
    /// An index into the candidates; `None` leaves the choice to the node, or acknowledges.
    Ok(Option<usize>),
    Error(String),
}

struct Launch {
    python: String,
    class: String,
    path: OsString,
}

struct Child {
    _process: tokio::process::Child,
    input: ChildStdin,
    output: BufReader<ChildStdout>,
}

impl Launch {
    async fn start(&self) -> Result<Child, String> {
        let mut command = Command::new(&self.python);
        command.args(["-m", "dynamo_node.policy", &self.class]).env("PYTHONPATH", &self.path);
        // In a group of its own, so that Ctrl-C leaves it to a node that drains.
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).kill_on_drop(true).process_group(0);
        let mut process =
            command.spawn().map_err(|error| format!("cannot run {}: {error}", self.python))?;
        let (input, output) =
            process.stdin.take().zip(process.stdout.take()).ok_or("it has no pipes")?;
        let mut child = Child { _process: process, input, output: BufReader::new(output) };
        match child.exchange("", STARTS_WITHIN).await? {
            Answer::Ok(_) => Ok(child),
            Answer::Error(error) => Err(error),
        }
    }
}

impl Child {
    async fn exchange(&mut self, line: &str, within: Duration) -> Result<Answer, String> {
        let mut answer = String::new();
        let exchange = async {
            self.input.write_all(line.as_bytes()).await?;
            (&mut self.output).take(ANSWER_MAX).read_line(&mut answer).await
        };
        match timeout(within, exchange).await {
            Err(_) => Err(format!("it said nothing for {} s", within.as_secs())),
            Ok(Ok(0) | Err(_)) => Err("its process ended".into()),
            Ok(Ok(_)) => serde_json::from_str(&answer).map_err(|error| error.to_string()),
        }
    }
}

/// Passes messages to the child, and replaces it when it crashes or hangs.
async fn supervise(
    launch: Launch,
    first: Child,
    mut messages: mpsc::Receiver<Message>,
    within: Duration,
    faults: Arc<Faults>,
) {
    let (mut child, mut backoff) = (Ok(first), wiring::Backoff::default());
    loop {
        let began = Instant::now();
        while let Ok(running) = &mut child {
            let Some((line, caller)) = messages.recv().await else { return };
            if caller.as_ref().is_some_and(oneshot::Sender::is_closed) {
                continue;
            }
            match running.exchange(&line, within + HANGS_AFTER).await {
                Ok(Answer::Ok(choice)) => drop(caller.map(|caller| caller.send(choice))),
                Ok(Answer::Error(error)) => faults.name("raises an error", &error),
                Err(why) => child = Err(why),
            }
        }
        faults.name("stops and is restarted", child.as_ref().err().map_or("", String::as_str));
        let pause = backoff.after(Span::from_ms(began.elapsed().as_secs_f64() * 1e3));
        let restart = async {
            tokio::time::sleep(Duration::from_nanos(pause.0)).await;
            launch.start().await
        };
        // Meanwhile nobody waits for it.
        child = tokio::select! {
            child = restart => child,
            () = async { while messages.recv().await.is_some() {} } => return,
        };
    }
}

impl Policy {
    /// Starts the policy of this name with the interpreter `python`, if it is one in Python. A request
    /// waits for its choice so long. The package goes below `folder`.
    pub async fn start(
        name: &str,
        python: &str,
        within: Duration,
        folder: &Path,
    ) -> Result<Option<Self>, CliError> {
        let Some(class) = Spec::parse(name)?.python else { return Ok(None) };
        let path =
            engine::python::install(folder, std::env::var_os("PYTHONPATH")).map_err(|error| {
                CliError::new(
                    format!("cannot write to {}: {error}", folder.display()),
                    "check the folder and its disk",
                )
            })?;
        let launch = Launch { python: python.to_owned(), class: class.to_owned(), path };
        let child = launch.start().await.map_err(|why| {
            CliError::usage(
                format!("the policy {class} does not start: {why}"),
                "name it as python:module.Class, put its module into the current folder or PYTHONPATH, \
                 and set placement.python to Python 3.10 or later",
            )
        })?;
        let ((messages, inbox), faults) = (mpsc::channel(WAITING_MAX), Arc::<Faults>::default());
        tokio::spawn(supervise(launch, child, inbox, within, faults.clone()));
        Ok(Some(Self { messages, within, faults }))
    }

    fn send(
        &self,
        message: &impl serde::Serialize,
        caller: Option<oneshot::Sender<Option<usize>>>,
    ) {
        if let Ok(line) = serde_json::to_string(message) {
            let _full = self.messages.try_send((line + "\n", caller));
        }
    }

    /// Where it wants a request; `None` leaves that to the built-in policy.
    pub async fn choose(&self, question: &Question) -> Option<Target> {
        let (caller, answer) = oneshot::channel();
        self.send(question, Some(caller));
        match timeout(self.within, answer).await {
            Ok(Ok(choice)) => return question.target(choice?),
            Ok(Err(_)) => {}
            Err(_) => self.faults.name("is too slow", "raise placement.python_timeout_ms"),
        }
        self.faults.fallbacks.fetch_add(1, Ordering::Relaxed);
        None
    }

    /// Tells it how a request ended.
    pub fn observe(&self, outcome: &Outcome) {
        self.send(outcome, None);
    }

    /// Requests for which it gave no usable answer in time.
    pub fn fallbacks(&self) -> u64 {
        self.faults.fallbacks.load(Ordering::Relaxed)
    }
}
