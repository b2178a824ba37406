//! A pseudo-terminal, for output that only a terminal gets.

use std::{fs::File, process::Stdio};

use tokio::{
    io::{AsyncBufReadExt, BufReader, Lines},
    process::{Child, ChildStdout, Command},
    time::timeout,
};

use super::TIMEOUT;

pub struct Terminal {
    device: String,
    screen: Lines<BufReader<ChildStdout>>,
    _script: Child,
}

impl Terminal {
    /// Has `script` open a terminal and copy what it shows.
    pub async fn open() -> Self {
        let mut script = Command::new("script")
            .args(["-qfc", "tty; exec cat", "/dev/null"])
            .env("SHELL", "/bin/sh")
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .kill_on_drop(true)
            .spawn()
            .expect("`script` should be on PATH");

        let mut screen = BufReader::new(script.stdout.take().unwrap()).lines();
        Self {
            device: screen.next_line().await.unwrap().unwrap(),
            screen,
            _script: script,
        }
    }

    /// Starts `command` with this terminal as its stderr.
    pub fn spawn(&self, mut command: Command) -> Child {
        let device = File::options().write(true).open(&self.device).unwrap();
        command.stderr(device).spawn().unwrap()
    }

    /// Returns the next lines, up to the first that contains `text`.
    pub async fn read_until(&mut self, text: &str) -> String {
        let mut shown = String::new();
        while !shown.contains(text) {
            let line = timeout(TIMEOUT, self.screen.next_line()).await;
            shown += &line.expect(&shown).unwrap().expect(&shown);
            shown.push('\n');
        }
        shown
    }

    /// Returns the next sign-in link.
    pub async fn read_link(&mut self) -> String {
        let shown = self.read_until("sign in to the console at ").await;
        shown.split_whitespace().next_back().unwrap().to_owned()
    }
}
