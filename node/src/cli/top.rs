//! `dynamo-node top`: draws snapshots of the cluster in a terminal.

mod screen;

use crate::admin::types::view::Snapshot;
use crate::cli::client::{StatusArgs, call, show, typed};
use common::CliError;
use rustix::termios::{self, LocalModes, OptionalActions, SpecialCodeIndex, Termios};
use std::io::{IsTerminal, Read, Write, stdin, stdout};
use std::time::Duration;
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::watch;

/// The other screen without a cursor, and back.
const ENTER: &str = "\x1b[?1049h\x1b[?25l";
const LEAVE: &str = "\x1b[?25h\x1b[?1049l";

#[derive(clap::Args, Debug)]
pub(crate) struct Args {
    #[command(flatten)]
    status: StatusArgs,
    /// Print one snapshot and exit, as with --json or without a terminal.
    #[arg(long)]
    once: bool,
    /// How far back to look: 5, 10 and so on up to 60 [default: as long as the node has run].
    #[arg(long)]
    minutes: Option<u32>,
}

/// Gives the terminal back as it was when dropped.
struct Terminal(Option<Termios>);

impl Terminal {
    fn take() -> Self {
        let before = termios::tcgetattr(stdin()).ok();
        if let Some(mut keys) = before.clone() {
            // Ctrl-C and Ctrl-Z come as keys too, so that nothing leaves the screen behind.
            keys.local_modes -= LocalModes::ICANON | LocalModes::ECHO | LocalModes::ISIG;
            keys.special_codes[SpecialCodeIndex::VMIN] = 1;
            let _ = termios::tcsetattr(stdin(), OptionalActions::Now, &keys);
        }
        write(ENTER);
        Self(before)
    }
}

impl Drop for Terminal {
    fn drop(&mut self) {
        write(LEAVE);
        self.0.iter().for_each(|it| _ = termios::tcsetattr(stdin(), OptionalActions::Flush, it));
    }
}

fn write(text: &str) {
    let _ = stdout().write_all(text.as_bytes()).and_then(|()| stdout().flush());
}

/// Columns and rows.
fn size() -> Option<(usize, usize)> {
    termios::tcgetwinsize(stdout())
        .ok()
        .filter(|it| it.ws_col > 0)
        .map(|it| (it.ws_col.into(), it.ws_row.into()))
}

pub(crate) async fn run(Args { status, once, minutes }: &Args) -> Result<(), CliError> {
    let path = format!(
        "/admin/v1/snapshot{}",
        minutes.map_or(String::new(), |it| format!("?minutes={it}"))
    );
    let ask = async || call(&status.client, &path, None).await;
    let (first, is_dumb) = (ask().await?, std::env::var_os("TERM").is_none_or(|it| it == "dumb"));
    if *once || status.json || is_dumb || !stdout().is_terminal() {
        let width = size().map_or(usize::MAX, |it| it.0);
        return show(first, status.json, |it| screen::lines(it, width, None).join("\n")).map(drop);
    }
    // The last snapshot, and why there is no newer one.
    let (latest, mut changes) = watch::channel((typed::<Snapshot>(first)?, None));
    let listen = |kind| signal(kind).map_err(CliError::bug);
    let (mut resized, mut ended, mut interrupted) = (
        listen(SignalKind::window_change())?,
        listen(SignalKind::terminate())?,
        listen(SignalKind::interrupt())?,
    );
    let (terminal, (quit, quits)) = (Terminal::take(), tokio::sync::oneshot::channel());
    if terminal.0.is_some() {
        std::thread::spawn(move || {
            quit.send(
                stdin()
                    .lock()
                    .bytes()
                    .map_while(Result::ok)
                    .find(|key| b"qQ\x03\x04".contains(key)),
            )
        });
    }
    let asking = async {
        loop {
            let pause = latest.borrow().0.refresh_ms.clamp(500, 60_000);
            tokio::time::sleep(Duration::from_millis(pause)).await;
            match ask().await.and_then(typed) {
                Ok(snapshot) => drop(latest.send((snapshot, None))),
                Err(error) => latest.send_modify(|it| it.1 = Some(error.message().to_owned())),
            }
        }
    };
    let drawing = async {
        loop {
            let ((width, height), (snapshot, failure)) =
                (size().unwrap_or((80, 24)), changes.borrow_and_update().clone());
            let mut lines = screen::lines(&snapshot, width, Some(height));
            lines.iter_mut().take(1).zip(failure).for_each(|(line, why)| {
                *line = screen::cut(&format!("NOT CURRENT: {why}"), width);
            });
            write(&format!("\x1b[H\x1b[2K{}\x1b[0m", lines.join("\r\n\x1b[2K")));
            write(if lines.len() < height { "\r\n\x1b[J" } else { "" });
            tokio::select! {
                _ = changes.changed() => {}
                _ = resized.recv() => {}
            }
        }
    };
    tokio::select! {
        () = asking => {}
        () = drawing => {}
        Ok(_) = quits, if terminal.0.is_some() => {}
        _ = ended.recv() => {}
        _ = interrupted.recv() => {}
    }
    Ok(())
}
