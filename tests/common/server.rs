//! Runs `distkv serve` as a child process of a test.

use std::io::{BufRead, BufReader, Read};
use std::process::{Child, ChildStderr, Command, Stdio};
use std::time::{Duration, Instant};

/// Long enough that only a hang reaches it.
const TIMEOUT: Duration = Duration::from_secs(60);

/// A server process that is killed on drop.
pub struct Server {
    child: Child,
    stderr: BufReader<ChildStderr>,
    /// Base URL of the HTTP API.
    pub url: String,
    /// The server's stderr, as far as it has been read.
    pub said: String,
}

impl Server {
    /// Spawns `command` and waits for the `distkv: ready` line.
    pub fn start(mut command: Command) -> Self {
        let mut child = command.stderr(Stdio::piped()).stdout(Stdio::null()).spawn().unwrap();
        let stderr = BufReader::new(child.stderr.take().unwrap());
        let mut server = Self { child, stderr, url: String::new(), said: String::new() };
        while !server.said.contains("distkv: ready") {
            let mut line = String::new();
            assert!(
                server.stderr.read_line(&mut line).unwrap() > 0,
                "the server exited during startup: {}",
                server.said
            );
            if let Some((_, rest)) = line.split_once("; http://") {
                server.url = format!("http://{}", rest.split(' ').next().unwrap());
            }
            server.said += &line;
        }
        server
    }

    /// Waits until the server has this many threads of a name.
    pub fn wait_for_threads(&self, name: &str, count: usize) {
        let start = Instant::now();
        let names = || {
            let threads = std::fs::read_dir(format!("/proc/{}/task", self.child.id())).unwrap().flatten();
            threads.filter_map(|thread| std::fs::read_to_string(thread.path().join("comm")).ok())
        };
        while names().filter(|found| found.trim() == name).count() != count {
            assert!(start.elapsed() < TIMEOUT, "expected {count} of {name} in {:?}", names().collect::<Vec<_>>());
            std::thread::sleep(Duration::from_millis(5));
        }
    }

    /// Reads stderr up to a line that `is_wanted`. Kills the server if none comes.
    pub fn wait_for_line(&mut self, is_wanted: impl Fn(&str) -> bool) {
        let (found, watched) = std::sync::mpsc::channel::<()>();
        let pid = rustix::process::Pid::from_child(&self.child);
        std::thread::spawn(move || {
            if watched.recv_timeout(TIMEOUT) == Err(std::sync::mpsc::RecvTimeoutError::Timeout) {
                let _ = rustix::process::kill_process(pid, rustix::process::Signal::KILL);
            }
        });
        while !self.said.lines().last().is_some_and(&is_wanted) {
            assert!(self.stderr.read_line(&mut self.said).unwrap() > 0, "the line did not come: {}", self.said);
        }
        drop(found);
    }

    /// Reads stderr until it has this many lines that contain `text`.
    pub fn wait_for_lines(&mut self, text: &str, count: usize) {
        while self.said.matches(text).count() < count {
            // The last line that has been read must not count again.
            self.said.push('\n');
            self.wait_for_line(|line| line.contains(text));
        }
    }

    /// Kills the server and returns all of its stderr.
    pub fn kill(mut self) -> String {
        self.child.kill().unwrap();
        self.end();
        std::mem::take(&mut self.said)
    }

    /// Lets the server drain, and returns its exit code.
    pub fn terminate(&mut self) -> Option<i32> {
        rustix::process::kill_process(rustix::process::Pid::from_child(&self.child), rustix::process::Signal::TERM)
            .unwrap();
        self.end()
    }

    /// Waits for the server to exit by itself and returns its exit code.
    pub fn end(&mut self) -> Option<i32> {
        let start = Instant::now();
        let status = loop {
            match self.child.try_wait().unwrap() {
                Some(status) => break status,
                None => assert!(start.elapsed() < TIMEOUT, "the server did not exit"),
            }
            std::thread::sleep(Duration::from_millis(5));
        };
        self.stderr.read_to_string(&mut self.said).unwrap();
        status.code()
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}
