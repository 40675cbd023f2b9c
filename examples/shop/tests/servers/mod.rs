//! PostgreSQL, and blocking clients of HTTP and Redis, for the tests of the shop and for `tests/recipes`.

use std::io::{BufRead, BufReader, Read, Write};
use std::net::TcpStream;
use std::process::{Child, Command, ExitStatus, Stdio};
use std::sync::{Mutex, MutexGuard, PoisonError};

use sqlx::{Connection, Executor, PgConnection};
use test_support::eventually::{eventually, eventually_some, secs};

/// Returns the status and the body.
pub fn send(address: &str, request: &str) -> (u16, String) {
    let mut response = String::new();
    start(address, request).read_to_string(&mut response).unwrap();
    let (head, body) = response.split_once("\r\n\r\n").unwrap();
    (head.split(' ').nth(1).unwrap().parse().unwrap(), body.to_owned())
}

/// Sends the request and does not wait for the response.
pub fn start(address: &str, request: &str) -> TcpStream {
    let mut stream = TcpStream::connect(address).unwrap();
    stream.set_read_timeout(Some(secs(60))).unwrap();
    write!(stream, "{request} HTTP/1.1\r\nhost: shop\r\nconnection: close\r\n\r\n").unwrap();
    stream
}

/// The first line of the reply to a command.
pub fn redis_reply(url: &str, command: &str) -> String {
    let address = url.trim_start_matches("redis://").trim_end_matches('/');
    let mut stream = TcpStream::connect(address).unwrap();
    write!(stream, "{command}\r\n").unwrap();
    BufReader::new(stream).lines().next().unwrap().unwrap()
}

/// A child process that is killed when this is dropped.
pub struct Process(Child);

impl Process {
    pub fn start(command: &mut Command) -> Self {
        let child = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn();
        Self(child.unwrap_or_else(|error| panic!("{command:?}: {error}")))
    }

    /// The rest of the first line of output that starts with `prefix`.
    pub fn find_line(&mut self, prefix: &str) -> String {
        let lines = BufReader::new(self.0.stdout.as_mut().unwrap()).lines();
        let found = lines.map_while(Result::ok).find_map(|line| line.strip_prefix(prefix).map(str::to_owned));
        found.unwrap_or_else(|| panic!("the process has ended without a line that starts with {prefix:?}"))
    }

    pub async fn until_exit(&mut self) -> ExitStatus {
        eventually_some("the process to exit", secs(60), async || self.0.try_wait().unwrap()).await
    }

    pub fn signal(&self, signal: &str) {
        // The shell's own `kill`: a minimal system has no program of this name.
        let kill = format!("kill {signal} {}", self.0.id());
        assert!(Command::new("sh").args(["-c", &kill]).status().unwrap().success());
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// A PostgreSQL server on a port of its own. Debian's `pg_virtualenv` starts it, runs a command, and removes it when the
/// command ends; here, when its input is closed.
pub struct Postgres {
    environment: Process,
    pub url: String,
    _turn: MutexGuard<'static, ()>,
}

impl Postgres {
    pub fn start() -> Self {
        // Two runs of `pg_virtualenv` can choose the same port and cluster name.
        static TURN: Mutex<()> = Mutex::new(());
        let _turn = TURN.lock().unwrap_or_else(PoisonError::into_inner);
        let script = r#"echo "url=postgres://$PGUSER:$PGPASSWORD@$PGHOST:$PGPORT/$PGDATABASE"; cat"#;
        let mut environment = Process::start(Command::new("pg_virtualenv").args([
            "-o",
            "max_connections=400",
            "sh",
            "-c",
            script,
        ]));
        let url = environment.find_line("url=");
        Self { environment, url, _turn }
    }
}

impl Drop for Postgres {
    fn drop(&mut self) {
        drop(self.environment.0.stdin.take());
        let _ = self.environment.0.wait();
    }
}

/// Blocks commits until this is dropped, so that a test can act in the middle of a slow `COMMIT`.
pub struct SlowCommits(PgConnection);

impl SlowCommits {
    /// Applies to transactions with this `change`, such as `UPDATE ON orders`.
    pub async fn after(change: &str, database: &Postgres) -> Self {
        let mut connection = PgConnection::connect(&database.url).await.unwrap();
        let script = format!(
            "DROP FUNCTION IF EXISTS block CASCADE;
             CREATE FUNCTION block() RETURNS trigger LANGUAGE plpgsql
                 AS 'BEGIN PERFORM pg_advisory_xact_lock(1); RETURN NULL; END';
             CREATE CONSTRAINT TRIGGER block AFTER {change} INITIALLY DEFERRED
                 FOR EACH ROW EXECUTE FUNCTION block();
             SELECT pg_advisory_lock(1);"
        );
        connection.execute(sqlx::AssertSqlSafe(script)).await.unwrap();
        Self(connection)
    }

    /// Waits until this many transactions are blocked, in their commit or behind one.
    pub async fn until_blocked(&mut self, transactions: i64) {
        let are_blocked = async || {
            let count = sqlx::query_scalar::<_, i64>("SELECT count(*) FROM pg_locks WHERE NOT granted");
            count.fetch_one(&mut self.0).await.unwrap() == transactions
        };
        eventually("blocked transactions", secs(60), are_blocked).await;
    }
}
