//! Child processes, which are killed when they are dropped or take too long.

use std::process::{Child, Command, ExitStatus, Output, Stdio};
use std::sync::{Once, mpsc};
use std::time::Duration;

use rustix::process::{
    Pid, Resource, Rlimit, Signal, WaitId, WaitIdOptions, getrlimit, kill_process, setrlimit, waitid,
};

use super::log_lines::LogLines;
use crate::checks::eventually::eventually_some;

/// No program that a test runs to its end takes longer than this.
const BOUND: Duration = Duration::from_secs(600);

/// Like [`Command::output`], with a time limit. Blocks the thread.
///
/// # Panics
///
/// If the program is missing, or was killed because it hung. The message contains its output.
pub fn output_of(command: &mut Command) -> Output {
    output_within(command, BOUND)
}

/// Runs the current test in a new process, and returns what it has printed. There, this returns `None`.
pub fn output_of_this_test() -> Option<String> {
    if std::env::var_os("TEST_ALONE").is_some() {
        return None;
    }
    let mut alone = Command::new(std::env::current_exe().unwrap());
    alone.args(["--nocapture", "--include-ignored", "--exact", std::thread::current().name().unwrap()]);
    alone.env("TEST_ALONE", "1");
    let Output { stdout, stderr, .. } = output_of(&mut alone);
    Some(String::from_utf8_lossy_owned([stdout, stderr].concat()))
}

/// Like [`output_of`], with another time limit.
pub fn output_within(command: &mut Command, bound: Duration) -> Output {
    let child = command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn();
    let child = child.unwrap_or_else(|error| panic!("cannot start {command:?}: {error}"));
    let (pid, (ended, output)) = (Pid::from_child(&child), mpsc::channel());
    std::thread::spawn(move || ended.send(child.wait_with_output()));
    if let Ok(output) = output.recv_timeout(bound) {
        return output.expect("the output of a child can be read");
    }
    let _gone_already = kill_process(pid, Signal::KILL);
    // A child of the killed program can keep the output open.
    let so_far = output.recv_timeout(Duration::from_secs(10));
    panic!("{command:?} did not end within {bound:?}: {so_far:?}");
}

/// Raises the soft limit of open files, for this process and its later children. The usual 1,024
/// are too few: tests run concurrently, and some open hundreds of connections to their servers.
pub fn raise_file_limit() {
    // The hard limit can be a billion, and HAProxy reserves memory for each file that it may open.
    const ENOUGH: u64 = 16_384;
    static RAISED: Once = Once::new();
    RAISED.call_once(|| {
        let Rlimit { current, maximum } = getrlimit(Resource::Nofile);
        let wanted = maximum.map_or(ENOUGH, |maximum| maximum.min(ENOUGH));
        if current.is_some_and(|current| current < wanted) {
            setrlimit(Resource::Nofile, Rlimit { current: Some(wanted), maximum })
                .expect("each user may raise the soft limit up to the hard one");
        }
    });
}

/// A running program, whose output is collected line by line. A test that fails or times out prints
/// the end of that output.
#[derive(Debug)]
pub struct Process {
    child: Child,
    command_line: String,
    /// What it has written to stdout so far.
    pub stdout: LogLines,
    /// What it has written to stderr so far.
    pub stderr: LogLines,
}

impl Process {
    /// Starts `command`. A missing program fails with `how_to_get_it`.
    pub fn start(command: &mut Command, how_to_get_it: &str) -> Self {
        Self::start_with(command.stderr(Stdio::piped()), how_to_get_it)
    }

    /// Starts `command` with the stderr that it was given.
    pub fn start_with(command: &mut Command, how_to_get_it: &str) -> Self {
        raise_file_limit();
        let mut child = match command.stdin(Stdio::null()).stdout(Stdio::piped()).spawn() {
            Ok(child) => child,
            Err(error) => panic!("cannot start {command:?}: {error}; {how_to_get_it}"),
        };
        let stdout = LogLines::follow(child.stdout.take().expect("stdout is piped"));
        let stderr = child.stderr.take().map(LogLines::follow).unwrap_or_default();
        let words = std::iter::once(command.get_program()).chain(command.get_args());
        let command_line = words.map(|word| word.to_string_lossy()).collect::<Vec<_>>().join(" ");
        Self { child, command_line, stdout, stderr }
    }

    /// The process id.
    pub fn pid(&self) -> u32 {
        self.child.id()
    }

    /// Whether it has ended, and how.
    pub fn exit_status(&mut self) -> Option<ExitStatus> {
        self.child.try_wait().expect("a child can be asked for its status")
    }

    /// Sends a signal. A process that has ended already is left alone.
    pub fn signal(&mut self, signal: Signal) {
        if self.exit_status().is_some() {
            return;
        }
        let pid = Pid::from_child(&self.child);
        kill_process(pid, signal)
            .unwrap_or_else(|error| panic!("cannot send {signal:?} to {pid:?}: {error}"));
    }

    /// Prevents the process from opening more files and connections.
    #[cfg(target_os = "linux")]
    pub fn forbid_new_files(&self) {
        use rustix::process::prlimit;

        let none = Rlimit { current: Some(0), maximum: Some(0) };
        prlimit(Some(Pid::from_child(&self.child)), Resource::Nofile, none)
            .expect("a lower limit is allowed");
    }

    /// Pauses it (SIGSTOP). Its sockets stay open.
    ///
    /// Returns when the kernel shows the process as stopped.
    pub async fn pause(&mut self) {
        self.signal(Signal::STOP);
        let pid = Pid::from_child(&self.child);
        let stopped = WaitIdOptions::STOPPED | WaitIdOptions::NOHANG | WaitIdOptions::NOWAIT;
        crate::checks::eventually::eventually(
            "the process to be stopped",
            Duration::from_secs(10),
            async || waitid(WaitId::Pid(pid), stopped).is_ok_and(|status| status.is_some()),
        )
        .await;
    }

    /// Resumes a paused process (SIGCONT).
    pub fn resume(&mut self) {
        self.signal(Signal::CONT);
    }

    /// Kills it (SIGKILL) and waits until it is gone.
    pub fn kill(&mut self) {
        self.signal(Signal::KILL);
        let _status = self.child.wait();
    }

    /// Waits until it ends by itself.
    pub async fn wait_exit(&mut self, bound: Duration) -> ExitStatus {
        let what = format!("process {} to end", self.pid());
        eventually_some(&what, bound, async || self.exit_status()).await
    }

    fn print_last_lines(&self) {
        const LINES: usize = 30;
        eprintln!("-- process {}: {}", self.pid(), self.command_line);
        for (name, lines) in [("stdout", self.stdout.all()), ("stderr", self.stderr.all())] {
            for line in &lines[lines.len().saturating_sub(LINES)..] {
                eprintln!("   {name}: {line}");
            }
        }
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        let _gone_already = self.child.kill();
        let _status = self.child.wait();
        if std::thread::panicking() {
            self.print_last_lines();
        }
    }
}
